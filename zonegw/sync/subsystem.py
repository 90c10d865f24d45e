"""Assembles the subsystem that sends this zone's writes to the registry and follows the registry's changefeed."""

from collections.abc import Callable
from functools import partial
from typing import Annotated
from uuid import UUID

from raftreg.credentials.holder import CertificateHolder
from raftreg.model.api_schema import Count, NonNegative
from raftreg.service.figures import Figure
from raftreg.service.known_time import known_time
from raftreg.service.limit_use import Limit
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker, Workers
from zonegw.blobs.subsystem import Blobs
from zonegw.database import level, restrictions
from zonegw.database.subsystem import Database
from zonegw.metrics import GatewayMetrics
from zonegw.records import Reoffer
from zonegw.subsystem import Subsystem
from zonegw.sync import bulk_copy
from zonegw.sync.bulk_copy import BulkCopyStatus
from zonegw.sync.dead_rows import DeadRows
from zonegw.sync.drainer import Drainer
from zonegw.sync.feed_consumer import FeedConsumer
from zonegw.sync.forgetting import Forgetting
from zonegw.sync.held_projects import HeldProjects
from zonegw.sync.history import History
from zonegw.sync.intake import DataLifecycle, Intake
from zonegw.sync.learning import Learning
from zonegw.sync.link_monitor import LinkMonitor, LinkStatus
from zonegw.sync.own_changes import OwnChanges
from zonegw.sync.own_restriction import OwnRestriction
from zonegw.sync.pauses import Pauses
from zonegw.sync.retirement import Retirement
from zonegw.sync.retries import Retries
from zonegw.sync.revocations import Revocations
from zonegw.sync.sessions import Sessions
from zonegw.sync.tenant_set import TenantSet
from zonegw.sync.uplink import Uplink, renew_certificate
from zonegw.sync.zones import Zones


class SyncStatus(LinkStatus):
    """The figures of the changefeed and the registry link."""

    staleness_s: Annotated[
        NonNegative | None,
        Figure(
            "Seconds since the gateway's catalogue was last known to be current; unknown before the first time.",
            metric="staleness_seconds",
        ),
    ]
    restricted_to: Annotated[
        list[str] | None,
        Figure("The projects to which an operator has restricted the zone; null without a restriction."),
    ]
    feed_resyncs: Annotated[
        Count,
        Figure(
            "How often the changefeed could not continue, so that the catalogue needed a resync. A restart resets "
            "the count.",
            of_leader=True,
        ),
    ]
    bulk_copy: Annotated[
        BulkCopyStatus | None,
        Figure("The progress while an empty gateway copies the metadata of a large cloud's images; otherwise null."),
    ]
    heartbeat_unanswered_s: Annotated[
        NonNegative,
        Figure(
            "Seconds that the zone has waited for a heartbeat to succeed; 0 between two heartbeats.", of_leader=True
        ),
    ]
    registry_time_s: Annotated[
        float | None,
        Figure("The registry's time, in seconds since 1970, continued from its last report; null before the first."),
    ]
    reoffers: Annotated[
        list[Reoffer], Figure("The latest occasions on which a restored registry lacked acknowledged writes.")
    ]


class Sync(Subsystem):
    """The subsystem that sends this zone's writes to the registry and follows its changefeed.

    `holder` has the gateway's certificate.
    """

    def __init__(
        self,
        db: Database,
        blobs: Blobs,
        uplink: Uplink,
        data: DataLifecycle,
        holder: CertificateHolder | None,
        metrics: GatewayMetrics,
        new_uuid: Callable[[], UUID],
    ) -> None:
        config = db.config
        store = db.store
        catalogue = db.catalogue
        queue = db.queue
        limits = db.config.limits
        self._db = db
        self.uplink = uplink
        self._holder = holder
        self.zones = Zones(store, uplink, limits, config.gateway)
        uplink.expect_zones(self.zones.count())
        uplink.on_position(self.zones.check_epoch)
        self.retirement = Retirement(store, uplink, limits, db.now_us)
        self.revocations = Revocations(store, uplink, holder, limits) if holder else None
        self._link_monitor = LinkMonitor(db, uplink, blobs.machine.link.client)
        self.level = level.LevelRecorder(store, uplink)
        history = History(store, catalogue, uplink, clock=db.clock)
        pauses = Pauses(store, db.clock)
        uplink.on_position(history.compare)
        self.sessions = Sessions(db, history, uplink, new_uuid)
        self.intake = Intake(store, catalogue, data, db.quarantine, limits)
        own = OwnChanges(store, queue, catalogue, self.intake, history, limits, pauses, uplink.paths)
        self.drainer = Drainer(db, uplink, self.sessions, data, metrics, own, pauses)
        self.retries = Retries(store, queue, catalogue, db.quarantine, limits, on_queued=self.drainer.wake)
        self.dead_rows = DeadRows(db, uplink, blobs.own_stores.gateways)
        tenants = TenantSet(frozenset(config.tenants), query_max_bytes=limits.tenants_query_max_bytes)
        self._forgetting = forgetting = Forgetting(db, uplink, blobs.ledger, data)
        restriction = OwnRestriction(db, uplink, self.zones, data)
        self.learning = learning = Learning(config, store, uplink, self.intake, tenants, forgetting, restriction)
        self.held_projects = HeldProjects(store, blobs.steps.take, blobs.ingest.ask, blobs.machine.cached)
        blobs.steps.add(learning)
        self.feed = FeedConsumer(
            db, uplink, self.drainer, data, self.zones, tenants, self.intake, history, own, pauses, learning
        )

    def workers(self) -> Workers:
        db = self._db
        workers = {"bulk copy": Worker(self.feed.remove_copied_files)}
        workers |= db.writers(self.held_projects.workers())
        holder = self._holder
        if self.revocations is not None and holder is not None:
            workers["renewal"] = holder.worker(partial(renew_certificate, db.config, holder))
            workers |= db.writers({"revocation list": self.revocations.worker()})
        writers = {
            "feed": Worker(self.feed.run, is_endless=True),
            "feature level": self.level.worker(),
            "drainer": Worker(self.drainer.run, is_endless=True),
            "zones": self.zones.worker(lambda: db.feed_state.is_current),
            "registration": self.uplink.registration_worker(),
            "retries": self.retries.worker(),
            "dead rows": self.dead_rows.worker(),
            "idle projects": self.learning.worker(),
        }
        return workers | db.at_leader(writers)

    def document(self) -> SyncStatus:
        read = self._db.store.committed()
        return {
            "staleness_s": self.feed.staleness_s(),
            "restricted_to": restrictions.get(read, self._db.config.zone)["projects"],
            "feed_resyncs": self.feed.resyncs,
            "bulk_copy": bulk_copy.document(read),
            "heartbeat_unanswered_s": self.uplink.unanswered_s(),
            "registry_time_s": known_time.registry_s(),
            "reoffers": self.sessions.rewind.reoffers(read),
            **self._link_monitor.document(),
        }

    def problems(self) -> list[Problem]:
        parts = (self.uplink, self.drainer, self.feed, self.sessions, self.zones.restrictions, self._link_monitor)
        return [part.problem for part in (*parts, self._holder, self.revocations) if part is not None]

    def limits(self) -> list[Limit]:
        return [self._forgetting.limit()]
