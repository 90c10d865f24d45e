"""The configuration of a registry peer: `raftreg.toml`, read once into frozen objects.

Each setting is a field of a dataclass, and is documented by its docstring. `raftreg.service.settings` explains how
these declarations are read.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta

from raftreg.service.capacity.defaults import DiskKeys
from raftreg.service.listener_limits import ListenerLimits
from raftreg.service.logs import LogRules
from raftreg.service.settings import (
    NO_KEY,
    Amount,
    Count,
    File,
    Key,
    OptionalFile,
    Parsed,
    Text,
    absolute_base,
    in_toml,
    literal,
    parsed_text,
    read,
    read_toml,
    require,
    to_table,
)
from raftreg.service.settings import ConfigError as ConfigError
from raftreg.service.settings import is_loopback as is_loopback
from raftreg.service.settings import split_address as split_address
from raftreg.service.settings_text import commented

FILE_NAME = "raftreg.toml"
KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30
# Not configurable: the most log that one append_entries carries. pysyncobj would split larger entries, and does it
# wrongly.
APPEND_BATCH_BYTES = 8 * MIB
ENTRY_BYTES_MAX = APPEND_BATCH_BYTES // 4
# With a shorter period a backup would always be running, and keep a read transaction open.
BACKUP_EVERY_MIN_S = 60.0
# The label of each kept file is read before older files are removed.
BACKUPS_KEPT_MAX = 1000
# The replicated state forgets the result of an idempotency key soon after this time (`raftreg.state.limits`).
IDEMPOTENCY_RETENTION_MAX_H = 24.0
# The tolerated difference between the clocks of two voters. NTP keeps them within milliseconds, and no timestamp of the
# registry needs to be exact to the second.
CLOCK_SKEW_MAX_S = 5.0
DISK_KEYS = DiskKeys("db_soft_limit_bytes", "map_size_bytes", ("snapshot_reader_max_s", "bootstrap_max_s"))


@dataclass(frozen=True)
class Timing:
    """The table `[timing]`: Raft's timeouts and intervals.

    The heartbeat interval should be far below the election timeout, and the election timeout far below clients'
    deadlines.
    """

    raft_min_timeout_s: Amount = 0.3
    """Shortest election timeout; each election picks its timeout at random. Below 0.3, a busy machine looks like a dead
    leader."""
    raft_max_timeout_s: Amount = 0.6
    """Longest election timeout; slow disks extend both timeouts. The spread makes it unlikely that two peers become
    candidates at the same moment.
    """
    heartbeat_s: Amount = 0.05
    """Interval of the leader's heartbeats. By default, the shortest election timeout is six intervals."""
    leader_fallback_s: Amount = 0.6
    """A leader that hears from no majority for this time steps down, so that its clients look for another leader."""
    tick_s: Amount = 0.01
    """Interval of the Raft loop's timer while the peer has work. An idle peer waits for the next heartbeat instead."""
    turn_max_s: Amount = 10.0
    """Longest time for one loop iteration, including its fsync. Beyond it the process exits, since a peer with so slow
    a disk must not lead."""
    link_silence_s: Amount = 0.6
    """A link without traffic for this time is closed and dialled again. The default is twice the shortest election
    timeout. A link with a long round trip gets more time, and so does the link of an observer or learner."""
    link_ping_s: Amount = 0.15
    """Interval of pings on an idle link between peers. By default, `link_silence_s` is four intervals."""
    transfer_max_s: Amount = 2.0
    """Timeout of a leadership transfer, also when a leader shuts down; slow disks extend it. A transfer normally takes
    tens of milliseconds.
    """
    digest_period_s: Amount = 10.0
    """How often the leader has all peers compare the digests of their states. Costs a few small messages."""
    scrub_step_s: Amount = 0.25
    """Pause between two steps of the scrub, which checks all rows for corruption. With 200 rows in a step it takes
    about 1 % of a core, and five to six hours for a million images of 16 rows each.
    """
    scrub_pass_s: Amount = 3600.0
    """Pause from the end of one scrub (a check of all rows for corruption) to the start of the next. A small database
    is read in seconds, and needs no constant checking.
    """

    def __post_init__(self) -> None:
        require(
            (
                self.heartbeat_s * 3 < self.raft_min_timeout_s,
                "timing.heartbeat_s must be less than a third of "
                f"timing.raft_min_timeout_s ({self.raft_min_timeout_s}), not {self.heartbeat_s}",
            ),
            (
                self.raft_min_timeout_s < self.raft_max_timeout_s,
                "timing.raft_min_timeout_s must be less than "
                f"timing.raft_max_timeout_s ({self.raft_max_timeout_s}), not {self.raft_min_timeout_s}",
            ),
            (
                self.tick_s <= self.heartbeat_s,
                f"timing.tick_s must be at most timing.heartbeat_s ({self.heartbeat_s}), not {self.tick_s}",
            ),
        )


