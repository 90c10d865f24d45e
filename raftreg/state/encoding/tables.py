"""The replicated state as rows of one LMDB keyspace: prefixes, keys, codecs, the head row and the digest.

A table is a key prefix. One named database holds one generation of the state, so that snapshots and backups copy all
rows without knowing the tables. `raftreg.state.schema` has the types of the rows.

| prefix | rest of the key | value |
|---|---|---|
| `!` | - | head: checksum (crc32), then format, applied index, digest, counters |
| `I` | number | image (`raftreg.state.encoding.image_rows`) |
| `T` | number | tombstone of a deleted image |
| `U` | UUID (16 bytes) | number of the image or tombstone |
| `a` to `p` | see `raftreg.state.encoding.indexes` | nothing: the listing indexes |
| `A` | zone, 0, UUID (16 bytes) | number of an image or tombstone whose import the zone has not finished |
| `C` | revision | change record |
| `B` | first number | ID block, or the numbers that a new epoch skipped |
| `Z` | zone | zone |
| `r` | - | the number of retired zones, if there are any |
| `G` | gateway | gateway, also after its removal from its zone |
| `S` | session (16 bytes) | session |
| `R` | session (16 bytes), sequence | result of a recent operation, for retries |
| `K` | hash of scope (16 bytes), key | idempotency row |
| `E` | time, hash of scope, key | nothing: idempotency rows by age |
| `u` | account, or its hash | the number of idempotency rows of a caller (`raftreg.state.key_shares`) |
| `O` | project, or its hash | project |
| `P` | epoch | epoch that a recovery began |
| `D` | namespace | metadata definitions of a namespace |
| `Vs` | first byte of the name's hash | a shard of the revocations of certificates |
| `Vt` | - | the number of revocations in the shards, and the revision of each shard |
| `Q` | see `raftreg.state.copies.replication` | replication rules, their sums, the images without their copies |
| `Qh` | zone | the base images that it has and lacks (`raftreg.state.copies.holdings`) |
| `Y` | see `raftreg.state.servers` | servers, their sums, the copies that zones keep of deleted images |
| `Yq` | hash of project (16 bytes), number | bytes of a backup that is exempt from its project's quota |
| `H` | number | an image's history events that have left the changefeed, unless the image's row has them |
| `X` | revision of the delete | history of a deleted image: time of its compaction, image number, events |
| `F`, `N`, `W` | see `raftreg.state.history.archived` | archive files; numbers and UUIDs of archived images |
| `M` | - | position of the running migration to the next feature level |
| `J` | - | microseconds by which the state's clock has jumped, if it ever did |
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Callable
from hashlib import blake2b
from typing import Any

import msgpack
import msgspec

from raftreg.model.feature_levels import FEATURE_LEVEL as FEATURE_LEVEL
from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from raftreg.state.schema import Project
from raftreg.storage.view import DamagedRecord as DamagedRecord
from raftreg.storage.view import RowWatch as RowWatch
from raftreg.storage.view import UnknownLevel as UnknownLevel
from raftreg.storage.view import View as View

NUMBER_MAX = 2**53 - 1
"""The highest image number, revision and version: JSON readers that use doubles represent it exactly."""

# LMDB's limit. Longer sort values are cut, longer scopes are hashed.
KEY_BYTES_MAX = 511
SCOPE_BYTES_MAX = 64

HEAD = b"!"
IMAGES = b"I"
TOMBSTONES = b"T"
UUIDS = b"U"
CHANGES = b"C"
IMPORTS = b"A"
BLOCKS = b"B"
ZONES = b"Z"
RETIRED_ZONES = b"r"
GATEWAYS = b"G"
SESSIONS = b"S"
RESULTS = b"R"
KEYS = b"K"
KEYS_BY_AGE = b"E"
KEY_ACCOUNTS = b"u"
EPOCHS = b"P"
PROJECTS = b"O"
METADEFS = b"D"
MIGRATION = b"M"
CLOCK_JUMPS = b"J"
REVOCATIONS = b"V"
REVOCATION_SHARDS = REVOCATIONS + b"s"
REVOCATION_TALLY = REVOCATIONS + b"t"
HISTORIES = b"H"
ENDED_HISTORIES = b"X"
REPLICATION = b"Q"
SERVERS = b"Y"
QUOTA_EXEMPTIONS = SERVERS + b"q"
HOLDINGS = REPLICATION + b"h"
ARCHIVE_FILES = b"F"
ARCHIVED_NUMBERS = b"N"
ARCHIVED_UUIDS = b"W"

DIGESTED = frozenset(b"AITCBZGSRKPODMJVHXQFNWYur")
"""The key prefixes of the canonical rows, which the state's digest covers together with the head's counters.

