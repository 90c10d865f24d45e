"""Activity: image data that are on their way into this zone. They come by uploads, staged data and import jobs.

Uploads, staging and imports write it. Images and quotas read it: a client sees the progress in the image's status,
which the registry does not know.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftreg.listeners.shares import has_share
from zonegw.config.limits import Limits
from zonegw.database.garbage import Garbage
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import Txn
from zonegw.images.import_jobs import ImportJobs, Job
from zonegw.images.staged_data import StagedData
from zonegw.records import Image

# Status of a queued image while its data are uploaded or staged.
SAVING: Final = "saving"
UPLOADING: Final = "uploading"


@dataclass(frozen=True, slots=True)
class Transfer:
    """Data that a client is sending, for an image that belongs to `project`."""

    project: str | None
    status: str


class Activity:
    """`staged` and `jobs` are durable; transfers end with the process."""

    def __init__(self, quarantine: Quarantine, garbage: Garbage, limits: Limits) -> None:
        self.staged = StagedData(quarantine, garbage, limits)
        self.jobs = ImportJobs(quarantine, limits)
        self._transfers: dict[str, Transfer] = {}
        self._activating: set[str] = set()  # images whose upload has ended, and is not committed yet
        self._followed: dict[bytes, str] = {}  # the images of another gateway's transfers, by data key

    def follow(self, txn: Txn, table: str, key: bytes) -> None:
        """Another gateway of the group has changed a row of `staged`, `imports` or `uploads`."""
        if table != "uploads":
            return (self.staged if table == "staged" else self.jobs).follow(txn, key)
        row = txn.row(table, key)
        if row is not None and "from" not in row and not self.jobs.is_busy(row["uuid"]):
            self._followed[key] = row["uuid"]
            self._transfers[row["uuid"]] = Transfer(None, UPLOADING if row.get("is_staged") else SAVING)
        elif (uuid := self._followed.pop(key, None)) is not None and uuid not in self._followed.values():
            del self._transfers[uuid]
        return None

    @contextmanager
    def receiving(self, uuid: str, project: str | None, status: str) -> Iterator[None]:
        """A client sends data for the image during the block; a queued image has `status` for so long."""
        self._transfers[uuid] = Transfer(project, status)
        try:
            yield
        except BaseException:
            self._activating.discard(uuid)
            raise
        finally:
            del self._transfers[uuid]

    def activated(self, txn: Txn, uuid: str) -> None:
        """At the end of `receiving`: `txn` makes the image active. Clients see `saving` until it is committed."""
        self._activating.add(uuid)
        txn.after_commit(partial(self._activating.discard, uuid))

    def receiving_share(self, project: str | None, status: str, total: int) -> bool:
        """Whether a project has a share left of `total` places for transfers whose images have this status."""
        found = [transfer.project for transfer in self._transfers.values() if transfer.status == status]
        return has_share(found.count(project), len(found), total)

    def staging(self) -> set[str]:
        """Images with staged data, complete or on their way."""
        arriving = (uuid for uuid, transfer in self._transfers.items() if transfer.status == UPLOADING)
        return {*arriving, *self.staged.sizes()}

    def transfer(self, uuid: str) -> Transfer | None:
        return self._transfers.get(uuid)

    def incomplete(self) -> set[str]:
        """Images whose data are being transferred or imported, or are staged."""
        return {*self._transfers, *self.staged.sizes(), *(job.uuid for job in self.jobs.unfinished())}

    def incomplete_committed(self) -> set[str]:
        """The same for clients."""
        importing = (job.uuid for job in self.jobs.committed() if not job.done)
        return {*self._transfers, *self._activating, *self.staged.committed_sizes(), *importing}

    def image_deleted(self, txn: Txn, uuid: str) -> None:
        """Discard the image's staged data and cancel its import."""
        self.staged.discard(txn, uuid)
        self.jobs.cancel(uuid)

    def present(self, image: Image) -> Image:
        """An image of a use case's view, with the status and the attributes that describe its upload or import."""
        uuid = image["uuid"]
        return self._present(image, self.jobs.latest(uuid), self.staged.size(uuid))

    def present_committed(self, image: Image) -> Image:
        """The same for an image that was just read from the committed view: nothing is ahead of its rows."""
        uuid = image["uuid"]
        if uuid in self._activating and image["status"] == "queued":
            return image | {"status": SAVING}
        return self._present(image, self.jobs.latest_committed(uuid), self.staged.committed_size(uuid))

    def _present(self, image: Image, job: Job | None, staged_bytes: int | None) -> Image:
        transfer, queued = self._transfers.get(image["uuid"]), image["status"] == "queued"
        if queued and transfer is not None and transfer.status == SAVING:
            return image | {"status": SAVING}
        if job is not None:
            # Clients wait until the first attribute is empty, so both stay after the end of the import.
            remaining = "" if job.done else ",".join(job.stores)
            image = image | {
                "os_glance_importing_to_stores": remaining, "os_glance_failed_import": ",".join(job.failed),
            }  # fmt: skip
            if not job.done:
                return image | {"status": "importing"} if queued else image
        if queued and (transfer is not None or staged_bytes is not None):
            return image | {"status": UPLOADING, "size": staged_bytes}
        return image
