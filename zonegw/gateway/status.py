"""The state of a gateway: its status document, the values of its metrics, and what response headers report."""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from raftreg.credentials.holder import Holder
from raftreg.listeners.monitoring import Check, failing_if
from raftreg.service.capacity.forecast import RoomForecast
from zonegw.background import Background
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.collector import Collector
from zonegw.blobs.dedup.upkeep import Upkeep
from zonegw.blobs.scrub import Scrub
from zonegw.blobs.stores import OwnStores
from zonegw.blobs.unconfirmed_deletes import UnconfirmedDeletes
from zonegw.config.gateway import Config
from zonegw.copies.lost_data import LostData
from zonegw.copies.replicator import Replicator
from zonegw.copies.steps import totals
from zonegw.database import learnt, zone_end
from zonegw.database.catalogue import Catalogue
from zonegw.database.id_pool import IdPool
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import Store, free_bytes
from zonegw.database.write_queue import WriteQueue
from zonegw.errors import BadRequest, GatewayError, Unavailable
from zonegw.identity.authenticator import Authenticator
from zonegw.identity.copy_owners import CopyOwners
from zonegw.identity.unified_limits import UnifiedLimits
from zonegw.images.remapping import Remapping
from zonegw.notifications.publisher import SWITCHED_OFF, Publisher
from zonegw.sync import bulk_copy
from zonegw.sync.drainer import Drainer
from zonegw.sync.feed_consumer import FeedConsumer
from zonegw.sync.revocations import Revocations
from zonegw.sync.sessions import Sessions
from zonegw.sync.uplink import Uplink

# `catching-up` lasts from the link's return until the catalogue is current and the writes of the outage are drained.
ONLINE, CATCHING_UP, DEGRADED = "online", "catching-up", "degraded"


