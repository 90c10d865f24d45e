"""Reads and writes the progress of a rollback, which is part of its hold.

A server's tags and a volume's metadata can't hold it: tenants can edit both, even while the server is locked.
"""

from collections.abc import Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from raftreg.model.holds import progress_in
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.model.backups import Backup
from zonegw.servers.model.rollbacks import ROLLBACK_PREFIX, Progress, Result, is_unfinished
from zonegw.servers.restore.holds import Hold
from zonegw.servers.rollback import old_marks


class Journal:
    """The hold and the progress of one server's rollback. Methods and the constructor raise ServerError.

    `is_resumed` is whether an earlier run has left a rollback unfinished. Otherwise `progress` is that of a rollback
    that has done nothing, and is not stored yet.
    """

    def __init__(self, cloud: Cloud, server: Server) -> None:
        holder = ROLLBACK_PREFIX + server.id
        held = [backup for backup in cloud.gateway.list_held() if holder in backup.holds]
        recorded = [backup for backup in held if progress_in(backup.properties, holder)]
        self._cloud = cloud
        self._server = server
        self._image_ids = {backup.id for backup in recorded}
        """The backups that have the record. A delete in another zone can remove one despite its hold."""
        self.hold = Hold(cloud.gateway, holder, held)
        self.has_hold = bool(held)
        self.is_resumed = is_unfinished(server.id, server.tags, (backup.properties for backup in held))
        if recorded:
            self.progress = _newest_record(recorded, holder)
        elif self.is_resumed:
            self.progress = old_marks.derive_progress(cloud, server, held)
        else:
            self.progress = Progress("ACTIVE" if server.status == "ACTIVE" else "SHUTOFF", "")

    def record(self, progress: Progress) -> None:
        """Store the progress with the root disks of its states, in one transaction."""
        if progress == self.progress and self._image_ids:
            return
        progress = replace(progress, serial=self.progress.serial + 1)
        image_ids = self._image_ids | set(filter(None, (progress.target, progress.undo, progress.saved)))
        try:
            missing = self.hold.annotate(image_ids, progress=msgspec.json.encode(progress).decode())
        except Refused as error:
            if error.status != 400:
                raise
            raise ServerError(f"the gateway can't record the rollback: upgrade it to this release ({error})") from error
        if image_ids <= set(missing):
            raise ServerError("its chosen recovery point and any saved state were deleted meanwhile")
        self._image_ids = image_ids
        self.progress = progress

    def record_result(self, target_id: str) -> None:
        """Record in the saved states, permanently, that the recovery point `target_id` has replaced them."""
        progress = self.progress
        if replaced := {progress.undo, progress.saved} - {target_id}:
            result = Result(target_id, sorted(progress.added.values()))
            self.hold.annotate(replaced, result=msgspec.json.encode(result).decode())

    def end(self) -> None:
        """Remove the progress, which ends the rollback. The hold stays."""
        with suppress(Refused):  # they mean nothing once the hold is released
            old_marks.remove_marks(self._cloud, self._server)
        if self._image_ids:
            self.hold.annotate(self._image_ids, progress="")
        self._image_ids = set()


def _newest_record(backups: Sequence[Backup], holder: str) -> Progress:
    try:
        records = [msgspec.json.decode(progress_in(backup.properties, holder), type=Progress) for backup in backups]
    except msgspec.DecodeError as error:
        raise ServerError(
            f"the progress of its unfinished rollback can't be read ({error}): use the release that began it, on the "
            "command's machine and on all gateways"
        ) from None
    return max(records, key=lambda record: record.serial)
