"""The state of a gateway: its status document, the values of its metrics, and what response headers report."""

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Annotated, Any, Literal, TypedDict

from raftreg.listeners.monitoring import Check, failing_if
from raftreg.model.api_schema import Count, NonNegative, Schema
from raftreg.service.figures import Figure
from raftreg.service.limit_use import LimitsStatus, LimitWatch
from raftreg.service.problems import Problem, texts_by_name
from raftreg.service.workers import WorkersStatus
from raftreg.wan.resolver import shared_resolver
from zonegw.background import Background
from zonegw.blobs.stores import OwnStores
from zonegw.blobs.subsystem import BlobsStatus
from zonegw.copies.subsystem import CopiesStatus
from zonegw.database import restrictions, zone_end
from zonegw.database.subsystem import Database, DatabaseStatus
from zonegw.errors import BadRequest, GatewayError, Unavailable
from zonegw.key_manager.subsystem import KeyManagerStatus
from zonegw.notifications.publisher import NotificationsStatus
from zonegw.subsystem import Subsystem
from zonegw.sync.subsystem import Sync, SyncStatus

logger = logging.getLogger(__name__)

# `catching-up` lasts from the link's return until the catalogue is current and the writes of the outage are drained.
ONLINE = "online"
CATCHING_UP = "catching-up"
DEGRADED = "degraded"


class OwnStatus(TypedDict):
    """The figures of a gateway's status that belong to no subsystem."""

    zone: Annotated[str, Schema("ZoneName")]
    gateway: Annotated[
        str, Figure("The name under which the registry knows this gateway. All gateways of a group share it.")
    ]
    state: Annotated[str, Schema("State")]
    feed_position: Annotated[
        str,
        Figure(
            "The position in the changefeed that the catalogue has reached, as EPOCH.REVISION; `none` until the "
            "catalogue is first filled."
        ),
    ]
    tasks_failed: Annotated[
        Count,
        Figure(
            "The number of workers that have recently had an unexpected error. `errors` has the reasons.",
            metric="tasks_failed",
        ),
    ]
    storage_full: Annotated[
        Literal[0, 1],
        Figure("1 while writes that add data or metadata are refused for lack of space.", metric="storage_full"),
    ]
    uptime_s: Annotated[NonNegative, Figure("Seconds since the gateway started or, in a group, last changed its role.")]
    errors: Annotated[
        dict[str, str],
        Figure(
            "The present problem of each component that has one, by the component's name.", metric="error", label="part"
        ),
    ]


class StatusDocument(
    OwnStatus,
    LimitsStatus,
    DatabaseStatus,
    SyncStatus,
    BlobsStatus,
    NotificationsStatus,
    KeyManagerStatus,
    CopiesStatus,
):
    """The state of a gateway and its zone."""


class Gauges(TypedDict):
    """The figures that are metrics of a gateway, but not in its status."""

    online: Annotated[bool, Figure("1 while the gateway's state is online.", metric="online")]
    states: Annotated[
        dict[str, bool], Figure("1 for the state of this gateway, 0 for the others.", metric="state", label="state")
    ]
    zones: Annotated[
        dict[str, bool], Figure("1, with the name of this gateway's zone as a label.", metric="zone", label="name")
    ]
    feed_revision: Annotated[int, Figure("Revision that the catalogue has reached.", metric="feed_revision")]
    queue_depth_limit: Annotated[
        int,
        Figure("Pending writes beyond which writes are refused (limits.queue_depth_max).", metric="queue_depth_limit"),
    ]
    store_soft_limit_bytes: Annotated[
        int,
        Figure("Used bytes of the metadata store beyond which writes are refused.", metric="store_soft_limit_bytes"),
    ]
    disk_reserve_bytes: Annotated[
        int, Figure("Free bytes of a disk below which writes are refused.", metric="disk_reserve_bytes")
    ]
    disk_scarce_bytes: Annotated[
        float,
        Figure(
            "Free bytes of the database's disk below which the largest project's writes are refused "
            "(limits.scarce_part).",
            metric="disk_scarce_bytes",
        ),
    ]
    data_used_bytes_by_store: Annotated[
        dict[str, int],
        Figure("Bytes of image data in a filesystem data store.", metric="data_used_bytes", label="store"),
    ]
    data_limit_bytes_by_store: Annotated[
        dict[str, int],
        Figure(
            "Bytes in a filesystem data store beyond which uploads are refused.",
            metric="data_limit_bytes",
            label="store",
        ),
    ]
    data_free_bytes_by_store: Annotated[
        dict[str, int],
        Figure("Free bytes on the disk of a filesystem data store.", metric="data_free_bytes", label="store"),
    ]


