"""The records of a peer's status. Its metrics, its schema and the types of the Python client all come from them."""

import math
from typing import Annotated, Literal, NotRequired, TypedDict

from raftreg.model.api_schema import Schema
from raftreg.service.figures import Figure
from raftreg.service.limit_use import LimitsStatus
from raftreg.service.workers import WorkersStatus

Role = Literal["leader", "follower", "candidate", "recovering", "observer"]


class LinkStatus(TypedDict):
    """This peer's Raft connection to another peer."""

    connected: Annotated[
        bool, Figure("Whether the Raft connection to the other peer is open now.", metric="peer_connected")
    ]
    match: Annotated[
        int | None,
        Figure(
            "The index up to which the other peer's log is known to match the leader's; null unless this peer leads."
        ),
    ]


class MembershipStatus(TypedDict):
    """The cluster's membership, as this peer knows it."""

    generation: Annotated[
        int,
        Figure(
            "A number that increases when the voters are changed offline, as by `raftreg peer rewrite`. Peers of "
            "different generations don't connect."
        ),
    ]
    founders: Annotated[list[str], Figure("The names of the voters with which this generation began.")]
    names: Annotated[list[str], Figure("The names of the current voters.")]
    learners: Annotated[list[str], Figure("The names of the peers that were added, but don't vote yet.")]
    incarnations: Annotated[
        dict[str, int],
        Figure("For each voter and learner, a number that distinguishes it from removed peers with the same name."),
    ]
    previous: Annotated[
        list[str],
        Figure("The names of the voters before the offline change that began this generation; empty in a new cluster."),
    ]
    settled: Annotated[
        bool,
        Figure(
            "Whether a majority of the `previous` voters is known to have adopted this generation, or there are "
            "none. Until then this peer doesn't vote."
        ),
    ]


class DatabaseStatus(TypedDict):
    """The size and limits of this peer's database, an LMDB environment."""

    used_bytes: Annotated[
        int,
        Figure(
            "The bytes that the log and the state use. The soft limit applies to this value.", metric="db_used_bytes"
        ),
    ]
    file_bytes: Annotated[
        int, Figure("The size of the database file, in bytes, including free pages.", metric="db_file_bytes")
    ]
    map_bytes: Annotated[int, Figure("The hard limit of the database's size, in bytes: `limits.map_size_bytes`.")]
    soft_limit_bytes: Annotated[
        int,
        Figure(
            "The `used_bytes` above which this peer counts as full: `limits.db_soft_limit_bytes`. Writes that add "
            "data need a majority of voters that are not full.",
            metric="db_soft_limit_bytes",
        ),
    ]
    full_first: Annotated[str | None, Figure("The disk or limit that will be full first; null without a forecast.")]
    full_in_s: Annotated[
        int | None,
        Figure(
            "Seconds until `full_first` is full, at the growth rate of the last day; unknown without a forecast.",
            metric="full_in_seconds",
        ),
    ]
    log_entries: Annotated[
        int, Figure("The number of entries that this peer's Raft log holds now.", metric="log_entries")
    ]
    log_bytes: Annotated[
        int, Figure("The total size of the entries in this peer's Raft log, in bytes.", metric="log_bytes")
    ]


class ClockOffset(TypedDict):
    """The measured offset of another voter's clock."""

    ahead_s: Annotated[
        float,
        Figure(
            "Seconds by which the voter's clock is ahead of this peer's; negative if it is behind.",
            metric="peer_clock_ahead_seconds",
        ),
    ]
    error_s: Annotated[float, Figure("The measurement error of `ahead_s`, in seconds.")]


class ClockStatus(TypedDict):
    """How this peer's clock compares with the other voters' clocks."""

    ahead_s: Annotated[
        float | None,
        Figure(
            "Seconds by which this peer's clock is ahead of the majority's, negative if it is behind; unknown if too"
            " few clocks are known, or they disagree.",
            metric="clock_ahead_seconds",
        ),
    ]
    error_s: Annotated[float | None, Figure("The measurement error of `ahead_s`, in seconds; null if that is null.")]
    voters: Annotated[
        dict[str, ClockOffset], Figure("The measured clock offsets of the other voters, by name.", label="peer")
    ]


class DigestStatus(TypedDict):
    """The results of comparing the digest of this peer's state with those of the voters."""

    mismatches: Annotated[
        int,
        Figure(
            "How many comparisons have shown differing digests since the process started.",
            metric="digest_mismatches_total",
        ),
    ]
    compared_index: Annotated[
        int | None,
        Figure(
            "The log index at which this peer's digest last matched the majority's; 0 before the first match.",
            metric="digest_compared_index",
        ),
    ]
    compared_age_s: Annotated[
        float | None,
        Figure(
            "Seconds since this peer's digest last matched the majority's; unknown before the first match.",
            metric="digest_compared_age_seconds",
        ),
    ]


_PassNumber = TypedDict(
    "_PassNumber",
    {
        "pass": Annotated[
            int, Figure("The number of the latest pass that has begun, counted since the process started.")
        ]
    },
)


