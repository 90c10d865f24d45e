"""The registry's HTTP protocol: encodings, headers, cursors and the hash chain of sessions."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from typing import Any, NamedTuple

import msgpack
import msgspec
import orjson

from raftreg import errors

PREFIX = "/registry/v1"

MSGPACK = "application/msgpack"
JSON = "application/json"
NDJSON = "application/x-ndjson"

HEADER_CLUSTER = "X-Raftreg-Cluster"
HEADER_EPOCH = "X-Raftreg-Epoch"
HEADER_EXPECT = "X-Raftreg-Expect"
HEADER_REVISION = "X-Raftreg-Revision"
HEADER_APPLIED = "X-Raftreg-Applied"
HEADER_LEADER = "X-Raftreg-Leader"
HEADER_LEADER_URL = "X-Raftreg-Leader-Url"
HEADER_STALENESS = "X-Raftreg-Staleness"
HEADER_PEER = "X-Raftreg-Peer"
HEADER_ENDPOINTS = "X-Raftreg-Endpoints"
HEADER_DEADLINE_MS = "X-Raftreg-Deadline-Ms"
HEADER_WAIT_MS = "X-Raftreg-Wait-Ms"
HEADER_OWN = "X-Raftreg-Own"
HEADER_QUIET = "X-Raftreg-Quiet"
HEADER_COMPRESSION = "X-Raftreg-Compression"
HEADER_PAGE_ROWS = "X-Raftreg-Page-Rows"
HEADER_HOP = "X-Raftreg-Hop"
HEADER_FORWARDED_SUBJECT = "X-Raftreg-Forwarded-Subject"
HEADER_FORWARDED_ISSUED = "X-Raftreg-Forwarded-Issued"
HEADER_ZONE = "X-Raftreg-Zone"
HEADER_GATEWAY = "X-Raftreg-Gateway"
HEADER_USER = "X-Raftreg-User"
HEADER_PROJECT = "X-Raftreg-Project"
HEADER_REQUEST_ID = "X-Openstack-Request-Id"
HEADER_KEY = "Idempotency-Key"

BODY_TIMEOUT = "the body took too long to arrive"
"""The start of the BadRequest message for a body that arrived too slowly. Clients recognise it by this text.

The link is at fault, so the same request may succeed later.
"""

CHAIN_START = bytes(16)
"""The initial value of the hash chain over the operations in a gateway's session (`chain_hash`)."""

# Shared, because each new packer would allocate its large buffer again.
_PACKER = msgpack.Packer()
# Two to three times as fast as the msgpack package, but less strict: only for data that a peer has produced.
_encode_answer = msgspec.msgpack.Encoder().encode
_decode_answer = msgspec.msgpack.Decoder().decode
_CHAIN_BYTES = 16
_NUMBER_MAX = 2**63 - 1


class Cursor(NamedTuple):
    """A position in the changefeed: the cluster's epoch and a revision in it."""

    epoch: int
    revision: int

    def __str__(self) -> str:
        return f"{self.epoch}.{self.revision}"


def milliseconds(seconds: float) -> str:
    """Return a duration as the value of `HEADER_DEADLINE_MS` or `HEADER_WAIT_MS`, which is at least 1."""
    return str(max(1, int(seconds * 1000)))


def parse_cursor(text: str) -> Cursor:
    """Parse a changefeed cursor of the form EPOCH.REVISION. Raises BadRequest."""
    epoch, dot, revision = text.partition(".")
    # isdecimal alone accepts digits of other scripts.
    if dot and text.isascii() and epoch.isdecimal() and revision.isdecimal() and len(text) <= 40:
        cursor = Cursor(int(epoch), int(revision))
        if max(cursor) <= _NUMBER_MAX:
            return cursor
    raise errors.BadRequest(f"{text[:60]!r} is not a changefeed cursor; use EPOCH.REVISION, such as 1.4711")


