"""etcd under load: three members with mutual TLS on all links, and calls of its gRPC API at the leader.

The numbers of fields are those of etcd's rpc.proto and kv.proto.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import ssl
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from chaos.cluster.ports import HOST, Reservation
from chaos.cluster.processes import Process, until
from ops.bench import load, programs
from ops.bench.load import BATCH, BLANK_UUID, STORED, Missing, Numbers, System, new_uuid
from ops.dev import deps
from ops.measure.connections import Grpc, WrongResponse, connect, expect
from raftreg.config import TlsFiles
from raftreg.credentials import certificates

NAME = "etcd"
MEMBERS = ("a", "b", "c")
# About the size of an image's metadata.
VALUE_BYTES = 300
# About the size of a backup's metadata, with Nova's properties.
LARGE_VALUE_BYTES = 700
# The registry's listing indexes have nine keys for the benchmark's image.
_INDEXES = [b"index-%d/" % number for number in range(9)]
# The largest that etcd recommends. The default of 2 GiB could be reached in a long run.
QUOTA_BYTES = 8 << 30
PUT, _RANGE, _TXN = (f"/etcdserverpb.KV/{method}" for method in ("Put", "Range", "Txn"))
_STATUS = "/etcdserverpb.Maintenance/Status"
_BLANK = BLANK_UUID.encode()
_BLANK_NUMBER = b"#" * 16


def field(number: int, value: bytes) -> bytes:
    """Encode a Protocol Buffers field that holds bytes or a message."""
    length = len(value)
    encoded = bytearray([number << 3 | 2])
    while length > 0x7F:
        encoded.append(length & 0x7F | 0x80)
        length >>= 7
    return b"%s%c%s" % (encoded, length, value)


def _varint(data: bytes, offset: int) -> tuple[int, int]:
    """Decode the varint at an offset, and return its value and the offset after it."""
    value = shift = 0
    while data[offset] & 0x80:
        value = value | (data[offset] & 0x7F) << shift
        shift = shift + 7
        offset = offset + 1
    return value | data[offset] << shift, offset + 1


def integer_at(message: bytes, *path: int) -> int:
    """Return the integer at a path of field numbers in nested messages, or 0 if it is absent."""
    offset = 0
    while offset < len(message):
        tag, offset = _varint(message, offset)
        value, offset = _varint(message, offset)
        end = offset + value if tag & 7 == 2 else offset
        if tag >> 3 == path[0]:
            return integer_at(message[offset:end], *path[1:]) if path[1:] else value
        offset = end
    return 0


async def is_leader(connection: Grpc) -> bool:
    """Return whether the member at the other end is the leader."""
    status = await connection.call(_STATUS, b"")
    return integer_at(status, 4) == integer_at(status, 1, 2)  # leader, header.member_id


class _Requests:
    def __init__(self, addresses: Sequence[str], context: ssl.SSLContext) -> None:
        self._addresses = addresses
        self._context = context
        self._numbers = Numbers()
        self._leader = addresses[0]
        self.stored = [new_uuid() for _ in range(STORED)]
        self._to_read = itertools.cycle(self.stored)
        self._value = os.urandom(VALUE_BYTES)
        self._value_field = field(2, self._value)
        # A put with prev_kv returns the key's version, which counts its puts: one round of consensus, no conflicts.
        self._next_id = field(1, b"counter") + b"\x20\x01"
        self._before_key, _, self._after_key = field(2, field(2, self._put(self.stored[0]))).partition(self.stored[0])
        self._indexed = self._indexed_transaction()
        self._images = itertools.count()

    def _put(self, key: bytes) -> bytes:
        return field(1, key) + self._value_field

    async def find_leader(self) -> bool:
        for address in self._addresses:
            with contextlib.suppress(OSError, WrongResponse):
                (connection,) = await connect(Grpc, address, self._context, 1)
                with contextlib.closing(connection):
                    if await is_leader(connection):
                        self._leader = address
                        return True
        return False

    async def connect(self, count: int) -> list[Grpc]:
        self._numbers.clear()
        await until(self.find_leader, programs.START_MAX_S)
        return await connect(Grpc, self._leader, self._context, count)

    @contextlib.asynccontextmanager
    async def sharing(self, request: Callable[[Grpc], Awaitable[None]]) -> AsyncIterator[load.Client]:
        """Yield a client whose concurrent calls share one connection, as those of etcd's own client do."""
        (connection,) = await self.connect(1)
        with contextlib.closing(connection):
            yield partial(request, connection)

    async def put(self, connection: Grpc, key: bytes | None = None) -> None:
        response = await connection.call(PUT, self._put(key or new_uuid()))
        self._numbers.add(integer_at(response, 1, 3))  # header.revision

    async def put_batch(self, connection: Grpc) -> None:
        puts = b"".join([self._before_key + new_uuid() + self._after_key for _ in range(BATCH)])
        response = await connection.call(_TXN, puts)
        expect(integer_at(response, 2) == 1, "a transaction that succeeded", response)
        self._numbers.add(integer_at(response, 1, 3))

    async def put_large(self, connection: Grpc) -> None:
        response = await connection.call(PUT, field(1, new_uuid()) + field(2, os.urandom(LARGE_VALUE_BYTES)))
        self._numbers.add(integer_at(response, 1, 3))

    async def put_indexed(self, connection: Grpc) -> None:
        """Store an image as the registry does, if its UUID is unused: the image, its UUID and its index keys."""
        request = self._indexed.replace(_BLANK, new_uuid()).replace(_BLANK_NUMBER, b"%016d" % next(self._images))
        response = await connection.call(_TXN, request)
        expect(integer_at(response, 2) == 1, "a transaction that succeeded", response)
        self._numbers.add(integer_at(response, 1, 3))

    def _indexed_transaction(self) -> bytes:
        uuid_key = b"uuid/" + _BLANK
        is_unused = field(3, uuid_key) + b"\x20\x00"  # its version equals 0
        puts = [self._put(b"image/" + _BLANK_NUMBER), field(1, uuid_key) + field(2, _BLANK_NUMBER)]
        puts += [field(1, index + _BLANK_NUMBER) for index in _INDEXES]
        return field(1, is_unused) + b"".join(field(2, field(2, put)) for put in puts)

    async def allocate(self, connection: Grpc) -> None:
        self._numbers.add(integer_at(await connection.call(PUT, self._next_id), 2, 4))  # prev_kv.version

    async def read(self, connection: Grpc) -> None:
        key = next(self._to_read)
        response = await connection.call(_RANGE, field(1, key))
        expect(key in response and self._value in response, "the key and its value", response)