The rows of all other tables are derived from the canonical ones.
"""

DIGEST_MODULUS = 1 << 128


def u64(number: int) -> bytes:
    """Encode a number big-endian, so that keys sort as the numbers do."""
    return number.to_bytes(8, "big")


pack: Callable[[Any], bytes] = msgspec.msgpack.encode
"""The msgpack encoder. For valid commands and rows it returns the bytes of `msgpack.packb`, in a third of the time."""


unpack_row: Callable[[bytes], Any] = msgspec.msgpack.Decoder().decode
"""A faster msgpack decoder than `unpack`. Use it only for rows that apply has written: the two reject different
input.
"""


def unpack(data: bytes) -> Any:
    return msgpack.unpackb(data)


_new_hash = blake2b(digest_size=16).copy  # quicker than the constructor


def hash16(data: bytes) -> bytes:
    hashed = _new_hash()
    hashed.update(data)
    return hashed.digest()


def uuid_bytes(uuid: str) -> bytes:
    """Return the 16 bytes of a canonical UUID."""
    return bytes.fromhex(uuid.replace("-", ""))


def prefix_end(prefix: bytes) -> bytes:
    """Return the first key after all keys that start with `prefix`, which must not end in 0xff."""
    return prefix[:-1] + bytes((prefix[-1] + 1,))


# -- keys ---------------------------------------------------------------------------------------------------------


def image_key(number: int) -> bytes:
    return IMAGES + number.to_bytes(8, "big")


def tombstone_key(number: int) -> bytes:
    return TOMBSTONES + number.to_bytes(8, "big")


def uuid_key(uuid: str) -> bytes:
    return UUIDS + bytes.fromhex(uuid.replace("-", ""))


def import_key(zone: str, uuid: str = "") -> bytes:
    """Return the row key of a zone's unfinished import of an image; without `uuid`, the prefix of all the zone's
    imports.
    """
    return IMPORTS + zone.encode() + b"\x00" + uuid_bytes(uuid)


def change_key(revision: int) -> bytes:
    return CHANGES + revision.to_bytes(8, "big")


def history_key(number: int) -> bytes:
    return HISTORIES + number.to_bytes(8, "big")


def ended_history_key(revision: int) -> bytes:
    return ENDED_HISTORIES + revision.to_bytes(8, "big")


def block_key(first: int) -> bytes:
    return BLOCKS + first.to_bytes(8, "big")


def zone_key(zone: str) -> bytes:
    return ZONES + zone.encode()


def holdings_key(zone: str) -> bytes:
    return HOLDINGS + zone.encode()


def gateway_key(gateway: str) -> bytes:
    return GATEWAYS + gateway.encode()


def session_key(session: str) -> bytes:
    return SESSIONS + uuid_bytes(session)


def result_key(session: str, sequence: int) -> bytes:
    return RESULTS + uuid_bytes(session) + sequence.to_bytes(8, "big")


def scope_value(value: str) -> bytes:
    """Encode the value by which an index groups images, such as an owner or a tag, for use in a key.

    Long values are hashed, with the prefix 0xff, with which UTF-8 never starts. No encoded value may be a prefix of
    another, so a value with U+0000 is hashed too.
    """
    encoded = value.encode()
    is_plain = len(encoded) <= SCOPE_BYTES_MAX and "\x00" not in value
    return encoded + b"\x00" if is_plain else b"\xff" + hash16(encoded)


def project_key(project: str) -> bytes:
    return PROJECTS + scope_value(project)


def key_account_key(account: str) -> bytes:
    return KEY_ACCOUNTS + scope_value(account)


def metadef_key(namespace: str) -> bytes:
    return METADEFS + namespace.encode()


def epoch_key(epoch: int) -> bytes:
    return EPOCHS + epoch.to_bytes(8, "big")


def new_project(project: str) -> Project:
    """Return the row of a project that owns nothing and has no quota. Such a row is not stored."""
    return {"project": project, "images": 0, "bytes": 0, "images_max": None, "bytes_max": None}


# -- head ---------------------------------------------------------------------------------------------------------

COUNTERS = (
    "level",
    "raising",
    "time_us",
    "next_id",
    "revision",
    "floor",
    "images",
    "tombstones",
    "changes",
    "keys",
    "zones",
    "gateways",
    "sessions",
    "blocks",
    "projects",
)


class DamagedHead(Exception):
    """The state's head row is corrupt. The peer must stop, since that row holds the digest and the counters."""


