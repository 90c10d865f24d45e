"""Builds the notifier and runs its background tasks, if the configuration has a `[notifications]` section."""

from functools import partial
from typing import Any

from zonegw.blobs.subsystem import Blobs
from zonegw.database.subsystem import Database
from zonegw.images.activity import Activity
from zonegw.notifications.notifier import Notifier
from zonegw.notifications.publisher import SWITCHED_OFF
from zonegw.notifications.reports import Reports
from zonegw.subsystem import Problems, Subsystem, Tasks


class Notifications(Subsystem):
    def __init__(self, db: Database, blobs: Blobs, activity: Activity, reports: Reports | None) -> None:
        self._db = db
        self._ask = blobs.ingest.ask
        self.notifier = Notifier(db, reports, activity) if reports else None
        if self.notifier is not None:
            blobs.steps.add(self.notifier)

    def tasks(self) -> Tasks:
        if self.notifier is None:
            return {}
        report = partial(self.notifier.reports.run, self._ask)
        return {"reports of events": report} | self._db.at_leader({"notifications": self.notifier.publisher.run})

    def document(self) -> dict[str, Any]:
        return self.notifier.publisher.document() if self.notifier else SWITCHED_OFF

    def zone_problems(self) -> Problems:
        return {"notifications": self.notifier.publisher.problem if self.notifier else None}
