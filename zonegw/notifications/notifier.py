"""The notifier puts the events of this zone's own writes into the outbox, in the transaction of each write.

Changes from the changefeed produce no events, because the zone that made them has sent those.
"""

from zonegw.blobs.steps import Handlers
from zonegw.config.imports import COPY_IMAGE
from zonegw.database.import_job import Job
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.errors import GatewayError
from zonegw.images.activity import Activity
from zonegw.images.import_jobs import HOUR_US
from zonegw.notifications import payloads
from zonegw.notifications.outbox import Outbox
from zonegw.notifications.publisher import Publisher
from zonegw.notifications.reports import Report, Reports
from zonegw.records import Image, Metadef


class Notifier:
    """Turns this zone's writes into notification events. It implements the protocol `zonegw.images.events.Events`."""

    def __init__(self, db: Database, reports: Reports, activity: Activity) -> None:
        self._store = db.store
        self._catalogue = db.catalogue
        self._now_us = db.now_us
        self.reports = reports
        self._activity = activity
        self.outbox = Outbox(db.queue, db.config.limits.store_soft_limit_bytes // 8, db.now_us)
        self.publisher = Publisher(db.store, self.outbox, reports.rules)
        db.catalogue.on_correction(self._corrected)
        activity.jobs.on_status(self.import_changed)

    def handlers(self) -> Handlers:
        return {Report: self._record}

    async def _record(self, step: Report) -> None:
        with self._store.transaction(reserved=True) as txn:
            for event in step.events:
                if event.type != "image.update":
                    self.outbox.add(txn, event)
                elif (image := self._catalogue.get(txn, event.payload)) is not None:
                    self._add(txn, (event.type, payloads.image_payload(image)))
            if step.dropped:
                self.outbox.count_dropped(txn, step.dropped, "a gateway could not pass them to a leader")

    def _add(self, txn: Txn, *events: tuple[str, payloads.Payload], awaits: int = 0) -> None:
        for event_type, payload in events:
            if self.reports.rules.sends(event_type):
                self.outbox.add(txn, self.reports.event(event_type, payload, awaits=awaits))

    def image_changed(self, txn: Txn, before: Image | None, after: Image | None, awaits: int = 0) -> None:
        job = None if after is None else self._activity.jobs.latest(after["uuid"])
        self._add(txn, *payloads.image_events(before, after, job, self._now_us()), awaits=awaits)

    def data_arrive(self, txn: Txn, uuid: str, store: str | None) -> None:
        if (image := self._catalogue.get(txn, uuid)) is not None:
            self._begun(txn, image | {"status": "saving" if store else "uploading"}, [store] if store else [])

    def _begun(self, txn: Txn, image: Image, stores: list[str], job: Job | None = None) -> None:
        payload = payloads.image_payload(image) | {"size": self._activity.staged.size(image["uuid"]) or image["size"]}
        self._add(txn, ("image.update", payload))
        self._add(txn, *(("image.prepare", payload | payloads.import_state(job) | {"backend": to}) for to in stores))

    def upload_failed(self, uuid: str, error: Exception) -> None:
        reason = error.message if isinstance(error, GatewayError) else "the upload was interrupted"
        self.reports.add("image.upload", f"Failed to upload image data for image {uuid}: {reason}", "error")
        self.reports.add("image.update", uuid)

    def import_changed(self, txn: Txn, job: Job) -> None:
        """Add the task and image events for an import job whose status has changed."""
        self._add(txn, *payloads.task_events(job, int(self._store.limits.import_results_keep_h * HOUR_US)))
        if (image := self._catalogue.get(txn, job.uuid)) is None:
            return
        if job.status == "processing":
            self._begun(txn, image if job.method == COPY_IMAGE else image | {"status": "importing"}, job.stores, job)
        elif job.status == "failure":
            self._add(txn, ("image.update", payloads.image_payload(image)))

    def namespace_changed(self, before: Metadef | None, after: Metadef | None, action: str) -> None:
        """Queue the events for a change of metadata definitions that the registry has accepted.

        Such a write has no transaction in this zone, so its events are first buffered in memory.
        """
        for event in payloads.namespace_events(before, after, action, self._now_us()):
            self.reports.add(*event)

    def _corrected(self, txn: Txn, uuid: str, before: Image | None, refused: list[int]) -> None:
        """Correct the notifications about an image after one of its writes was parked, discarded or retried.

        Either the refused write's unsent events are retracted, or new events describe how the image has changed.
        """
        after = self._catalogue.get(txn, uuid)
        is_still_shown = after is not None and after.get("parked")
        if is_still_shown or len(refused) != 1 or not self.outbox.retract(txn, refused[0]):
            self.image_changed(txn, before, after)
