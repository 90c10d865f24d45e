"""Decides whether this zone must keep image data that were deleted, or that seem unused.

Data are deleted only on positive evidence. The registry, the zone's database and the data store can each be rolled
back, so whatever is unknown is a reason to retain. `zonegw.blobs.evidence` collects the facts.
"""

from collections.abc import Collection, Mapping
from enum import Enum
from typing import NamedTuple

from zonegw.records import GarbageRow, Standing


class Reason(Enum):
    """A reason to retain data, with a `label` for operators and the condition `until` which it holds."""

    IN_USE = "in use", "the image that has the data is deleted"
    UNDECIDED = "possibly a last copy", "the registry has been asked about its server"
    LAST_COPY = "last copy", "a newer backup is here with all disks, or its server is given up or forgotten"
    SUCCESSOR_MISSING = "last readable copy", "the data of a newer backup are found in this zone"
    UNREGISTERED = "lost by the registry", "its home zone sends the image again, or is retired"
    PREDECESSOR = "predecessor", "the data of the next build with its name have arrived"
    RETENTION_PERIOD = "retention period", "it has passed"
    UNCONFIRMED = "delete not confirmed", "the registry can be reached"
    SHARED = "shared object", "no other image or zone may use it"

    def __init__(self, label: str, until: str) -> None:
        self.label = label
        self.until = until


class Evidence(NamedTuple):
    """The facts that decide whether some image data may be deleted.

    - `standing`: the status of their image, such as live, deleted or last copy.
    - `left_s`: the rest of their retention period.
    - `is_confirmed`: the registry can be asked whether an image uses them, or it can't know of them.
    - `is_shared`: another image or zone may use their object.
    - `is_predecessor`: their image is, or may soon be, served in place of a newer build.
    """

    standing: Standing
    left_s: float = 0
    is_confirmed: bool = True
    is_shared: bool = False
    is_predecessor: bool = False


_RETAINING: Mapping[Standing, Reason] = {
    "live": Reason.IN_USE,
    "last": Reason.LAST_COPY,
    "unrecorded": Reason.LAST_COPY,
    "successor_missing": Reason.SUCCESSOR_MISSING,
    "unknown": Reason.UNREGISTERED,
}
GROUNDS: Mapping[Standing, str] = {
    "deleted": "the image was deleted",
    "superseded": "the image was deleted, and this zone has another backup of its server",
    "given_up": "all backups of its server were deleted, or the server was forgotten",
    "unneeded": "the image was deleted, and no rule sends its server's backups here any more",
    "spare": "it was prefetched and has given up its space; a permanent copy exists",
}
"""The only retention statuses that permit a deletion, each with the reason that is logged for it."""

OF_OPERATOR = frozenset(Reason) - {Reason.IN_USE, Reason.SHARED}
"""The reasons for retaining data that an operator on the zone's machine can waive."""


def is_revocable(row: GarbageRow) -> bool:
    """Return whether the data are garbage only because they were not a last copy.

    A rollback can make them the last copy again, so each later stage of their removal asks the registry once more.
    """
    return row.get("ground") in (GROUNDS["superseded"], GROUNDS["given_up"], GROUNDS["unneeded"])


def reasons(evidence: Evidence, waived: Collection[Reason] = ()) -> list[Reason]:
    """Return the reasons to retain the data, except the `waived` ones. Delete the data only if the list is empty."""
    found = []
    if evidence.standing not in GROUNDS:
        found.append(_RETAINING.get(evidence.standing, Reason.UNDECIDED))
    if evidence.is_predecessor:
        found.append(Reason.PREDECESSOR)
    if evidence.left_s > 0:
        found.append(Reason.RETENTION_PERIOD)
    if not evidence.is_confirmed:
        found.append(Reason.UNCONFIRMED)
    if evidence.is_shared:
        found.append(Reason.SHARED)
    return [reason for reason in found if reason not in waived]
