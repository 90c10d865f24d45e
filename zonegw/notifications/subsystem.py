"""Builds the notifier and provides its workers, if the configuration has a `[notifications]` section."""

from raftreg.service.limit_use import Limit
from raftreg.service.problems import Problem
from raftreg.service.workers import Workers
from zonegw.blobs.subsystem import Blobs
from zonegw.database.subsystem import Database
from zonegw.images.activity import Activity
from zonegw.notifications.notifier import Notifier
from zonegw.notifications.publisher import SWITCHED_OFF, NotificationsStatus
from zonegw.notifications.reports import Reports
from zonegw.subsystem import Subsystem


class Notifications(Subsystem):
    def __init__(self, db: Database, blobs: Blobs, activity: Activity, reports: Reports | None) -> None:
        self._db = db
        self._ask = blobs.ingest.ask
        self.notifier = Notifier(db, reports, activity) if reports else None
        if self.notifier is not None:
            blobs.steps.add(self.notifier)

    def workers(self) -> Workers:
        if self.notifier is None:
            return {}
        at_leader = self._db.at_leader({"publisher": self.notifier.publisher.worker()})
        return {"reports of events": self.notifier.reports.worker(self._ask), **at_leader}

    def document(self) -> NotificationsStatus:
        return self.notifier.publisher.document() if self.notifier else SWITCHED_OFF

    def problems(self) -> list[Problem]:
        return [self.notifier.publisher.problem] if self.notifier else []

    def limits(self) -> list[Limit]:
        if self.notifier is None:
            return []
        outbox = self.notifier.outbox
        return [
            Limit(
                "outbox_bytes",
                "bytes for unsent notifications",
                lambda: outbox.use(self._db.store.committed()),
                refused="notifications are dropped, at first only those that billing doesn't need",
                remedy="restore the connection to the message broker",
            )
        ]