def check_expected(expected: str | None, cluster_id: str, epoch: int) -> None:
    """Check that a peer's cluster and epoch are what the client expects. Raises WrongCluster, BadRequest.

    `expected` is the value of HEADER_EXPECT: a cluster ID, and optionally a space and the lowest acceptable epoch.
    """
    if not expected or expected == f"{cluster_id} {epoch}":
        return
    known, _, lowest = expected.partition(" ")
    if not (expected.isascii() and len(expected) <= 100 and (lowest or "0").isdecimal()):
        raise errors.BadRequest(f"{HEADER_EXPECT} must be a cluster ID, and optionally a space and an epoch")
    if known != cluster_id:
        raise errors.WrongCluster(
            f"the registry is cluster {cluster_id}, and this client belongs to {known}. If its peers started on empty "
            "disks, stop them, and attach their disks or run `raftreg restore`. To use the new cluster, whose IDs "
            "begin at 1, create a new client"
        )
    if epoch < int(lowest or 0):
        raise errors.WrongCluster(
            f"this peer is in epoch {epoch}, and the client has seen epoch {lowest}. Stop the peers that are left from "
            f"before a restore. If this is the restored registry, restore it again with --epoch {int(lowest) + 2}"
        )


def chain_hash(previous: bytes, payload: bytes) -> bytes:
    """Extend the hash chain of a gateway's session by one operation's payload, and return the new hash.

    Gateway and registry compare these hashes to detect that their histories of the session differ.
    """
    return hashlib.blake2b(previous + payload, digest_size=_CHAIN_BYTES).digest()


def pack(value: Any) -> bytes:
    """Encode a value as msgpack."""
    packed: bytes = _PACKER.pack(value)
    return packed


def unpack(data: bytes) -> Any:
    """Decode msgpack. Raises BadRequest."""
    try:
        return msgpack.unpackb(data, strict_map_key=True)
    except (ValueError, msgpack.exceptions.UnpackException, RecursionError, UnicodeDecodeError) as error:
        raise errors.BadRequest(
            f"the body is not msgpack: {str(error) or type(error).__name__}", code="bad_msgpack"
        ) from None


def to_json(value: Any) -> bytes:
    """Encode a value as JSON. Bytes become hexadecimal strings."""
    return orjson.dumps(value, default=_json_default)


def _json_default(value: Any) -> Any:
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value).hex()
    raise TypeError(f"{type(value).__name__} has no JSON form")


def from_json(data: bytes) -> Any:
    """Decode JSON. Raises BadRequest."""
    try:
        return orjson.loads(data)
    except orjson.JSONDecodeError as error:
        raise errors.BadRequest(f"the body is not JSON: {error}", code="bad_json") from None


def decode(data: bytes, content_type: str) -> Any:
    """Decode a body by its Content-Type: msgpack, otherwise JSON. Raises BadRequest."""
    return unpack(data) if content_type.startswith(MSGPACK) else from_json(data)


def encode(value: Any, *, as_msgpack: bool) -> bytes:
    """Encode a body as msgpack or JSON."""
    if not as_msgpack:
        return to_json(value)
    try:
        return _encode_answer(value)
    except TypeError:  # it takes no subclass of str, for example
        return pack(value)


def decode_answer(data: bytes, content_type: str) -> Any:
    """Decode the body of a peer's response, like `decode` but with a faster, less strict msgpack decoder."""
    if content_type.startswith(MSGPACK):
        with suppress(msgspec.DecodeError, ValueError, RecursionError, OverflowError):
            return _decode_answer(data)
    return decode(data, content_type)


def as_bytes(value: Any, name: str) -> bytes:
    """Return a binary field: bytes in msgpack, a hexadecimal string in JSON. Raises BadRequest."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        try:
            return bytes.fromhex(value)
        except ValueError:
            pass
    raise errors.BadRequest(f"{name} must be bytes (in JSON: a hexadecimal string)")


def embedded(encoded: bytes, *, as_msgpack: bool) -> Any:
    """Wrap an encoded value, so that `encode` copies it into a body as it is."""
    return msgspec.Raw(encoded) if as_msgpack else orjson.Fragment(encoded)


def encode_page(name: str, rows: list[bytes], rest: dict[str, Any], *, as_msgpack: bool) -> bytes:
    """Encode the map {name: [rows...], **rest} from encoded rows."""
    if not as_msgpack:
        tail = to_json(rest)[1:]
        return b'{"%s":[%s]%s%s' % (name.encode(), b",".join(rows), b"," if rest else b"", tail)
    packer = msgpack.Packer(autoreset=False)
    packer.pack_map_header(1 + len(rest))
    packer.pack(name)
    packer.pack_array_header(len(rows))
    tail = b"".join(pack(key) + pack(value) for key, value in rest.items())
    head: bytes = packer.bytes()
    return b"".join((head, *rows, tail))
