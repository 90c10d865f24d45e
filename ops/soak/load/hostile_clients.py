"""Clients that do their worst: `python -m ops.soak.load.hostile_clients COUNT ADDRESS... [--tenant URL TOKEN]`.

COUNT connections without a credential go to each address in turn: silent ones, endless headers, wrong tokens, and TLS
handshakes without a certificate. A closed connection is opened again at once. With `--tenant`, one tenant also sends
expensive requests, reads no responses, and uploads a byte at a time. It prints "ready" when all are at work, and ends
with its input.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import cycle
from urllib.parse import urlsplit

import aiohttp
import uvloop

# These clients have another source address than the measured clients.
_FROM = ("127.0.0.2", 0)
_REPEAT_PAUSE_S = 0.05
_DRIP_S = 1.0
_READY_MAX_S = 5.0
_IMAGES = 300
_PROPERTIES = 60
_EXPENSIVE = (
    "/v2/images?limit=1000",
    "/v2/images?limit=1000&os_distro=none",
    "/v2/images?limit=1000&" + "&".join(["size_min=0"] * 60),
    "/v2/images?limit=1000&sort=size:asc,name:desc,status:asc",
)
_WRONG_TOKEN = b"GET /v2/images HTTP/1.1\r\nHost: x\r\nX-Auth-Token: wrong\r\n\r\n"

Attack = Callable[[str, int], Awaitable[None]]


async def _silent(host: str, port: int) -> None:
    reader, writer = await asyncio.open_connection(host, port, local_addr=_FROM)
    with contextlib.closing(writer):
        await reader.read()


async def _endless_header(host: str, port: int) -> None:
    _, writer = await asyncio.open_connection(host, port, local_addr=_FROM)
    with contextlib.closing(writer):
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\nX-Long: ")
        while not writer.is_closing():
            writer.write(b"x")
            await writer.drain()
            await asyncio.sleep(_DRIP_S)


async def _wrong_tokens(host: str, port: int) -> None:
    reader, writer = await asyncio.open_connection(host, port, local_addr=_FROM)
    with contextlib.closing(writer):
        writer.write(_WRONG_TOKEN)
        while await reader.read(1 << 16):
            writer.write(_WRONG_TOKEN)


async def _no_certificate(host: str, port: int) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(host, port, ssl=context, local_addr=_FROM)
    with contextlib.closing(writer):
        await reader.read()


async def _repeat(attack: Callable[..., Awaitable[object]], *arguments: object) -> None:
    while True:
        with contextlib.suppress(OSError, aiohttp.ClientError, TimeoutError):
            await attack(*arguments)
        await asyncio.sleep(_REPEAT_PAUSE_S)


# The hostile tenant.


async def _drips() -> AsyncIterator[bytes]:
    while True:
        yield b"x"
        await asyncio.sleep(_DRIP_S)


async def _unread(url: str, token: str) -> None:
    parts = urlsplit(url)
    loop = asyncio.get_running_loop()
    with socket.socket() as client:
        client.setblocking(False)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.bind(_FROM)
        await loop.sock_connect(client, (parts.hostname, parts.port))
        head = f"GET {_EXPENSIVE[0]} HTTP/1.1\r\nHost: x\r\nX-Auth-Token: {token}\r\n\r\n"
        await loop.sock_sendall(client, head.encode())
        await asyncio.sleep(3600)


async def _tenant(url: str, token: str, tasks: asyncio.TaskGroup) -> None:
    """Create large images, then start all attacks of one tenant."""
    connector = aiohttp.TCPConnector(limit=0, local_addr=_FROM)
    http = aiohttp.ClientSession(url, connector=connector, headers={"X-Auth-Token": token})
    large = {"disk_format": "raw", "container_format": "bare"} | {f"p{n}": "x" * 900 for n in range(_PROPERTIES)}

    async def create() -> str:
        async with http.post("/v2/images", json=large) as response:
            response.raise_for_status()
            return str((await response.json())["id"])

    async def ask(path: str) -> None:
        async with http.get(path) as response:
            await response.read()

    async def upload() -> None:
        image = await create()
        headers = {"Content-Type": "application/octet-stream"}
        async with http.put(f"/v2/images/{image}/file", data=_drips(), headers=headers) as response:
            await response.read()

    images = [await create() for _ in range(_IMAGES)]
    for number in range(20):
        tasks.create_task(_repeat(_unread, url, token))
        tasks.create_task(_repeat(upload))
        tasks.create_task(_repeat(ask, _EXPENSIVE[number % len(_EXPENSIVE)]))
        tasks.create_task(_repeat(ask, f"/v2/images/{images[number]}"))


async def main(count: int, addresses: list[str], tenant: list[str] | None) -> None:
    attacks: list[Attack] = [_silent, _endless_header, _wrong_tokens, _no_certificate]
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    loop.add_reader(sys.stdin, ended.set)
    async with asyncio.TaskGroup() as tasks:
        if tenant is not None:
            await _tenant(tenant[0], tenant[1], tasks)
        for number, address in zip(range(count), cycle(addresses), strict=False):
            host, _, port = address.rpartition(":")
            attack = attacks[number // len(addresses) % len(attacks)]
            tasks.create_task(_repeat(attack, host, int(port)))
        await asyncio.sleep(_READY_MAX_S)
        print("ready", flush=True)
        await ended.wait()
        os._exit(0)  # no connection needs a proper end


if __name__ == "__main__":
    # Real attackers have their own machines: these take no CPU that another process of this session wants.
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int)
    parser.add_argument("addresses", nargs="+")
    parser.add_argument("--tenant", nargs=2)
    options = parser.parse_args()
    uvloop.run(main(options.count, options.addresses, options.tenant))
