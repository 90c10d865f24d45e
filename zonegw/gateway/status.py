"""The state of a gateway: its status document, the values of its metrics, and what response headers report."""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from raftreg.listeners.monitoring import Check, failing_if
from raftreg.wan.resolver import shared_resolver
from zonegw.background import Background
from zonegw.blobs.stores import OwnStores
from zonegw.database import zone_end
from zonegw.database.subsystem import Database
from zonegw.errors import BadRequest, GatewayError, Unavailable
from zonegw.subsystem import Problems, Subsystem
from zonegw.sync.subsystem import Sync

# `catching-up` lasts from the link's return until the catalogue is current and the writes of the outage are drained.
ONLINE = "online"
CATCHING_UP = "catching-up"
DEGRADED = "degraded"


class Status:
    """The gateway's state, health checks, status document and gauges, assembled from the reports of its subsystems."""

    def __init__(
        self, db: Database, sync: Sync, stores: OwnStores, background: Background, subsystems: Sequence[Subsystem]
    ) -> None:
        self.config = db.config
        self.store = db.store
        self.catalogue = db.catalogue
        self.feed = sync.feed
        self._db = db
        self._sync = sync
        self._stores = stores
        self._background = background
        self._subsystems = subsystems
        self._started = time.monotonic()
        # Every response needs these two values. Each is cached with the database version at which it was read.
        self._retired: tuple[object, bool] = None, False
        self._cursor: tuple[object, str] = None, ""

    # State.

    @property
    def state(self) -> str:
        if self.is_retired():
            return zone_end.RETIRED
        if not self._sync.uplink.up:
            return DEGRADED
        return ONLINE if self._db.feed_state.is_current and self._sync.drainer.caught_up else CATCHING_UP

    def is_retired(self) -> bool:
        if (version := self.store.version()) != self._retired[0]:
            self._retired = version, zone_end.is_retired(self.store.committed())
        return self._retired[1]

    def staleness_s(self) -> float | None:
        return self.feed.staleness_s()

    def cursor(self) -> str:
        """Return the catalogue's committed feed position as "epoch.revision", or "none" before the first bootstrap."""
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
                await self.feed.wait_for_position((int(match[1]), int(match[2])))
        except TimeoutError:
            raise Unavailable(
                f"this gateway has not reached revision {cursor} yet, it is at {self.cursor()}", retry_after_s=1
            ) from None

    async def check_health(self) -> None:
        """Raise a GatewayError unless the database can commit. The gateway's health doesn't depend on the registry."""
        await self.store.check_commits()

    def checks(self) -> dict[str, Check]:
        """Return the readiness checks for /readyz, by name."""
        return readiness(lambda: self) | {"database": check_from(self.check_health)}

    # Documents.

    def document(self) -> dict[str, Any]:
        """Return the gateway's status document, as a dict that can be serialized to JSON."""
        failures = self._background.failures()
        problems = self.zone_problems()
        document = dict[str, Any]()
        for subsystem in self._subsystems:
            document |= subsystem.document()
            problems |= subsystem.problems()
        problems["dns"] = shared_resolver().problem()
        errors = {name: error for name, error in (problems | failures).items() if error}
        return {
            "zone": self.config.zone,
            "gateway": self.config.gateway,
            "state": self.state,
            "feed_position": self.cursor(),
            **document,
            "tasks_failed": len(failures),
            "storage_full": int("metadata room" in errors or "data room" in errors),
            "uptime_s": time.monotonic() - self._started,
            "errors": errors,
        }

    def zone_problems(self) -> Problems:
        return {name: text for subsystem in self._subsystems for name, text in subsystem.zone_problems().items()}

    def gauges(self, document: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return the values of the gauges in `zonegw.metrics`, from `document` or else from the current status."""
        document = document or self.document()
        position = self.catalogue.position(self.store.committed())
        limits = self.config.limits
        files = self._stores.files()
        return document | {
            "online": document["state"] == ONLINE,
            "staleness_seconds": document["staleness_s"],
            "state": {state: state == document["state"] for state in (ONLINE, CATCHING_UP, DEGRADED, zone_end.RETIRED)},
            "data_scrub_age_seconds": document["data_scrub_age_s"],
            "full_in_seconds": document["full_in_s"],
            "data_scrub_needed_bytes_per_second": document["data_scrub_needed_bytes_per_s"],
            "data_scrub_bytes_per_second": document["data_scrub_bytes_per_s"],
            "drain_estimate_seconds": document["drain_estimate_s"],
            "link_round_trip_seconds": document["link_round_trip_s"],
            "link_sent_bytes_per_second": document["link_sent_bytes_per_s"],
            "link_received_bytes_per_second": document["link_received_bytes_per_s"],
            "notifications_oldest_seconds": document["notifications_oldest_s"],
            "notifications_dropped_total": document["notifications_dropped"],
            "error": dict.fromkeys(document["errors"], 1),
            "space_kept": dict.fromkeys(document["space_kept"], 1),
            "queue_oldest_seconds": document["queue_oldest_s"] or 0,
            "runway_seconds": document["runway_s"],
            "feed_revision": position[1] if position else 0,
            "queue_depth_limit": limits.queue_depth_max,
            "store_soft_limit_bytes": limits.store_soft_limit_bytes,
            "disk_reserve_bytes": limits.disk_reserve_bytes,
            "data_used_bytes": {store.name: store.used_bytes for store in files},
            "data_limit_bytes": {store.name: store.max_bytes for store in files},
            "data_free_bytes": {store.name: store.free_bytes for store in files},
        }


def readiness(status: Callable[[], Status]) -> dict[str, Check]:
    """Return the /readyz checks that every gateway has. They don't contact the registry, so a partitioned zone is
    ready.
    """
    return {
        "zone": failing_if(lambda: status().state == zone_end.RETIRED, "this zone is retired"),
        "catalogue": failing_if(
            lambda: status().cursor() == "none", "this zone has not received the images from the registry yet"
        ),
    }


def check_from(attempt: Callable[[], Awaitable[None]]) -> Check:
    """Return a readiness check that runs `attempt`, and fails with the error's message if it raises a GatewayError."""

    async def check() -> str | None:
        try:
            await attempt()
        except GatewayError as error:
            return error.message
        return None

    return check
