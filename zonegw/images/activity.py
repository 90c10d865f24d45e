"""Tracks the image data that are entering this zone: running uploads, staged data and import jobs.

Quotas count this activity, and clients see it in an image's status. The registry does not know of it.
"""

from dataclasses import dataclass
from typing import Final

from zonegw.blobs.ledger import Ledger, attempts
from zonegw.database import schema, withdrawals
from zonegw.database.import_job import Job
from zonegw.database.store import Store, Txn
from zonegw.database.table import AnyTable, UuidKey
from zonegw.images.import_jobs import ImportJobs
from zonegw.records import Image

# Status of a queued image while its data are uploaded or staged.
SAVING: Final = "saving"
UPLOADING: Final = "uploading"


@dataclass(frozen=True, slots=True)
class Transfer:
    """An upload or staging request in progress: the project that owns the image, and the status that clients see."""

    project: str | None
    status: str


class Activity:
    """A view of the uploads, staged data and imports in progress, read from the ledger and the import jobs.

    If an optional `txn` is omitted, methods read the writers' view of the database, which includes uncommitted changes.
    """

    def __init__(self, store: Store, ledger: Ledger, jobs: ImportJobs) -> None:
        self._store = store
        self._arrivals = ledger.arrivals
        self.staged = ledger.staged
        self.jobs = jobs

    def follow(self, txn: Txn, table: AnyTable, key: bytes) -> None:
        """Update the in-memory state after another gateway changed a row of `staged`, `imports` or `uploads`."""
        if table is schema.UPLOADS:
            self._arrivals.follow(txn, key)
        elif table is schema.STAGED:
            self.staged.follow(txn, UuidKey(key))
        else:
            self.jobs.follow(txn, UuidKey(key))

    def transfer(self, uuid: str, txn: Txn | None = None) -> Transfer | None:
        """Return the upload or staging request that is in progress for the image, if any."""
        return self._transfer(txn or self._store.read(), uuid, self.jobs.latest(uuid))

    def _transfer(self, txn: Txn, uuid: str, job: Job | None) -> Transfer | None:
        if self._arrivals.may_have(uuid) and (job is None or job.done):
            for row in self._arrivals.of_image(txn, uuid).values():
                return Transfer(row.get("project"), UPLOADING if row.get("is_staged") else SAVING)
        return None

    def _transfers(self, txn: Txn) -> dict[str, Transfer]:
        return {uuid: transfer for uuid in self._arrivals.images() if (transfer := self.transfer(uuid, txn))}

    def staging(self, txn: Txn) -> set[str]:
        """Return the UUIDs of the images whose data are staged or are being staged."""
        arriving = (uuid for uuid, transfer in self._transfers(txn).items() if transfer.status == UPLOADING)
        return {*arriving, *self.staged.sizes()}

    def incomplete(self, txn: Txn | None = None) -> set[str]:
        """Return the UUIDs of the images whose data are being uploaded or imported, or are staged."""
        importing = (job.uuid for job in self.jobs.unfinished())
        return {*self._transfers(txn or self._store.read()), *self.staged.sizes(), *importing}

    def incomplete_committed(self) -> set[str]:
        """Return the UUIDs of the images with a running upload or import or with staged data, as of the last commit."""
        importing = (job.uuid for job in self.jobs.committed() if not job.done)
        return {*self._transfers(self._store.committed()), *self.staged.committed_sizes(), *importing}

    def image_deleted(self, txn: Txn, uuid: str) -> None:
        """Discard the image's staged data and cancel its import."""
        self.staged.discard(txn, uuid)
        self.jobs.cancel(uuid)
        attempts.forget(txn, uuid)

    def present(self, txn: Txn, image: Image) -> Image:
        """Return the image with the status and attributes of its upload or import, including uncommitted changes."""
        uuid = image["uuid"]
        job = self.jobs.latest(uuid)
        return self._present(image, self._transfer(txn, uuid, job), job, self.staged.size(uuid))

    def present_committed(self, image: Image) -> Image:
        """Return the image as clients see it, with the committed status and attributes of its upload or import.

        `image` must just have been read from the committed view, so that the activity is not newer than the image. An
        image that an operator has withdrawn in this zone appears as deactivated. Writes use its real status, so it can
        still be deactivated.
        """
        image = withdrawals.applied(self._store.committed(), image)
        uuid = image["uuid"]
        job = self.jobs.latest_committed(uuid)
        if job is None and image["status"] != "queued":
            return image
        transfer = self._transfer(self._store.committed(), uuid, job) if self._arrivals.may_have(uuid) else None
        return self._present(image, transfer, job, self.staged.committed_size(uuid))

    @staticmethod
    def _present(image: Image, transfer: Transfer | None, job: Job | None, staged_bytes: int | None) -> Image:
        queued = image["status"] == "queued"
        if queued and transfer is not None and transfer.status == SAVING:
            return image | {"status": SAVING}
        if job is not None:
            # Clients wait until the first attribute is empty, so both stay after the end of the import.
            remaining = "" if job.done else ",".join(job.stores)
            image = image | {
                "os_glance_importing_to_stores": remaining,
                "os_glance_failed_import": ",".join(job.failed),
            }
            if not job.done:
                return image | {"status": "importing"} if queued else image
        if queued and (transfer is not None or staged_bytes is not None):
            return image | {"status": UPLOADING, "size": staged_bytes}
        return image