class GatewayFigures(StatusDocument, WorkersStatus, Gauges):
    """All figures of which a gateway makes its metrics."""


class Status:
    """The gateway's state, health checks, status document and gauges, assembled from the reports of its subsystems."""

    FIGURES: type = GatewayFigures

    def __init__(
        self,
        db: Database,
        sync: Sync,
        stores: OwnStores,
        background: Background,
        subsystems: Sequence[Subsystem],
        expiry: Problem,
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
        problems = [problem for subsystem in subsystems for problem in subsystem.problems()]
        self.problems_of_leader = [problem.name for problem in problems if problem.of_leader]
        self._problems = [problem for problem in problems if db.store.is_writable or not problem.of_leader]
        self._problems.append(Problem("dns", logger, lambda: shared_resolver().describe_problem()))
        self._limits = LimitWatch(limit for subsystem in subsystems for limit in subsystem.limits())
        self._problems.append(self._limits.problem)
        self._problems.append(expiry)
        self._started = time.monotonic()
        # Every response needs these values. Each is cached with the database version at which it was read.
        self._retired: tuple[object, bool] = None, False
        self._list_changes: tuple[object, bool] = None, False
        self._cursor: tuple[object, str] = None, ""

    # State.

    @property
    def state(self) -> str:
        if self.is_retired():
            return zone_end.RETIRED
        if not self._sync.uplink.up:
            return DEGRADED
        is_current = self._db.feed_state.is_current and not self.is_list_changing()
        return ONLINE if is_current and self._sync.drainer.caught_up else CATCHING_UP

    def is_list_changing(self) -> bool:
        """Return whether the catalogue doesn't match this zone's latest list of projects yet."""
        if (version := self.store.version()) != self._list_changes[0]:
            self._list_changes = version, restrictions.is_changing(self.store.committed(), self.config.zone)
        return self._list_changes[1]

    def is_retired(self) -> bool:
        if (version := self.store.version()) != self._retired[0]:
            self._retired = version, zone_end.is_retired(self.store.committed())
        return self._retired[1]

    def staleness_s(self) -> float | None:
        return self.feed.staleness_s()

    def cursor(self) -> str:
        """Return the registry's revision up to which the catalogue is complete, as "epoch.revision"; "none" before the
        first bootstrap.
        """
        if (version := self.store.version()) != self._cursor[0]:
            position = self.feed.complete_position()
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
        """Return the gateway's `StatusDocument`. Each heartbeat needs it, so it lacks the workers."""
        failures = self._background.failures()
        errors = texts_by_name(self._problems)
        for name, failure in failures.items():
            errors[name] = f"{failure}; {errors[name]}" if name in errors else failure
        own: OwnStatus = {
            "zone": self.config.zone,
            "gateway": self.config.gateway,
            "state": self.state,
            "feed_position": self.cursor(),
            "tasks_failed": len(failures),
            "storage_full": 1 if "metadata room" in errors or "data room" in errors else 0,
            "uptime_s": time.monotonic() - self._started,
            "errors": errors,
        }
        document = dict(own, limits_used=self._limits.used_ratios())
        for subsystem in self._subsystems:
            document.update(subsystem.document())
        return document

    def workers(self) -> WorkersStatus:
        return {"workers": self._background.status()}

    def figures(self) -> dict[str, Any]:
        """Return the values of `FIGURES`, for the metrics."""
        return {**self.document(), **self.workers(), **self.gauges(self.state)}

    def gauges(self, state: str) -> Gauges:
        """Return the metrics that are not in the status, for a gateway in `state`."""
        position = self.catalogue.position(self.store.committed())
        limits = self.config.limits
        files = self._stores.files()
        return {
            "online": state == ONLINE,
            "states": {name: name == state for name in (ONLINE, CATCHING_UP, DEGRADED, zone_end.RETIRED)},
            "zones": {self.config.zone: True},
            "feed_revision": position[1] if position else 0,
            "queue_depth_limit": limits.queue_depth_max,
            "store_soft_limit_bytes": limits.store_soft_limit_bytes,
            "disk_reserve_bytes": limits.disk_reserve_bytes,
            "disk_scarce_bytes": self.store.scarce_below_bytes,
            "data_used_bytes_by_store": {store.name: store.used_bytes for store in files},
            "data_limit_bytes_by_store": {store.name: store.max_bytes for store in files},
            "data_free_bytes_by_store": {store.name: store.free_bytes for store in files},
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
