"""What rollbacks record in the reserved properties of backups, which tenants can neither set nor remove.

The *progress* of an unfinished rollback is part of its hold, and ends with it. The *result* of a finished rollback
stays in its saved state.
"""

from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec

from raftreg.model import holds
from zonegw.servers.model.description import ROLLBACK

ROLLBACK_PREFIX = "rollback-"
"""The prefix of a rollback's holder. The server's ID follows it."""


class Progress(msgspec.Struct, frozen=True, omit_defaults=True):
    """What an unfinished rollback has done. `target`, `undo` and `saved` are the IDs of the backups of root disks."""

    status: Literal["ACTIVE", "SHUTOFF"]
    """The server's status to return to."""
    target: str
    undo: str = ""
    """The state from before the rollback."""
    saved: str = ""
    """The last saved state. It differs from `undo` if the guest has run since, and was saved again."""
    boot: str = ""
    """The guest's last boot before the state `saved`. A later boot means that the server must be saved again."""
    clones: str = ""
    """A digest of a backup's clones in Ceph, from just before the last rebuild from that backup."""
    begun: dict[str, str] = {}
    """By volume ID, the backup that may have overwritten it. This is recorded first, so other volumes are intact."""
    done: list[str] = []
    """The volumes that have got their backup in `begun`, and its settings, since the last save."""
    added: dict[str, str] = {}
    """The IDs of the volumes that the rollback has created, by the IDs of the volumes that they replace."""
    serial: int = 0
    """The number of this record. If several backups have different records, the highest counts."""

    def is_undone_by(self, target: str) -> bool:
        """Return whether going to the point `target` only undoes this rollback, so that untouched disks can stay."""
        return target == self.undo == self.saved

    def has_filled(self, volume_id: str, backup_id: str) -> bool:
        return volume_id in self.done and self.begun[volume_id] == backup_id


class Result(msgspec.Struct, frozen=True):
    """What has replaced a saved state: the recovery point `target`, for which the volumes `added` were created."""

    target: str
    added: list[str] = []


def result_in(properties: Mapping[str, str]) -> Result | None:
    """Return the result in the properties of a saved state's root disk, or None if no rollback has replaced it."""
    try:
        return msgspec.json.decode(properties.get(holds.ROLLBACK_RESULT, ""), type=Result)
    except msgspec.DecodeError:
        return None


def is_unfinished(server_id: str, tags: Iterable[str], backups: Iterable[Mapping[str, str]]) -> bool:
    """Return whether the properties of these backups show an unfinished rollback of the server.

    Release 0.6.0 recorded its progress in the server's `tags`. Tenants can set those, so they count only with a hold.
    """
    holder = ROLLBACK_PREFIX + server_id
    held = [properties for properties in backups if holder in holds.holds_in(properties)]
    if any(holds.progress_in(properties, holder) for properties in held):
        return True
    return bool(held) and any(tag.startswith(f"{ROLLBACK}-status:") for tag in tags)