@dataclass(frozen=True)
class Limits(ListenerLimits):
    """The table `[limits]`: a peer's queue lengths, sizes and timeouts. The name of a size or a time contains its
    unit.
    """

    # Proposals. Two entries of at most 1 MiB under way keep a link with a long round trip busy, and memory bounded.
    propose_queue_max: Count = 8192
    """Commands that may wait to be put into a log entry. One client can use about half of this queue."""
    entry_bytes_max: Count = 1 * MIB
    """Maximum size of one Raft log entry."""
    entry_commands_max: Count = 1024
    """Commands in one log entry, counting each operation of a batch and each confirmed deletion. With the largest
    images they take some seconds to apply."""
    inflight_entries_max: Count = 2
    """Most log entries that the leader may have proposed but not yet committed."""
    leader_wait_s: Amount = 0.8
    """How long a request waits for a leader to be elected. The default is longer than an election, but still refuses
    within a second. While a majority of the voters is connected, the request waits for `timing.transfer_max_s` more."""
    successor_wait_s: Amount = 0.2
    """How long commands in a former leader's queue wait to learn the new leader."""
    transfer_lag_entries_max: Count = 8
    """During a leadership transfer, the leader holds back new commands once its successor lags by at most this many log
    entries. The successor then catches up in a round trip or two.
    """
    propose_deadline_s: Amount = 10.0
    """Deadline of a write if the client sets none."""
    propose_deadline_max_s: Amount = 60.0
    """Longest deadline that a client may set for a write."""

    # Log.
    log_keep_entries: Count = 20_000
    """Log entries that compaction keeps, within `log_keep_bytes`, so that a peer that was unreachable for a short time
    needs no snapshot.
    """
    log_keep_bytes: Count = 64 * MIB
    """Bytes of log that compaction keeps for lagging peers; see `log_keep_entries`. The log can grow to twice this size
    before it is compacted, and to `log_serving_bytes_max` while a peer receives a snapshot.
    """
    log_serving_bytes_max: Count = 1 * GIB
    """Log kept in memory while a peer receives a snapshot, so that it needs no second one. At 5,000 creates per second
    (4 MiB/s) this lasts four minutes, in which a link of 300 Mbit/s carries 8 GiB. At least three times
    `log_keep_bytes`. The leader keeps it; for an observer or a learner, all voters do."""

    # Database.
    db_soft_limit_bytes: Count = 8 * GIB
    """Database size above which a voter counts as full. If the voters that are not full are no majority, the registry
    refuses writes that add data. If unset, it is 33 % of the disk, but at least the default and at most 256 GiB.
    """
    map_size_bytes: Count = 64 * GIB
    """Size of the LMDB map. It is sparse and far above the soft limit, since a map that is full during apply stops the
    peer. If unset, it is the largest of the default, the size of the disk (up to 768 GiB), and twice the soft limit.
    """
    disk_reserve_bytes: Count = 256 * MIB
    """Free disk space below which a voter counts as full. If the voters that are not full are no majority, the registry
    refuses writes that add data. The reserve leaves space for deletes, compaction and entries in flight.
    """

    # Snapshots.
    snapshot_chunk_bytes: Count = 256 * KIB
    """Size at which a snapshot chunk ends. In a snapshot that is made for a peer on a slow link, chunks end at 32 KiB
    or less.
    """
    snapshot_reader_max_s: Amount = 300.0
    """Longest time for which a snapshot or backup may read the database, which can't reuse freed pages meanwhile.
    Copying 8 GiB in the default time needs 28 MiB/s, 25 % of what an SSD does beside its other work. Unless set, it
    grows with `db_soft_limit_bytes`.
    """
    snapshot_retry_s: Amount = 60.0
    """Pause after a failed snapshot (corrupt or too slow), so that retries don't pin the database's free pages all the
    time.
    """
    snapshot_resume_s: Amount = 600.0
    """How long a peer whose link broke can still resume the transfer of a snapshot."""
    snapshot_commit_bytes: Count = 8 * MIB
    """Bytes of a received snapshot that a peer writes in one transaction: one fsync for many chunks, about 0.1 s."""
    snapshot_send_buffer_max_bytes: Count = 1 * MIB
    """Bytes of snapshot chunks that are buffered for a link: enough to keep it busy, few enough that heartbeats are not
    delayed."""
    reclaim_rows_max: Count = 4_000
    """Rows of an obsolete copy of the state, such as one that a snapshot has replaced, that are deleted in one loop
    iteration (5 to 10 ms). 12 million rows take half a minute.
    """
    reclaim_whole_rows_max: Count = 2_000_000
    """An obsolete copy of the state, such as one that a snapshot has replaced, is deleted in one step once at most this
    many rows are left. The default is 200,000 images, and takes 0.1 s.
    """

    # Scheduled backups.
    backup_retry_s: Amount = 600.0
    """Pause before a failed scheduled backup is retried. If `backup.every_s` is shorter, that applies instead."""

    # Integrity.
    digest_every_entries: Count = 256
    """Interval, in log entries, at which each peer records the digest of its state for comparison with the other peers.
    Recording takes a few microseconds.
    """
    digests_kept_max: Count = 64
    """Number of recent state digests that a peer keeps, so that it can be compared with peers that lag by some
    seconds.
    """
    scrub_step_rows: Count = 200
    """Rows that one step of the scrub (a check of all rows for corruption) reads: a few milliseconds."""
    scrub_step_bytes: Count = 256 * KIB
    """Bytes that one step of the scrub (a check of all rows for corruption) reads."""
    scrub_fast_step_rows: Count = 1_000
    """Rows that one step of the scrub reads if an operator has requested the scrub. The default is small enough not to
    delay heartbeats.
    """
    scrub_fast_step_bytes: Count = 1 * MIB
    """Bytes that one step of the scrub reads if an operator has requested the scrub."""

    # Links between peers.
    frame_bytes_max: Count = 16 * MIB
    """Maximum size of one message (frame) between peers. It must hold a batch of log entries."""
    append_window_bytes: Count = 512 * KIB
    """Bytes of log that the leader sends to a peer before it waits for an acknowledgement. The peer applies them in one
    loop iteration, which must be much shorter than `timing.link_silence_s` (1 MiB holds 1,500 creates). The default
    allows 5 MiB/s over a round trip of 100 ms.
    """
    transport_buffer_max_bytes: Count = 64 * MIB
    """Most unsent bytes on a link to another peer. A link with more is closed, so that no message is skipped."""

    # Observers.
    observers_max: Count = 16
    """Most observers that may connect to one voter. Each needs a link, and the leader sends the whole log to each."""
    observers_bytes_per_s_max: Count = 64 * MIB
    """Most bytes per second that the leader replicates to all observers together, which bounds its CPU time for
    encryption. Observers that fall behind report their lag.
    """

    # HTTP API. A waiting request takes a few KiB.
    body_bytes_max: Count = 1 * MIB
    """Maximum size of a request body, also after decompression. It must hold a whole batch request."""
    body_max_s: Amount = 30.0
    """How long a request body may pause, or lag behind `transfer_bytes_per_s_min`."""
    bodies_max_bytes: Count = 256 * MIB
    """Memory for request bodies. One client can use about half."""
    connections_max: Count = 16_384
    """Most open connections; at most half of the files that the process may open. Each zone keeps three open to the
    peer that serves its changefeed and heartbeats.
    """
    connections_caller_max: Count = 8192
    """Most connections that the holder of one certificate may have open at once. All instances of a program may share a
    certificate, and replacing their connections would cost more than their requests.
    """
    requests_max: Count = 16_384
    """Most concurrent requests. Each zone keeps two open at one of the peers: its changefeed and its heartbeats."""
    reads_waiting_max: Count = 4096
    """Most linearizable reads that may wait for the read index at once."""
    read_deadline_s: Amount = 5.0
    """Longest time for a linearizable read. A lagging follower must first apply what the leader had committed. An
    observer allows at least six round trips to the leader."""
    batch_operations_max: Count = 512
    """Most operations in one batch request."""
    session_operations_max: Count = 256
    """Most writes that a gateway may send in one request of its session."""
    fates_max: Count = 512
    """Most images or data keys in one request for their deletion status or owning image. That takes a few
    milliseconds.
    """
    page_rows_max: Count = 1000
    """Most rows that a client may request in one page of a listing."""
    page_rows_default: Count = 100
    """Rows in one page of a listing if the client sets no limit."""
    page_bytes_max: Count = 1 * MIB
    """Size at which a page of a listing ends, even if the client has requested more rows."""
    id_count_max: Count = 65_536
    """Most image numbers that a client may allocate in one request."""
    idempotency_key_bytes_max: Count = 128
    """Maximum length of an idempotency key."""
    idempotency_retention_h: Annotated[
        float,
        Meta(
            gt=0,
            le=IDEMPOTENCY_RETENTION_MAX_H,
            description=f"a number above 0 and up to "
            f"{IDEMPOTENCY_RETENTION_MAX_H:g}, since the registry forgets the results of older keys",
        ),
    ] = 24.0
    """Age above which an idempotency key with an embedded timestamp is refused. Its stored result may have expired, so
    the write could otherwise be applied twice.
    """
    forward_grace_s: Amount = 0.5
    """How long a follower waits for the leader's response beyond the deadline that it forwarded."""
    forward_connections_max: Count = 256
    """Most connections that a follower opens to the leader to forward requests. One caller can use half."""
    forward_connect_s: Amount = 0.4
    """Time that a follower allows for connecting to the leader to forward a write, which takes two round trips. It
    waits for `timing.transfer_max_s` more, unless the leader changes.
    """
    drain_quiet_s: Amount = 0.2
    """A stopping peer serves its open connections until no request has come for this time, and closes each of them with
    its next response."""
    drain_handshakes_s: Amount = 0.05
    """How long a stopping peer waits for TLS handshakes in progress, so that it serves these connections too."""
    drain_max_s: Amount = 2.0
    """Longest time for which a stopping peer serves open connections."""

    # Changefeed.
    feed_consumers_max: Count = 8192
    """Changefeed consumers of one peer. The default allows 5,000 zones on a single follower."""
    feed_buffer_max_bytes: Count = 1 * MIB
    """Unsent bytes for one changefeed consumer above which the peer waits for that consumer to read."""
    feed_stall_max_s: Amount = 10.0
    """How long a consumer with a full socket may read less than `transfer_bytes_per_s_min` before its connection is
    closed. A long round trip extends it, up to a minute."""
    feed_chunk_rows: Count = 200
    """Changes sent at once to a changefeed consumer that catches up."""
    feed_chunk_bytes: Count = 256 * KIB
    """Bytes sent at once to a changefeed consumer that catches up."""
    feed_encoded_max_bytes: Count = 16 * MIB
    """Size of the cache of encoded recent changes, which changefeed consumers share. JSON and msgpack get half each; a
    change takes a few KiB.
    """
    feed_writes_per_s_max: Count = 1500
    """Socket writes per second to changefeed consumers, which take 40 µs each. Changes are sent together, and delayed
    by up to 0.33 s for each 500 consumers."""
    feed_filter_values_max: Count = 128
    """Values in each part of a consumer's filter: kinds, tenants and visibilities. This many tenants fit in a request
    line."""
    feed_heartbeat_s: Amount = 0.5
    """Interval of heartbeats on the changefeed, unless the consumer sets its own."""
    feed_heartbeat_max_s: Amount = 1.0
    """Longest interval of heartbeats that a changefeed consumer may request."""

    # Changes kept for consumers that were disconnected; about 1 KiB each.
    changes_keep_rows: Count = 200_000
    """Changes kept in the changefeed; those younger than `bootstrap_max_s` stay even beyond this number. A consumer
    that needs a removed change must resync.
    """
    changes_keep_s: Amount = 30 * 24 * 3600.0
    """Age at which changes are removed from the changefeed, even if it has fewer than `changes_keep_rows`."""
    changes_keep_full_rows: Count = 1_000
    """Changes kept in the changefeed while the database or the disk is full, in place of `changes_keep_rows`."""
    compact_rows_max: Count = 1_000
    """Most changes that one compaction command moves from the changefeed to the images' histories. The default takes
    about 25 milliseconds, and is the most that the state machine allows.
    """
    bootstrap_max_s: Amount = 600.0
    """Changes younger than this stay in the changefeed unless the database is full, so that a consumer's initial copy
    of the state (bootstrap) may take this long. Unless set, it grows with `db_soft_limit_bytes`.
    """
    history_keep_s: Amount = 400 * 24 * 3600.0
    """Shortest time for which `raftreg image history` knows a deleted image: a year, and a month for its review. The
    leader's value applies."""
    archive_after_s: Amount = 2 * 24 * 3600.0
    """Time from the last zone's confirmation of a delete until tombstone and history move from the database to archive
    files, if the delete has also left the changefeed (`changes_keep_rows`). The leader's value applies."""

    # Zones.
    zone_lease_s: Amount = 15.0
    """How long a zone counts as online after the last heartbeat of a gateway."""

    def __post_init__(self) -> None:
        shares = {1: "", 2: "half of ", 3: "a third of "}
        bounds = (  # name * times <= bound
            ("snapshot_chunk_bytes", 2, "frame_bytes_max"),
            ("log_keep_bytes", 3, "log_serving_bytes_max"),  # the log stays at twice the kept size
            ("body_bytes_max", 1, "entry_bytes_max"),
            ("batch_operations_max", 1, "entry_commands_max"),
            ("session_operations_max", 1, "entry_commands_max"),
            ("page_rows_default", 1, "page_rows_max"),
            ("db_soft_limit_bytes", 2, "map_size_bytes"),
            ("propose_deadline_s", 1, "propose_deadline_max_s"),
            ("feed_heartbeat_s", 1, "feed_heartbeat_max_s"),
        )
        rules = []
        for name, times, bound in bounds:
            value = getattr(self, name)
            limit = getattr(self, bound)
            message = f"limits.{name} ({value}) must be at most {shares[times]}limits.{bound} ({limit})"
            rules.append((value * times <= limit, message))
        require(
            *rules,
            (
                self.entry_bytes_max < ENTRY_BYTES_MAX,
                f"limits.entry_bytes_max must be less than {ENTRY_BYTES_MAX}, not {self.entry_bytes_max}",
            ),
            (
                APPEND_BATCH_BYTES + 2 * self.entry_bytes_max <= self.frame_bytes_max,
                f"limits.frame_bytes_max must be at least {APPEND_BATCH_BYTES + 2 * self.entry_bytes_max}, "
                f"a batch of log and two entries, not {self.frame_bytes_max}",
            ),
        )


