"""The types of a peer's status and of its list of voters. The API reference describes the fields."""

from typing import TypedDict

from raftreg.model.status import (
    ArchiveStatus,
    BackupStatus,
    ClockOffset,
    ClockStatus,
    DatabaseStatus,
    DigestStatus,
    IdStatus,
    IntegrityStatus,
    KeyStatus,
    LastBackup,
    LevelStatus,
    LinkStatus,
    MembershipStatus,
    PeerStatus,
    ScrubStatus,
    SupportedLevel,
)
from raftreg.service.workers import WorkerStatus

__all__ = [
    "ArchiveStatus",
    "BackupStatus",
    "ClockOffset",
    "ClockStatus",
    "DatabaseStatus",
    "DigestStatus",
    "IdStatus",
    "IntegrityStatus",
    "KeyStatus",
    "LastBackup",
    "LevelStatus",
    "LinkStatus",
    "MemberStatus",
    "MembershipStatus",
    "PeerStatus",
    "ScrubStatus",
    "SupportedLevel",
    "WorkerStatus",
]


class MemberStatus(TypedDict):
    """The status of one voter or learner. Only the leader knows `connected` and `behind`, the number of log entries
    that it lacks.
    """

    votes: bool
    raft: str
    api: str
    connected: bool | None
    behind: int | None