class ScrubStatus(_PassNumber):
    """The progress of the scrub, which checks all rows of the peer's state for corruption."""

    running: Annotated[bool, Figure("Whether a pass over the rows is in progress.")]
    fast: Annotated[bool, Figure("Whether the pass runs at full speed, at an operator's request.")]
    rows: Annotated[int, Figure("How many rows the running pass has checked; 0 between passes.")]
    rows_total: Annotated[int, Figure("The number of rows in the peer's state.")]
    finished: Annotated[
        int,
        Figure(
            "The number of the last completed pass; 0 if none has completed since the process started.",
            metric="scrub_passes_total",
        ),
    ]
    finished_age_s: Annotated[
        float | None,
        Figure(
            "Seconds since the last pass ended; unknown before the first has ended.", metric="scrub_pass_age_seconds"
        ),
    ]
    findings: Annotated[
        list[str],
        Figure(
            "One message for each corruption that the running pass has found or, if it has found none, that the "
            "previous pass found."
        ),
    ]


class IntegrityStatus(TypedDict):
    """The results of this peer's checks for corruption."""

    digest: DigestStatus
    scrub: Annotated[ScrubStatus | None, Schema("Scrub")]
    damage: Annotated[str | None, Schema("Damage")]


class SupportedLevel(TypedDict):
    kind: Literal["voter", "learner", "observer", "gateway"]
    name: str
    level: int | None


class LevelStatus(TypedDict):
    in_force: int
    raising: bool
    highest: int
    members: list[SupportedLevel]
    held: NotRequired[bool]
    """Whether an operator keeps the level from rising by itself."""
    awaited: NotRequired[list[str]]
    """The first peers and zones that were not seen to support the highest level, such as "zone fra"."""
    rises_in_s: NotRequired[float | None]
    """The seconds until the level rises by itself, which ends the downgrade. Null if nothing counts down."""


IdLimit = Literal["int32", "int53"]


def _for_each_limit(json_type: str | list[str]) -> Schema:
    """Return the JSON schema of a status field with one value for each limit of image numbers (32 and 53 bits)."""
    limits = {
        "int32": {"type": json_type, "description": "Up to 2^31-1, the limit of clients with signed 32-bit integers."},
        "int53": {"type": json_type, "description": "Up to 2^53-1, the highest number that the registry issues."},
    }
    return Schema(required=list(limits), properties=limits)


class IdStatus(TypedDict):
    """How long the image numbers last, at the rate that this process has seen in the last day."""

    next: Annotated[int, Figure("The next image number that the registry will issue.", metric="ids_next")]
    remaining: Annotated[
        dict[IdLimit, int],
        _for_each_limit("integer"),
        Figure(
            "How many image numbers are left up to 2^31-1, the last for clients with 32-bit integers (int32), and "
            "up to 2^53-1 (int53).",
            metric="ids_remaining",
            label="limit",
        ),
    ]
    per_day: Annotated[
        float | None,
        Figure("How many numbers are issued per day; null until the process has run long enough to measure that."),
    ]
    days: Annotated[
        dict[IdLimit, float | None],
        _for_each_limit(["number", "null"]),
        Figure("How many days the remaining numbers last at the rate `per_day`; null if that is unknown or 0."),
    ]


class KeyStatus(TypedDict):
    """The stored idempotency keys. Each is kept for 25 hours."""

    count: Annotated[int, Figure("The number of keys of all callers.", metric="idempotency_keys")]
    max: Annotated[int, Figure("The number of keys that the callers share.")]
    caller: Annotated[str | None, Figure("The certificate that holds the most keys; null without keys.")]
    caller_count: Annotated[int, Figure("The number of keys that `caller` holds.")]
    used_ratio: Annotated[
        float, Figure("The used part of that caller's share, from 0 to 1. Without a `caller`, the used part of `max`.")
    ]


class LastBackup(TypedDict):
    """A successful scheduled backup."""

    file: Annotated[str, Figure("The file that holds the backup.")]
    created_us: Annotated[
        int, Schema("TimeUs"), Figure("The time until which the backup has every write, in microseconds since 1970.")
    ]
    bytes: Annotated[
        int, Schema(minimum=0), Figure("The size of the backup file, in bytes.", metric="backup_last_size_bytes")
    ]
    seconds: Annotated[
        float | None,
        Figure(
            "How many seconds the backup took; unknown if it was only found on disk, as after a restart.",
            metric="backup_last_duration_seconds",
        ),
    ]


class BackupStatus(TypedDict):
    """The schedule and the results of a peer's backups."""

    directory: Annotated[str, Figure("The absolute path of the directory that takes the backup files.")]
    every_s: Annotated[float, Figure("Seconds between two scheduled backups.")]
    keep: Annotated[int, Schema(minimum=0), Figure("How many of the newest backups are kept.")]
    keep_daily: Annotated[
        int,
        Schema(minimum=0),
        Figure("For how many days (UTC) the day's newest backup is also kept. Days without a backup don't count."),
    ]
    running: Annotated[bool, Figure("Whether the backup process is running now.")]
    last: Annotated[LastBackup | None, Figure("The newest successful scheduled backup; null if none is known.")]
    failures: Annotated[
        int, Schema(minimum=0), Figure("How many scheduled backups have failed since the process started.")
    ]
    trouble: Annotated[
        str | None,
        Figure(
            "Why the last scheduled backup failed; null if none has failed since the last success or the start of "
            "the process."
        ),
    ]