def install() -> Path:
    """Return the path of etcd, which the first call builds. Raises Missing."""
    try:
        deps.etcd()
    except deps.Skipped as reason:
        raise Missing(str(reason)) from None
    return deps.ETCD


def version(program: Path) -> str:
    return programs.run([program, "--version"]).split()[2]


def issue_certificate(base: Path, hosts: list[str]) -> TlsFiles:
    """Create an authority, and one certificate for all members and clients."""
    authority = certificates.create_authority("bench")
    # The role of an observer has the simplest certificate that is valid for a server and for a client.
    return certificates.issue(authority, certificates.Subject(NAME, "observer"), base / "tls", hosts)


@contextlib.asynccontextmanager
async def running() -> AsyncIterator[System[Grpc]]:
    """Run a new etcd cluster, and store the keys that reads use. Raises Missing."""
    program = await asyncio.to_thread(install)
    async with contextlib.AsyncExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        ports = {(name, use): Reservation() for name in MEMBERS for use in ("peer", "client", "http")}
        for port in ports.values():
            stack.callback(port.release)
        tls = issue_certificate(base, [HOST])
        urls = {key: f"https://{port.address}" for key, port in ports.items()}
        members = [
            Process(f"etcd-{name}", command, log=base / f"{name}.log", data_dir=base / name)
            for name, command in commands(program, base, urls, tls).items()
        ]
        requests = _Requests([ports[name, "client"].address for name in MEMBERS], client_context(tls))
        await stack.enter_async_context(programs.serving(members, requests.find_leader))
        # After SIGTERM, a leader would wait for a successor.
        for member in members:
            stack.callback(member.kill)
        (connection,) = await requests.connect(1)
        for key in requests.stored:
            await requests.put(connection, key)
        connection.close()
        works = {
            load.CREATE: requests.put, load.CREATE_BATCH: requests.put_batch, load.ID: requests.allocate,
            load.KEYED_ID: requests.allocate, load.READ: requests.read,
            load.INDEXED_CREATE: requests.put_indexed, load.SLOW_CREATE: requests.put,
            load.LARGE_PUT: requests.put_large,
        }  # fmt: skip
        shared = {
            load.SHARED_IDS: partial(requests.sharing, requests.allocate),
            load.SHARED_CREATES: partial(requests.sharing, requests.put),
        }
        yield System(NAME, version(program), members, requests.connect, works, shared=shared)


def commands(program: Path, base: Path, urls: dict[tuple[str, str], str], tls: TlsFiles) -> dict[str, list[str]]:
    """Return the command of each member.

    `urls` are by member and use: peer, client, http, and optionally advertised.
    """
    advertised = {name: urls.get((name, "advertised"), urls[name, "peer"]) for name in MEMBERS}
    shared = [
        "--initial-cluster=" + ",".join(f"{name}={advertised[name]}" for name in MEMBERS),
        f"--quota-backend-bytes={QUOTA_BYTES}", "--log-level=error",
    ]  # fmt: skip
    for side in ("", "peer-"):
        shared += [f"--{side}cert-file={tls.cert}", f"--{side}key-file={tls.key}"]
        shared += [f"--{side}trusted-ca-file={tls.ca}", f"--{side}client-cert-auth"]
    members = {}
    for name in MEMBERS:
        own = [
            f"--name={name}", f"--data-dir={base / name}",
            f"--listen-peer-urls={urls[name, 'peer']}", f"--initial-advertise-peer-urls={advertised[name]}",
            f"--listen-client-urls={urls[name, 'client']}", f"--advertise-client-urls={urls[name, 'client']}",
            # Otherwise etcd serves gRPC with TLS through Go's slower general HTTP server.
            f"--listen-client-http-urls={urls[name, 'http']}",
        ]  # fmt: skip
        members[name] = [str(program), *own, *shared]
    return members


def client_context(tls: TlsFiles) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=tls.ca)
    context.load_cert_chain(tls.cert, tls.key)
    context.set_alpn_protocols(["h2"])
    return context
