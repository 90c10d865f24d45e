"""The record of a peer's own status, which `raftreg.peer.peer.Peer.status` fills."""

from typing import Annotated, NotRequired, TypedDict

from raftreg.model.api_schema import Schema
from raftreg.peer.integrity import IntegrityStatus
from raftreg.peer.registry_time import ClockStatus
from raftreg.service.figures import Figure


class Link(TypedDict):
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


class VotersStatus(TypedDict):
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
    soft_limit_bytes: NotRequired[
        Annotated[
            int,
            Figure(
                "The `used_bytes` above which this peer counts as full: `limits.db_soft_limit_bytes`. Writes that add "
                "data need a majority of voters that are not full.",
                metric="db_soft_limit_bytes",
            ),
        ]
    ]
    full_first: NotRequired[
        Annotated[str | None, Figure("The disk or limit that will be full first; null without a forecast.")]
    ]
    full_in_s: NotRequired[
        Annotated[
            int | None,
            Figure(
                "Seconds until `full_first` is full, at the growth rate of the last day; unknown without a forecast.",
                metric="full_in_seconds",
            ),
        ]
    ]
    log_entries: Annotated[
        int, Figure("The number of entries that this peer's Raft log holds now.", metric="log_entries")
    ]
    log_bytes: Annotated[
        int, Figure("The total size of the entries in this peer's Raft log, in bytes.", metric="log_bytes")
    ]


class PeerStatus(TypedDict):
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
    role: Annotated[str, Schema("Role")]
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
    peers: Annotated[dict[str, Link], Figure("This peer's connections to the other voters, by name.", label="peer")]
    observers: Annotated[dict[str, Link], Figure("The observers that are connected to this peer, by name.")]
    voters: Annotated[VotersStatus, Figure("The cluster's membership, as this peer knows it.")]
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