@dataclass(frozen=True)
class TlsFiles:
    """PEM files of one peer, gateway or client."""

    ca: File
    """Certificate of the cluster's authority."""
    cert: File
    """Certificate with which this process identifies itself."""
    key: File
    """Private key of the certificate."""


def _period(value: Any, _key: str, _base: Path) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ValueError
    if value != 0 and not BACKUP_EVERY_MIN_S <= value < math.inf:
        raise ValueError
    return float(value)


@dataclass(frozen=True)
class BackupSchedule:
    """The table `[backup]`: the schedule and retention of the backups that a running peer makes by itself."""

    directory: OptionalFile = None
    """Directory for the backup files. By default it is `backups` in `data_dir`; there, older files are deleted early if
    the database would lack space.
    """
    every_s: Annotated[
        float, Parsed(_period), Meta(description=f"0 (no backups) or a number of at least {BACKUP_EVERY_MIN_S:g}")
    ] = 3600.0
    """Seconds between two backups; 0: none."""
    keep: Annotated[
        int, Meta(ge=1, le=BACKUPS_KEPT_MAX, description=f"a whole number from 1 to {BACKUPS_KEPT_MAX}")
    ] = 7
    """Number of newest backups to keep."""
    keep_daily: Annotated[
        int, Meta(ge=0, le=BACKUPS_KEPT_MAX, description=f"a whole number from 0 (none) to {BACKUPS_KEPT_MAX}")
    ] = 7
    """Number of days (UTC) for which the day's newest backup is kept. Days without a backup don't count."""


