"""Holds the backups that a restore, drill or rollback needs, so that neither rotation nor a tenant deletes them.

A holder's name depends only on the operation, so a repeated run releases what a killed run has held.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from raftreg.model.server_disks import DISKS_MAX
from zonegw.servers.adapters.gateway import Gateway
from zonegw.servers.errors import Refused
from zonegw.servers.log import log
from zonegw.servers.model.backups import Backup


class Hold:
    """The hold of one operation. `listed` are backups that an earlier run may have held. Methods raise Refused."""

    def __init__(self, gateway: Gateway, holder: str, listed: Iterable[Backup] = ()) -> None:
        self._gateway = gateway
        self._image_ids = {backup.id for backup in listed if holder in backup.holds}
        self.holder = holder

    def place(self, image_ids: Iterable[str], *, is_quota_exempt: bool = False) -> None:
        """Hold those of the backups that exist."""
        for batch in _batches(sorted(set(image_ids))):
            self._image_ids.update(batch)
            self._gateway.place_hold(self.holder, batch, is_quota_exempt=is_quota_exempt)

    def annotate(self, image_ids: Iterable[str], **records: str) -> list[str]:
        """Hold up to DISKS_MAX backups, and give them a `progress` or `result`. Return the IDs of the missing ones."""
        batch = sorted(image_ids)
        self._image_ids.update(batch)
        return self._gateway.place_hold(self.holder, batch, is_quota_exempt=False, **records)

    def release(self) -> list[str]:
        """Release all held backups. This never raises: it returns a warning if the hold stays."""
        try:
            for batch in _batches(sorted(self._image_ids)):
                self._gateway.release_hold(self.holder, batch)
        except Refused as error:
            return [f"the backups stay held ({error}): run `zonegw server holds --release {self.holder}`"]
        self._image_ids.clear()
        return []


def _batches(image_ids: Sequence[str]) -> Iterator[Sequence[str]]:
    return (image_ids[start : start + DISKS_MAX] for start in range(0, len(image_ids), DISKS_MAX))


@contextmanager
def holding(hold: Hold, backups: Iterable[Backup], warnings: list[str]) -> Iterator[None]:
    """Hold the backups during the block. A failure only adds to `warnings`, since it must not prevent a restore.

    If the block raises, as after Ctrl-C, the hold stays: Nova and Cinder continue their downloads.
    """
    try:
        hold.place(backup.id for backup in backups if not backup.kept)
    except Refused as error:
        warnings.append(f"the backups were not held against deletion: {error}")
        log.warning("%s", warnings[-1])
    yield
    warnings += hold.release()