@dataclass(slots=True)
class Status:
    """Reads the state of the parts."""

    config: Config
    store: Store
    queue: WriteQueue
    ids: IdPool
    catalogue: Catalogue
    feed: FeedConsumer
    uplink: Uplink
    sessions: Sessions
    drainer: Drainer
    stores: OwnStores
    cache: DataCache
    authenticator: Authenticator
    quarantine: Quarantine
    background: Background
    lost_data: LostData
    unified_limits: UnifiedLimits
    holder: Holder | None
    revocations: Revocations | None
    scrub: Scrub
    collector: Collector
    held: UnconfirmedDeletes
    upkeep: Upkeep
    replicator: Replicator
    remapping: Remapping
    copy_owners: CopyOwners
    started: float = field(default_factory=time.monotonic)
    publisher: Publisher | None = None
    forecast: RoomForecast = field(init=False)
    # Every answer needs these two. Each is kept with the version of the database in which it was read.
    _retired: tuple[object, bool] = field(default=(None, False), init=False)
    _cursor: tuple[object, str] = field(default=(None, ""), init=False)

    def __post_init__(self) -> None:
        self.forecast = RoomForecast(lambda: room_left(self.store, self.stores, self.cache))

    # State.

    @property
    def state(self) -> str:
        if self.is_retired():
            return zone_end.RETIRED
        if not self.uplink.up:
            return DEGRADED
        return ONLINE if self.feed.current and self.drainer.caught_up else CATCHING_UP

    def is_retired(self) -> bool:
        if (version := self.store.version()) != self._retired[0]:
            self._retired = version, zone_end.is_retired(self.store.committed())
        return self._retired[1]

    def staleness_s(self) -> float | None:
        return self.feed.staleness_s()

    def cursor(self) -> str:
        """The feed position that clients read at."""
        if (version := self.store.version()) != self._cursor[0]:
            position = self.catalogue.position(self.store.committed())
            self._cursor = version, "none" if position is None else f"{position[0]}.{position[1]}"
        return self._cursor[1]

    async def reached(self, cursor: str) -> None:
        """Wait until the catalogue has reached `cursor`, which another gateway returned. Raises BadRequest, and
        Unavailable after `revision_wait_max_s`."""
        match = re.fullmatch(r"([0-9]{1,18})\.([0-9]{1,18})", cursor)
        if match is None:
            raise BadRequest(f"X-Zonegw-Revision must be copied from a response, like 1.4711, not {cursor[:60]!r}")
        try:
            async with asyncio.timeout(self.config.limits.revision_wait_max_s):
                await self.feed.reached((int(match[1]), int(match[2])))
        except TimeoutError:
            raise Unavailable(
                f"this gateway has not reached revision {cursor} yet, it is at {self.cursor()}", retry_after_s=1
            ) from None

    async def check_health(self) -> None:
        """Healthy means that the metadata store commits; the registry is not needed for that."""
        await self.store.check_commits()

    def checks(self) -> dict[str, Check]:
        """The checks of /readyz."""
        return readiness(lambda: self) | {"database": refused_by(self.check_health)}

    # Documents.

    def document(self) -> dict[str, Any]:
        """The status as JSON."""
        read = self.store.committed()
        runway = self.ids.runway(read)
        live = next((b for b in self.ids.blocks(read) if not b["sealed"]), None)
        session = self.queue.session(read)
        losses = read.row("meta", b"losses") or []
        copied, full = totals(read), self.forecast.full()
        return {
            "zone": self.config.zone, "gateway": self.config.gateway, "state": self.state,
            "staleness_s": self.staleness_s(), "feed_position": self.cursor(), "feed_resyncs": self.feed.resyncs,
            "bulk_copy": bulk_copy.document(read),
            "learnt_projects": learnt.size(read)[0] if learnt.is_partial(read) else None,
            "heartbeat_unanswered_s": self.uplink.unanswered_s(),
            "catalogue_images": self.catalogue.count(read), "queue_depth": self.queue.depth(read),
            "queue_oldest_s": self._oldest_s(), "parked": self.queue.parked_count(read),
            "quarantined": self.quarantine.count(read), "images_lacking_data": self.lost_data.count,
            "tasks_failed": len(self.background.failures()),
            "ids_low": self.ids.low(read),
            "ids_on_hand": runway.numbers, "runway_s": runway.seconds, "id_rate_per_s": runway.rate_per_s,
            "block": {name: live[name] for name in ("first", "last", "next")} if live else None,
            "sealed_blocks": sum(1 for b in self.ids.blocks(read) if b["sealed"]),
            "session": session.uuid if session else None, "acked_sequence": session.acked_sequence if session else 0,
            "sessions_lost": losses, "reoffers": self.sessions.rewind.reoffers(read),
            "began_empty": zone_end.began_empty(read),
            "storage_full": int(bool(self.store.problem() or self.stores.local.problem())),
            "disk_free_bytes": free_bytes(self.store.directory), "store_used_bytes": self.store.used_bytes(),
            "data_used_bytes": self.stores.local.used_bytes, "full_first": full.first, "full_in_s": full.in_s,
            "cache_used_bytes": self.cache.used_bytes, "cache_pinned_bytes": self.cache.pinned_bytes,
            "copied_image_bytes": copied.image_bytes, "copied_link_bytes": copied.link_bytes,
            "staged_images": read.count("staged"),
            "deposits": read.count("deposits"), "far_garbage": read.count("far_garbage"),
            "unseen_images": read.count("unseen"), "deletions_to_confirm": read.count("confirmations"),
            "deleted_images_kept": read.count("graves"), "deleted_data_held_bytes": self.held.size,
            "data_removals_refused": self.collector.refused, **self.scrub.document(), **self.upkeep.document(),
            **(self.publisher.document() if self.publisher else SWITCHED_OFF),
            "uptime_s": time.monotonic() - self.started,
            "errors": {
                name: error
                for name, error in (
                    ("zone", zone_end.retired_problem(read)),
                    ("uplink", self.uplink.last_error), ("drain", self.drainer.last_error),
                    ("feed", self.feed.last_error), ("ids", self.sessions.grant_error),
                    ("keystone", self.authenticator.problem), ("unified limits", self.unified_limits.problem),
                    ("project map", self.remapping.problem), ("owners", self.copy_owners.problem),
                    ("tokens file", self.authenticator.tokens_file_problem()),
                    ("certificate", self.holder and self.holder.problem()),
                    ("revocations", self.revocations and self.revocations.problem),
                    ("data", self.lost_data.problem), ("disk", self.store.hanging()),
                    ("metadata room", self.store.problem()), ("data room", self.stores.local.problem()),
                    ("deduplication", self.upkeep.problem),
                    ("damage", self.scrub.problem), ("removal", self.collector.problem),
                    ("held data", self.held.problem), ("replication", self.replicator.problem),
                    ("notifications", self.publisher and self.publisher.problem),
                    ("quarantine", self.quarantine.problem(read)), *self.background.failures().items(),
                    *self.stores.checks.problems.items(),
                )
                if error
            },
        }  # fmt: skip

    def _oldest_s(self) -> float | None:
        oldest = self.queue.oldest_us(self.store.committed())
        return None if oldest is None else max(0.0, time.time() - oldest / 1e6)

    def gauges(self, document: dict[str, Any] | None = None) -> dict[str, Any]:
        """Values of the gauges in `zonegw.metrics`, by default for the present `document`."""
        document = document or self.document()
        position = self.catalogue.position(self.store.committed())
        limits, files = self.config.limits, self.stores.files()
        return document | {
            "online": document["state"] == ONLINE, "staleness_seconds": document["staleness_s"],
            "state": {state: state == document["state"] for state in (ONLINE, CATCHING_UP, DEGRADED, zone_end.RETIRED)},
            "data_scrub_age_seconds": document["data_scrub_age_s"], "full_in_seconds": document["full_in_s"],
            "notifications_oldest_seconds": document["notifications_oldest_s"],
            "notifications_dropped_total": document["notifications_dropped"],
            "error": dict.fromkeys(document["errors"], 1),
            "queue_oldest_seconds": document["queue_oldest_s"] or 0, "runway_seconds": document["runway_s"],
            "feed_revision": position[1] if position else 0, "queue_depth_limit": limits.queue_depth_max,
            "store_soft_limit_bytes": limits.store_soft_limit_bytes, "disk_reserve_bytes": limits.disk_reserve_bytes,
            "data_used_bytes": {store.name: store.used_bytes for store in files},
            "data_limit_bytes": {store.name: store.max_bytes for store in files},
            "data_free_bytes": {store.name: store.free_bytes for store in files},
        }  # fmt: skip