def _address(text: str) -> str:
    split_address(text)
    return text


Address = Annotated[str, parsed_text(_address), Meta(description='"HOST:PORT" (for IPv6 "[HOST]:PORT"), in ASCII')]


@dataclass(frozen=True, kw_only=True)
class PeerConfig:
    """The configuration of one registry peer: a voter, or an observer, which receives the log and doesn't vote."""

    name: Text
    """Name of this peer in the cluster."""
    data_dir: File
    """Directory of the database; default: the directory of the configuration file."""
    raft_listen: Annotated[Address, Key("raft.listen")] = ""
    """Address on which a voter accepts other peers. An observer has none, since it only dials."""
    raft_peers: Annotated[dict[str, Address], Key("raft.peers")]
    """Addresses of all voters by name, this one included. An address may be that of a proxy."""
    api_listen: Annotated[Address, Key("api.listen")]
    """Address of the HTTP API."""
    api_tls: Annotated[bool, Key("api.tls")] = True
    """Whether the API uses TLS. `false` needs a loopback address."""
    api_peers: Annotated[dict[str, Text], Key("api.peers")]
    """API URLs of the voters by name. A follower forwards writes to the leader's URL; an observer sends clients
    there."""
    monitoring_listen: Annotated[Address, Key("monitoring.listen")] = ""
    """Address at which /metrics, /livez and /readyz are served in plain HTTP and without a certificate. Let only
    monitoring reach it."""
    tls: TlsFiles
    """TLS files of this peer: its certificate, its key, and the authority's certificate."""
    limits: Limits = field(default_factory=Limits)
    """Limits of queues and sizes, and timeouts."""
    timing: Timing = field(default_factory=Timing)
    """Raft timeouts and intervals."""
    observer: bool = False
    """Whether this peer is an observer."""
    declared: bool = False
    """Use static membership. With an empty `data_dir`, this voter then bootstraps the cluster with the others in
    `raft.peers`, or catches up from them. Without static membership, it refuses to start with an empty `data_dir`."""
    bootstrap: bool = False
    """Has no effect, whatever its value. Empty voters bootstrap only after `raftreg bootstrap`."""
    backup: BackupSchedule = field(default_factory=BackupSchedule)
    """Scheduled backups."""
    log: LogRules = field(default_factory=LogRules)
    """Level and format of the log."""
    from_disk: dict[str, Any] | None = field(default=None, compare=False, repr=False, metadata=NO_KEY)
    """The limits that `load` took from the size of the disk, since the file lacks them."""

    @property
    def cluster_peers(self) -> tuple[str, ...]:
        """The sorted names of the voters in `raft.peers`. The cluster's current voters may differ."""
        return tuple(sorted(self.raft_peers))

    def __post_init__(self) -> None:
        known = ", ".join(self.cluster_peers)
        scheme = "https://" if self.api_tls else "http://"
        rules = [
            (
                not (self.observer and self.name in self.raft_peers),
                f"name {self.name!r} is among raft.peers ({known}); an observer lists the voters only",
            ),
            (
                self.observer or self.name in self.raft_peers,
                f"name {self.name!r} is not among raft.peers ({known}); a voter must list itself too",
            ),
            (
                not (self.observer and self.raft_listen),
                f"raft.listen ({self.raft_listen!r}) is only for voters; remove it from this observer",
            ),
            (not (self.observer and self.declared), "declared is only for voters; remove it from this observer"),
            (
                self.observer or self.raft_listen != "",
                'raft.listen is missing; it must be "HOST:PORT", for example "0.0.0.0:9590"',
            ),
            (
                self.api_tls or is_loopback(split_address(self.api_listen)[0]),
                f"api.tls = false is only for a loopback address, but api.listen is {self.api_listen!r}",
            ),
        ]
        for name, url in self.api_peers.items():
            rules += [
                (name in self.raft_peers, f"api.peers.{name} is not among raft.peers ({known})"),
                (
                    url.startswith(scheme) and _is_address(url.removeprefix(scheme).rstrip("/")),
                    f'api.peers.{name} must be "{scheme}HOST:PORT", not {url!r}: api.tls = {literal(self.api_tls)}',
                ),
            ]
        require(*rules)


