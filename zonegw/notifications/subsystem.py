"""Builds the notifier and runs its background tasks, if the configuration has a `[notifications]` section."""

import logging
from functools import partial

from raftreg.service.problems import Problem
from raftreg.service.workers import Worker, Workers
from zonegw.blobs.subsystem import Blobs
from zonegw.database.subsystem import Database
from zonegw.images.activity import Activity
from zonegw.notifications.notifier import Notifier
from zonegw.notifications.publisher import SWITCHED_OFF, NotificationsStatus
from zonegw.notifications.reports import Reports
from zonegw.subsystem import Subsystem

logger = logging.getLogger(__name__)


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
        report = partial(self.notifier.reports.run, self._ask)
        return {"reports of events": Worker(report)} | self._db.at_leader(
            {"notifications": Worker(self.notifier.publisher.run)}
        )

    def document(self) -> NotificationsStatus:
        return self.notifier.publisher.document() if self.notifier else SWITCHED_OFF

    def problems(self) -> list[Problem]:
        return [
            Problem(
                "notifications",
                logger,
                lambda: self.notifier.publisher.problem if self.notifier else None,
                of_leader=True,
            ),
        ]
