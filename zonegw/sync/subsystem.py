"""Assembles the subsystem that sends this zone's writes to the registry and follows the registry's changefeed."""

from collections.abc import Callable
from functools import partial
from typing import Any
from uuid import UUID

from raftreg.credentials.holder import CertificateHolder
from zonegw.blobs.subsystem import Blobs
from zonegw.database import level, restrictions
from zonegw.database.subsystem import Database
from zonegw.metrics import GatewayMetrics
from zonegw.subsystem import Problems, Subsystem, Tasks
from zonegw.sync import bulk_copy
from zonegw.sync.drainer import Drainer
from zonegw.sync.feed_consumer import FeedConsumer
from zonegw.sync.held_projects import HeldProjects
from zonegw.sync.history import History
from zonegw.sync.intake import DataLifecycle, Intake
from zonegw.sync.learning import Learning
from zonegw.sync.link_monitor import LinkMonitor
from zonegw.sync.own_changes import OwnChanges
from zonegw.sync.pauses import Pauses
from zonegw.sync.retirement import Retirement
from zonegw.sync.retries import Retries
from zonegw.sync.revocations import Revocations
from zonegw.sync.sessions import Sessions
from zonegw.sync.tenant_set import TenantSet
from zonegw.sync.uplink import LINK_FIGURES, Uplink, renew_certificate
from zonegw.sync.zones import Zones


class Sync(Subsystem):
    """The subsystem that sends this zone's writes to the registry and follows its changefeed.

    `holder` has the gateway's certificate.
    """

    OF_LEADER = ("feed_resyncs", "heartbeat_unanswered_s", *LINK_FIGURES)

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
        tenants = TenantSet(frozenset(config.tenants), query_max_bytes=limits.tenants_query_max_bytes)
        learning = Learning(config, store, uplink, self.intake, tenants)
        self.held_projects = HeldProjects(store, blobs.steps.take, blobs.ingest.ask)
        blobs.steps.add(learning)
        self.feed = FeedConsumer(
            db, uplink, self.drainer, data, self.zones, tenants, self.intake, history, own, pauses, learning
        )

    def tasks(self) -> Tasks:
        db = self._db
        tasks = Tasks({"bulk copy": self.feed.remove_copied_files})
        holder = self._holder
        if self.revocations is not None and holder is not None:
            tasks["renewal"] = partial(holder.run, partial(renew_certificate, db.config, holder))
            update_revocations = self.revocations.run if db.store.is_writable else self.revocations.follow
            tasks |= db.writers({"revocation list": update_revocations})
        writers: Tasks = {
            "feed": self.feed.run,
            "feature level": self.level.run,
            "drainer": self.drainer.run,
            "zones": partial(self.zones.run, lambda: db.feed_state.is_current),
            "retries": self.retries.run,
        }
        return tasks | db.at_leader(writers)

    def document(self) -> dict[str, Any]:
        read = self._db.store.committed()
        return {
            "staleness_s": self.feed.staleness_s(),
            "restricted_to": restrictions.get(read, self._db.config.zone)["projects"],
            "feed_resyncs": self.feed.resyncs,
            "bulk_copy": bulk_copy.document(read),
            "heartbeat_unanswered_s": self.uplink.unanswered_s(),
            "reoffers": self.sessions.rewind.reoffers(read),
            **self._link_monitor.document(),
        }

    def problems(self) -> Problems:
        holder = self._holder
        revocations = self.revocations
        return {
            "certificate": holder.problem() if holder else None,
            "revocations": revocations.problem if revocations else None,
        }

    def zone_problems(self) -> Problems:
        drain = self.drainer.last_error
        feed = self.feed.last_error
        return {
            "uplink": self.uplink.last_error,
            "drain": drain,
            "feed": feed,
            "ids": self.sessions.grant_error,
            "restrictions": self.zones.restrictions.problem,
            "link": self._link_monitor.problem(),
        }