class ArchiveStatus(TypedDict):
    """The files with tombstones and histories of deleted images."""

    images: Annotated[
        int, Figure("The number of deleted images that have ever been moved to the archive.", metric="archive_images")
    ]
    files: Annotated[
        int, Figure("The number of files in the archive, including those that this peer lacks.", metric="archive_files")
    ]
    bytes: Annotated[int, Figure("The total size of the archive's files, in bytes.", metric="archive_bytes")]
    missing: Annotated[
        int,
        Figure(
            "The number of archive files that this peer lacks or has found corrupt.", metric="archive_missing_files"
        ),
    ]
    damaged: Annotated[
        int,
        Figure(
            "The number of corrupt archive files that this peer has found since its process started.",
            metric="archive_damaged_files_total",
        ),
    ]
    scrubbing: Annotated[bool, Figure("Whether a scrub that an operator requested is still reading the archive.")]


class OwnStatus(TypedDict):
    """What a peer knows about consensus, its clock and its database."""

    staleness_s: Annotated[
        float | None,
        Schema("Staleness"),
        Figure(
            "Seconds since a quorum last confirmed that the peer's state was current; unknown if that has not "
            "happened yet.",
            metric="staleness_seconds",
        ),
    ]
    name: Annotated[str, Schema("PeerName")]
    role: Annotated[Role, Schema("Role")]
    term: Annotated[
        int, Schema("Term"), Figure("The peer's current Raft term, which increases with each election.", metric="term")
    ]
    leader: Annotated[str | None, Schema("Leader")]
    commit: Annotated[int, Figure("The highest log index that this peer knows to be committed.", metric="commit_index")]
    applied: Annotated[
        int,
        Schema("AppliedIndex"),
        Figure("The index of the last Raft log entry that the peer has applied to its state.", metric="applied_index"),
    ]
    last_index: Annotated[int, Figure("The index of the newest entry in this peer's log, which may be uncommitted.")]
    log_first: Annotated[int, Figure("The index of the oldest entry that log compaction has left in this peer's log.")]
    recovering: Annotated[
        bool,
        Figure(
            "Whether this voter may have lost votes or log entries, as with a new disk. It doesn't vote until it has"
            " recovered.",
            metric="recovering",
        ),
    ]
    peers: Annotated[
        dict[str, LinkStatus], Figure("This peer's connections to the other voters, by name.", label="peer")
    ]
    observers: Annotated[dict[str, LinkStatus], Figure("The observers that are connected to this peer, by name.")]
    voters: Annotated[MembershipStatus, Figure("The cluster's membership, as this peer knows it.")]
    errors: Annotated[list[str], Schema("PeerErrors")]
    integrity: Annotated[IntegrityStatus, Figure("The results of this peer's checks for corruption.")]
    clock: Annotated[ClockStatus, Figure("How this peer's clock compares with the other voters' clocks.")]
    proposals_pending: Annotated[
        int,
        Figure(
            "The number of commands that this peer has accepted, and that have no outcome yet.",
            metric="proposals_pending",
        ),
    ]
    db: Annotated[DatabaseStatus, Figure("The size and limits of this peer's database, an LMDB environment.")]


class ProcessStatus(OwnStatus, WorkersStatus, LimitsStatus):
    """The part of a peer's status that each scrape reads."""

    archive: ArchiveStatus
    idempotency_keys: Annotated[KeyStatus, Figure("The stored idempotency keys. Each is kept for 25 hours.")]
    ids: Annotated[
        IdStatus, Figure("How long the image numbers last, at the rate that this process has seen in the last day.")
    ]
    backup_age_s: Annotated[
        float | None,
        Figure(
            "The age in seconds of the state in this peer's newest backup, scheduled or made by `raftreg backup "
            "create`. Without one it is null, and +Inf in the metric.",
            metric="backup_age_seconds",
            unknown=math.inf,
        ),
    ]
    backup: Annotated[BackupStatus | None, Figure("Scheduled backups of this peer; null without a schedule.")]


class PeerStatus(ProcessStatus):
    """What one peer knows about itself and the cluster."""

    cluster_id: Annotated[
        str, Figure("The ID that all peers of this cluster share, and that distinguishes it from other clusters.")
    ]
    epoch: Annotated[
        int,
        Schema(minimum=1),
        Figure("The cluster's epoch, a number that increases with each restore or recovery of the registry."),
    ]
    revision: Annotated[int, Schema("PeerRevision")]
    feed_consumers: Annotated[int, Figure("The number of changefeed streams that this peer is serving.")]
    requests_running: Annotated[int, Figure("The number of API requests that this peer is handling now.")]
    level: Annotated[LevelStatus, Schema("Levels")]