def _is_address(text: str) -> bool:
    try:
        split_address(text)
    except ValueError:
        return False
    return True


def find(path: Path) -> Path:
    """Return the configuration file that `path` names: `path` itself, or the file in that directory. Raises
    ConfigError.

    A directory that `raftreg init` made for a single peer is accepted in place of the peer's own.
    """
    if path.is_file():
        return path
    if (path / FILE_NAME).is_file():
        return path / FILE_NAME
    below = files_below(path)
    if len(below) == 1:
        return below[0]
    if below:
        names = ", ".join(file.parent.name for file in below)
        raise ConfigError(f"{path} holds several peers ({names}); name one of their directories")
    raise ConfigError(
        f"there is no {FILE_NAME} in {path}: name the directory of a peer. `raftreg init` makes one for a new cluster "
        f"only; if the peer's disk was replaced, copy {FILE_NAME} and tls/ from the machine with ca.key, or add "
        "the peer again with `raftreg peer replace`"
    )


def files_below(directory: Path) -> list[Path]:
    """Return the configuration files of the peers in a cluster's directory.

    Hidden subdirectories are skipped: an interrupted command has left them.
    """
    return sorted(file for file in directory.glob(f"*/{FILE_NAME}") if not file.parent.name.startswith("."))


def load(path: Path) -> PeerConfig:
    """Read a peer's configuration; paths in it are relative to the file. Raises ConfigError."""
    file = find(path)
    document = read_toml(file)
    with in_toml(file):
        if document.get("data_dir", "") == "":
            document["data_dir"] = "."
        base = absolute_base(file.parent)
        config = read(PeerConfig, DISK_KEYS.completed(Limits(), document, base), base)
    unset = (key for key in DISK_KEYS.names if key not in document.get("limits", {}))
    return replace(config, from_disk={key: getattr(config.limits, key) for key in unset})


def render(config: PeerConfig, base: Path) -> str:
    """Return the configuration as commented TOML text, for a file in the directory `base`."""
    title = f"The registry peer {config.name}. `raftreg config check` finds mistakes in this file."
    table = to_table(config, base)
    if config.from_disk is not None:
        # Limits derived from the disk's size stay unset. Limits that were set stay set, even to their declared default.
        limits = table.get("limits", {}) | {key: getattr(config.limits, key) for key in DISK_KEYS.names}
        table["limits"] = {key: value for key, value in limits.items() if value != config.from_disk.get(key)}
    return commented(PeerConfig, table, title)
