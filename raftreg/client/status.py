"""The types of a peer's status and of its list of voters. The API reference describes the fields."""

from typing import Literal, NotRequired, TypedDict


class MemberStatus(TypedDict):
    """The status of one voter or learner. Only the leader knows `connected` and `behind`, the number of log entries
    that it lacks.
    """

    votes: bool
    raft: str
    api: str
    connected: bool | None
    behind: int | None


class LinkStatus(TypedDict):
    connected: bool
    match: int | None


class MembershipStatus(TypedDict):
    generation: int
    founders: list[str]
    names: list[str]
    learners: list[str]
    incarnations: dict[str, int]
    previous: list[str]
    settled: bool


class ClockOffset(TypedDict):
    ahead_s: float
    error_s: float


class ClockStatus(TypedDict):
    ahead_s: float | None
    error_s: float | None
    voters: dict[str, ClockOffset]


class DigestStatus(TypedDict):
    mismatches: int
    compared_index: int | None
    compared_age_s: float | None


ScrubStatus = TypedDict(
    "ScrubStatus",
    {
        "running": bool,
        "fast": bool,
        "pass": int,
        "rows": int,
        "rows_total": int,
        "finished": int,
        "finished_age_s": float | None,
        "findings": list[str],
    },
)


class IntegrityStatus(TypedDict):
    digest: DigestStatus
    scrub: ScrubStatus | None
    damage: str | None


class DatabaseStatus(TypedDict):
    used_bytes: int
    file_bytes: int
    map_bytes: int
    log_entries: int
    log_bytes: int
    soft_limit_bytes: NotRequired[int]
    full_first: NotRequired[str | None]
    full_in_s: NotRequired[int | None]


class SupportedLevel(TypedDict):
    kind: Literal["voter", "learner", "observer", "gateway"]
    name: str
    level: int | None


class LevelStatus(TypedDict):
    in_force: int
    raising: bool
    highest: int
    members: list[SupportedLevel]


class IdStatus(TypedDict):
    next: int
    remaining: dict[Literal["int32", "int53"], int]
    per_day: float | None
    days: dict[Literal["int32", "int53"], float | None]


class KeyStatus(TypedDict):
    count: int
    max: int
    caller: str | None
    caller_count: int
    used_ratio: float


class LastBackup(TypedDict):
    file: str
    created_us: int
    bytes: int
    seconds: float | None


class BackupStatus(TypedDict):
    directory: str
    every_s: float
    keep: int
    keep_daily: int
    running: bool
    last: LastBackup | None
    failures: int
    trouble: str | None


class ArchiveStatus(TypedDict):
    images: int
    files: int
    bytes: int
    missing: int
    damaged: int
    scrubbing: bool


class PeerStatus(TypedDict):
    """One peer's report on the cluster and on itself. Peers of earlier releases lack the optional fields."""

    cluster_id: str
    epoch: int
    revision: int
    staleness_s: float | None
    feed_consumers: int
    requests_running: int
    name: str
    role: Literal["leader", "follower", "candidate", "recovering", "observer"]
    term: int
    leader: str | None
    commit: int
    applied: int
    last_index: int
    log_first: int
    recovering: bool
    peers: dict[str, LinkStatus]
    observers: dict[str, LinkStatus]
    voters: MembershipStatus
    errors: list[str]
    clock: ClockStatus
    integrity: IntegrityStatus
    proposals_pending: int
    db: DatabaseStatus
    level: LevelStatus
    ids: IdStatus
    idempotency_keys: NotRequired[KeyStatus]
    backup: BackupStatus | None
    backup_age_s: NotRequired[float | None]
    archive: NotRequired[ArchiveStatus]