def readiness(status: Callable[[], Status]) -> dict[str, Check]:
    """The checks of /readyz that every gateway has. None needs the registry: a zone that is cut off is ready."""
    return {
        "zone": failing_if(lambda: status().state == zone_end.RETIRED, "this zone is retired"),
        "catalogue": failing_if(
            lambda: status().cursor() == "none", "this zone has not received the images from the registry yet"
        ),
    }


def refused_by(attempt: Callable[[], Awaitable[None]]) -> Check:
    """A check that fails if `attempt` is refused, with the message that clients get."""

    async def check() -> str | None:
        try:
            await attempt()
        except GatewayError as error:
            return error.message
        return None

    return check


def room_left(store: Store, stores: OwnStores, cache: DataCache) -> dict[str, int]:
    """Bytes until writes are refused, by what is full then. The cache gives way, so it counts as free."""
    limits, device = store.limits, store.directory.stat().st_dev
    evictable = max(0, cache.used_bytes - cache.pinned_bytes)
    room = {
        "limits.store_soft_limit_bytes": limits.store_soft_limit_bytes - store.used_bytes(),
        "disk": free_bytes(store.directory) + evictable - limits.disk_reserve_bytes,
    }
    for files in stores.files():
        room[f"max_bytes of store {files.name}"] = files.max_bytes - files.used_bytes
        if files.device != device:
            room[f"disk of store {files.name}"] = files.free_bytes - limits.disk_reserve_bytes
    return room
