"""How log entries and meta rows are stored: each with a checksum over its key and its value.

A corrupt row must stop the peer, not be served. The checksum covers the key too, so that a row which is read in place
of another one is noticed. The rows of the replicated state have a digest instead.
"""

from __future__ import annotations

import struct
import zlib
from typing import NamedTuple

from raftreg.storage.view import DamagedRecord

_CHECKSUM = struct.Struct(">I")
_INDEX = struct.Struct(">Q")
_ENTRY = struct.Struct(">QI")  # term, checksum


class LogEntry(NamedTuple):
    """One entry of the Raft log."""

    command: bytes
    log_index: int
    term: int


class Position(NamedTuple):
    """The term and log index that a voter is known to have on disk, with its store's ID; see
    `raftreg.raft.positions`.
    """

    term: int
    log_index: int
    store_id: str


def seal(key: bytes, value: bytes) -> bytes:
    """Return the stored form of a meta row: a checksum of key and value, followed by the value."""
    return _CHECKSUM.pack(zlib.crc32(value, zlib.crc32(key))) + value


def unseal(key: bytes, stored: bytes) -> bytes:
    """Verify the checksum of a stored meta row, and return its value. Raises DamagedRecord."""
    value = stored[_CHECKSUM.size :]
    if seal(key, value) != stored:
        raise DamagedRecord(f"the row {key.decode()!r} does not match its checksum")
    return value


def log_key(index: int) -> bytes:
    return _INDEX.pack(index)


def log_record(index: int, term: int, command: bytes) -> bytes:
    """Return the stored form of a log entry: the term, a checksum (of index, term and command), and the command."""
    return _ENTRY.pack(term, _entry_checksum(index, term, command)) + command


def log_entry(key: bytes, stored: bytes | memoryview) -> LogEntry:
    """Decode a stored log entry and verify its checksum. Raises DamagedRecord."""
    if len(key) != _INDEX.size or len(stored) < _ENTRY.size:
        raise DamagedRecord(f"the log entry under key {bytes(key).hex()} is cut short")
    (index,) = _INDEX.unpack(key)
    term, checksum = _ENTRY.unpack_from(stored)
    command = bytes(stored[_ENTRY.size :])
    if _entry_checksum(index, term, command) != checksum:
        raise DamagedRecord(f"log entry {index} does not match its checksum")
    return LogEntry(command, index, term)


def _entry_checksum(index: int, term: int, command: bytes) -> int:
    return zlib.crc32(command, zlib.crc32(_INDEX.pack(index) + _INDEX.pack(term)))
