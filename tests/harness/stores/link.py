"""A link to a real store that can be slow, and can disturb chosen requests."""

import asyncio
import contextlib
import io
import re
from collections import Counter
from dataclasses import dataclass
from http.client import parse_headers
from urllib.parse import urlsplit

REQUEST_LINE = re.compile(rb"([A-Z]+ /\S*) HTTP/1\.1\r\n")


@dataclass
class Answer:
    """A response that replaces the store's. It is sent at once or, if `late`, after the store has done the request."""

    status: int
    body: str = ""
    late: bool = False

    def __bytes__(self):
        head = f"HTTP/1.1 {self.status} X\r\nConnection: close\r\nContent-Length: {len(self.body)}\r\n\r\n"
        return (head + self.body).encode()


class Link:
    """A TCP proxy to a store, which records requests and injects faults.

    `fault` gets "METHOD /target", and returns None, an Answer, "cut", "stall", "flip" or "cut answer".
    """

    def __init__(self, port):
        self.port = port
        self.url = ""
        self.bytes_per_s = None
        self.fault = lambda line: None
        self.asked = []
        self.headers = []
        self.tasks = set()
        self._wire = asyncio.Lock()

    def throttle(self, status):
        """Refuse each request four times before it passes. Logins pass."""
        seen = Counter()

        def fault(line):
            seen[line] += 1
            return Answer(status) if seen[line] % 5 and "/auth/" not in line else None

        self.fault = fault

    def once(self, pattern, fault):
        """Inject `fault` into the next request that matches. Return a list that is empty once that has happened."""
        pending = [fault]
        self.fault = lambda line: pending.pop() if pending and re.search(pattern, line) else None
        return pending

    async def _forward(self, piece, writer):
        if self.bytes_per_s:
            async with self._wire:
                await asyncio.sleep(len(piece) / self.bytes_per_s)
        writer.write(piece)
        await writer.drain()

    async def serve(self, requests, client):
        fault = None

        async def outward():
            nonlocal fault
            while piece := await requests.read(1 << 17):
                if line := REQUEST_LINE.match(piece):
                    self.asked.append(line[1].decode())
                    self.headers.append(parse_headers(io.BytesIO(piece[line.end() :])))
                    fault = self.fault(self.asked[-1])
                if fault == "cut":
                    return
                if fault == "stall":
                    await asyncio.Event().wait()
                if fault == "flip" and not line:
                    piece = piece[:-1] + bytes([piece[-1] ^ 1])
                    fault = None
                if not isinstance(fault, Answer) or fault.late:
                    await self._forward(piece, store)
                elif line:
                    client.write(bytes(fault))

        async def inward():
            while piece := await responses.read(1 << 17):
                if isinstance(fault, Answer) and not piece.startswith(b"HTTP/1.1 100"):
                    return client.write(bytes(fault))
                await self._forward(piece, client)
                if fault == "cut answer" and len(piece) > 2000:
                    break
            return None

        responses, store = await asyncio.open_connection("127.0.0.1", self.port)
        directions = [asyncio.create_task(forward()) for forward in (outward, inward)]
        self.tasks.update(directions)
        await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
        client.close()
        store.close()


@contextlib.asynccontextmanager
async def linked(url, tls=None):
    """Run a `Link` to the server at `url` during the block, and yield it."""
    link = Link(urlsplit(url).port)
    server = await asyncio.start_server(link.serve, "127.0.0.1", 0, ssl=tls, backlog=1024)
    link.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield link
    finally:
        server.close()
        for task in link.tasks:
            task.cancel()
        await asyncio.gather(*link.tasks, return_exceptions=True)
