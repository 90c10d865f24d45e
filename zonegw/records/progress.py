"""Rows with the state of the gateway itself: its database, its session, and the progress of its long jobs."""

from typing import TypedDict, final

import msgspec

from zonegw.records.changefeed import Position
from zonegw.records.writes import EarlierSession, IdBlock, Refusal


class Retired(TypedDict):
    """The record that this zone is retired, with the time at which the gateway learnt it."""

    at_us: int


class BeganEmpty(EarlierSession):
    """The record that this gateway lost an earlier database: that database's session, and when the loss was noticed."""

    at_us: int
    """When the gateway learnt of the earlier session, in microseconds since 1970."""


class FileIdentity(TypedDict):
    """The values that distinguish the LMDB file from a copy: machine ID, device, inode, and birth time in
    nanoseconds.
    """

    machine: str | None
    device: int
    inode: int
    born: int | None


class IdPoolRow(TypedDict):
    """The stored state of the ID pool: its ID blocks, and the highest image number that was issued or given up."""

    highest: int
    blocks: list[IdBlock]


@final
class ImageJob(TypedDict):
    """A job to park an image's pending writes after the position `after`, which depend on the parked write at
    `head`.
    """

    uuid: str
    head: int
    after: int


@final
class SessionJob(TypedDict):
    """A job to park all pending writes up to the position `upto`, because their session was lost."""

    upto: int
    reason: Refusal


class RetryJob(TypedDict):
    """The progress of a bulk retry of the writes that were parked with the reason `code`, up to the position `upto`.

    Positions up to `after` are done. `left` counts the writes that stay parked, without their dependents: for example
    creates whose UUID another image has, and writes to images with newer pending writes.
    """

    code: str
    after: int
    upto: int
    retried: int
    left: int


class RewindState(TypedDict):
    """The progress of a rewind, which requeues the writes that a restored registry has lost.

    The registry has the operations of `session` up to the sequence `last`, and all sessions with an ordinal below
    `known_from`. `follows` is the preceding session. `writes` counts the requeued writes, and `missing` those that are
    no longer retained or can't be read.
    """

    epoch: int
    session: str
    ordinal: int
    last: int
    last_hash: bytes
    follows: EarlierSession | None
    known_from: int
    writes: int
    missing: int


class BulkCopyProgress(msgspec.Struct):
    """The stored progress of a bulk copy, from which it resumes after a restart.

    `after` is the last image number in the spool, or None once all images are fetched. `tables` counts the completely
    written tables; the next table is written up to the record that begins with `last`. `spool` names the spool's
    directory, and is empty while the copy is being abandoned.
    """

    spool: str
    feed_pass: int
    start: Position
    images: int
    after: int | None = 0
    fetched: int = 0
    runs: int = 0
    spooled_bytes: int = 0
    tables: int = 0
    last: bytes = b""
    written_bytes: int = 0


class SessionRow(TypedDict):
    """Stored form of a `Session` (`zonegw.database.write_queue`)."""

    uuid: str
    ordinal: int
    highest_sequence: int
    highest_hash: bytes
    acked_sequence: int
    acked_hash: bytes
    token: int | None
    epoch: int
    epoch_revision: int
    epoch_began: int
    entered_revision: int
