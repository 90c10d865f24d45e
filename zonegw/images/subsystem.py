"""The use cases on metadata: images, quotas and metadata definitions."""

from raftreg.service.limit_use import Limit
from raftreg.service.problems import Problem
from raftreg.service.workers import Workers
from zonegw.blobs.predecessors import Predecessors
from zonegw.database.subsystem import Database
from zonegw.images import images, metadefs
from zonegw.images.activity import Activity
from zonegw.images.events import Events
from zonegw.images.lost_withdrawals import LostWithdrawals
from zonegw.images.quotas import Bounds, Quotas
from zonegw.images.remapping import Remapping
from zonegw.images.writes import DataLifecycle
from zonegw.subsystem import Subsystem
from zonegw.sync.subsystem import Sync
from zonegw.sync.used_uuids import UsedUuids


class Metadata(Subsystem):
    def __init__(
        self,
        db: Database,
        sync: Sync,
        data: DataLifecycle,
        activity: Activity,
        bounds: Bounds,
        events: Events | None,
        predecessors: Predecessors,
    ) -> None:
        config = db.config
        self._db = db
        quotas = Quotas(bounds, db.catalogue, activity, db.store)
        used_uuids = UsedUuids(sync.uplink)
        self.images = images.Images(db, sync.drainer, data, activity, quotas, events, predecessors, used_uuids)
        self.remapping = Remapping(self.images, config.auth.projects | config.auth.respelled)
        self.withdrawals = LostWithdrawals(db, self.images, sync.uplink, sync.intake.exceeded_cap)
        self.metadefs = metadefs.Metadefs(db, sync.uplink, sync.feed.wait_for_position, events)

    def workers(self) -> Workers:
        workers = {"lost withdrawals": self.withdrawals.worker(), "interruptions": self.images.interruptions.worker()}
        if self._db.config.auth.projects:
            workers["remapping"] = self.remapping.worker()
        return self._db.at_leader(workers)

    def problems(self) -> list[Problem]:
        return [self.remapping.problem, self.withdrawals.problem]

    def limits(self) -> list[Limit]:
        return [self.images.quotas.staging_limit]
