"""Fuzzes a listener with raw bytes: corrupt HTTP requests, TLS records and Raft frames."""

from __future__ import annotations

import asyncio
import contextlib
import random
import ssl
from collections.abc import Sequence

from chaos.fuzz.findings import Findings
from chaos.fuzz.frames import messages
from chaos.fuzz.values import Values
from raftreg.raft.messages import LENGTH, Message
from raftreg.storage.records import LogEntry

_CLIENTS = 16
_RESPONSE_WAIT_S = 0.05
_HTTP = (
    b"GET /v2/images?limit=1 HTTP/1.1\r\nHost: x\r\nX-Auth-Token: nobody\r\n\r\n",
    b"PUT /v2/images/00000000-0000-4000-8000-000000000001/file HTTP/1.1\r\nHost: x\r\nContent-Type: application/"
    b"octet-stream\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
    b"POST /registry/v1/images HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}",
    b"GET /zonegw/v1/data/00000000000000000000000000000000 HTTP/1.1\r\nHost: x\r\nRange: bytes=0-5\r\n\r\n",
    b"GET /healthcheck HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
)
_CLIENT_HELLO = bytes.fromhex("16030100c8010000c40303") + bytes(32) + bytes(157)
_MESSAGES = messages(1, LogEntry(b"\0x", 2, 1), "x")


async def send(
    name: str,
    address: str,
    contexts: Sequence[ssl.SSLContext | None],
    hello: Message,
    count: int,
    findings: Findings,
    chance: random.Random,
) -> None:
    """Open `count` connections to a listener, several at a time, and send one malformed input on each.

    Each uses a random entry of `contexts`, where None means no TLS. Responses are ignored: the listener only has to
    survive. `hello` is a Raft handshake message that a peer accepts.
    """
    host, _, port = address.rpartition(":")
    values = Values(chance)
    remaining = iter(range(count))

    async def client() -> None:
        for _ in remaining:
            findings.inputs[name] += 1
            context = chance.choice(contexts)
            with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
                reader, writer = await asyncio.open_connection(host, int(port), ssl=context)
                try:
                    writer.write(_input(values, hello))
                    async with asyncio.timeout(_RESPONSE_WAIT_S):
                        await reader.read(1000)
                finally:
                    writer.transport.abort()

    await asyncio.gather(*(client() for _ in range(_CLIENTS)))


def _input(values: Values, hello: Message) -> bytes:
    kind = values.chance.random()
    if kind < 0.5:
        return values.corrupt(values.chance.choice(_HTTP), values.chance.choice((1, 3, 10)))
    if kind < 0.6:
        return values.corrupt(_CLIENT_HELLO)
    frames = [hello if kind < 0.8 else values.mutate(hello), *values.chance.choices(_MESSAGES, k=3)]
    frames[1:] = map(values.mutate_repeatedly, frames[1:])
    bodies = [values.encoded(frame, as_msgpack=True) for frame in frames]
    packed = b"".join(LENGTH.pack(len(body)) + body for body in bodies)
    return packed if kind < 0.95 else values.corrupt(packed)