class Head:
    """The counters of the state in one row, which is read and written once per entry.

    `rows_digest` is the sum of the hashes of all canonical rows; `floor` the lowest revision in the feed; `next_id` the
    next image number to issue; `keys` the number of idempotency rows. `level` is the feature level in force; `raising`
    is 1 during the migration to the next one, otherwise 0.
    """

    __slots__ = ("applied", "rows_digest", *COUNTERS)

    applied: int
    rows_digest: int
    level: int
    raising: int
    time_us: int
    next_id: int
    revision: int
    floor: int
    images: int
    tombstones: int
    changes: int
    keys: int
    zones: int
    gateways: int
    sessions: int
    blocks: int
    projects: int

    def __init__(self, applied: int, rows_digest: int, counters: list[int]) -> None:
        self.applied = applied
        self.rows_digest = rows_digest
        self.restore(counters)

    def counters(self) -> list[int]:
        """Return the head's fields that the digest covers. The applied index is left out, since it depends on
        batching.
        """
        return [
            self.level,
            self.raising,
            self.time_us,
            self.next_id,
            self.revision,
            self.floor,
            self.images,
            self.tombstones,
            self.changes,
            self.keys,
            self.zones,
            self.gateways,
            self.sessions,
            self.blocks,
            self.projects,
        ]

    def restore(self, counters: list[int]) -> None:
        (
            self.level,
            self.raising,
            self.time_us,
            self.next_id,
            self.revision,
            self.floor,
            self.images,
            self.tombstones,
            self.changes,
            self.keys,
            self.zones,
            self.gateways,
            self.sessions,
            self.blocks,
            self.projects,
        ) = counters

    @property
    def format(self) -> int:
        """The feature level that a release needs to read this state."""
        return self.level + self.raising


_CHECKSUM_BYTES = 4
_DIGEST_BYTES = 18  # the length is part of the format; the two highest bytes are zero
_EMPTY = [FEATURE_LEVEL_MIN, 0, 0, 1, 0, 1, *(0 for _ in COUNTERS[6:])]


def read_head(view: View) -> Head:
    """Return the state's head row with its counters. In an empty state, image numbers and the changefeed start at 1."""
    row = view.get(HEAD)
    return Head(0, 0, _EMPTY) if row is None else decode_head(row)


def read_shared_head(view: View) -> Head:
    """Return the state's head row from a cache, since it seldom changes between reads. The caller must not modify
    it.
    """
    return _shared_head(view.get(HEAD))


def read_revision(view: View) -> int:
    """Return the registry-wide revision."""
    return _shared_head(view.get(HEAD)).revision


@functools.lru_cache(maxsize=1)
def _shared_head(row: bytes | None) -> Head:
    return Head(0, 0, _EMPTY) if row is None else decode_head(row)


def decode_head(row: bytes) -> Head:
    """Decode and verify the head row, which holds the state's counters and digest. Raises DamagedHead, and UnknownLevel
    if this release doesn't run at the state's feature level.
    """
    head = decode_any_head(row)
    if head.level < FEATURE_LEVEL_MIN:
        raise UnknownLevel(
            f"the state has feature level {head.level}, and this release needs {FEATURE_LEVEL_MIN}: run "
            "`raftreg level raise` with the previous release, or `raftreg migrate` with this one"
        )
    return head


def decode_any_head(row: bytes) -> Head:
    """Decode and verify a head row, even of a state that needs a migration. Raises DamagedHead, UnknownLevel."""
    packed = row[_CHECKSUM_BYTES:]
    if int.from_bytes(row[:_CHECKSUM_BYTES], "big") != zlib.crc32(packed):
        raise DamagedHead("it does not match its checksum")
    level, *fields = unpack(packed)
    if level > FEATURE_LEVEL:
        raise UnknownLevel(
            f"the state has feature level {level}, this release reads up to {FEATURE_LEVEL}: start a release that "
            f"supports feature level {level}; a downgrade needs a backup from before the level was raised"
        )
    applied, rows_digest, counters = fields
    return Head(applied, int.from_bytes(rows_digest, "little"), counters)


def write_head(view: View, head: Head) -> None:
    packed = pack([head.format, head.applied, head.rows_digest.to_bytes(_DIGEST_BYTES, "little"), head.counters()])
    view.put(HEAD, zlib.crc32(packed).to_bytes(_CHECKSUM_BYTES, "big") + packed)


# -- digest -------------------------------------------------------------------------------------------------------

DIGEST_VERSION = 1
# The prefix that is hashed with a row, by the length of its key. No key is empty, so a length byte of 0 means that a
# two-byte length follows.
_DIGEST_PREFIXES = tuple(
    bytes((DIGEST_VERSION, length) if length < 256 else (DIGEST_VERSION, 0, *divmod(length, 256)))
    for length in range(KEY_BYTES_MAX + 1)
)


def row_hash(key: bytes, value: bytes) -> int:
    """Return a row's contribution to the state's digest, which is a sum of such hashes modulo 2**128."""
    hashed = _new_hash()
    hashed.update(_DIGEST_PREFIXES[len(key)] + key + value)
    return int.from_bytes(hashed.digest(), "little")


def head_hash(head: Head) -> int:
    """Return the hash of the state's counters, which is added to the hashes of the rows to give the state's digest."""
    return row_hash(HEAD, pack(head.counters()))
