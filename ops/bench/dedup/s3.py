"""SeaweedFS for a cluster, and a relay in front of it that counts one zone's requests and bytes."""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from chaos.cluster import seaweed
from chaos.cluster.cluster import Cluster
from chaos.cluster.ports import HOST, listens, split
from chaos.cluster.processes import Process
from ops.bench import programs
from zonegw.config.stores import S3Config

_USER = "zonegw"
_PIECE_BYTES = 1 << 20
# A client sends its next request after a response, so a request begins with a read of the relay.
_REQUEST = re.compile(rb"(GET|HEAD|PUT|POST|DELETE) /\S* HTTP/1\.1\r\n")


@dataclass(frozen=True)
class Traffic:
    """The traffic of a zone with S3: its requests by method, and its bytes including HTTP headers."""

    requests: Counter[str] = field(default_factory=Counter)
    read_bytes: int = 0
    written_bytes: int = 0

    def __add__(self, other: Traffic) -> Traffic:
        read = self.read_bytes + other.read_bytes
        written = self.written_bytes + other.written_bytes
        return Traffic(self.requests + other.requests, read, written)

    def __sub__(self, other: Traffic) -> Traffic:
        read = self.read_bytes - other.read_bytes
        written = self.written_bytes - other.written_bytes
        return Traffic(self.requests - other.requests, read, written)


class Relay:
    """Passes connections on to HOST:PORT. Any thread may read `traffic`."""

    def __init__(self, upstream: str) -> None:
        self._upstream = upstream
        self.traffic = Traffic()

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[str]:
        """Listen during the block, and yield the relay's HOST:PORT."""
        server = await asyncio.start_server(self._serve, HOST, 0, limit=_PIECE_BYTES)
        with contextlib.closing(server):
            yield f"{HOST}:{server.sockets[0].getsockname()[1]}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            responses, server = await asyncio.open_connection(*split(self._upstream), limit=_PIECE_BYTES)
            await asyncio.gather(
                self._forward(reader, server, is_request=True), self._forward(responses, writer, is_request=False)
            )

    async def _forward(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, *, is_request: bool) -> None:
        with contextlib.closing(sink), contextlib.suppress(OSError):
            while (piece := await source.read(_PIECE_BYTES)) and not sink.is_closing():
                if not is_request:
                    self.traffic += Traffic(read_bytes=len(piece))
                else:
                    request = _REQUEST.match(piece)
                    self.traffic += Traffic(Counter([request[1].decode()] if request else []), 0, len(piece))
                sink.write(piece)
                await sink.drain()


class Server:
    """A SeaweedFS process that serves S3 for a cluster. The constructor raises Missing if it is not installed."""

    def __init__(self, cluster: Cluster) -> None:
        self._directory = cluster.base / "s3"
        self._address = cluster.wiring.listen("s3")
        self._directory.mkdir()
        options = seaweed.configure(
            self._directory, {_USER: ["Admin"]}, secrets.token_hex(), lambda of: split(cluster.wiring.listen(of))[1]
        )
        command = [programs.installed("weed", "seaweedfs"), *options]
        self._process = Process("s3", command, log=cluster.base / "logs" / "s3.log", cwd=self._directory)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with programs.serving([self._process], lambda: asyncio.to_thread(listens, self._address)):
            yield
            await asyncio.to_thread(self._process.kill)  # after SIGTERM it goes on for many seconds

    @contextlib.asynccontextmanager
    async def bucket(self, name: str) -> AsyncIterator[tuple[dict[str, str], Relay]]:
        """Create a bucket. Yield the settings of a store that reaches it through a new relay, and that relay."""
        key = self._directory / "key"
        relay = Relay(self._address)
        direct = f"http://{self._address}"
        await seaweed.request_bucket(
            S3Config(name=name, endpoint=direct, bucket=name, access_key=_USER, secret_key_file=key), "PUT"
        )
        async with relay.listening() as address:
            place = {"type": "s3", "endpoint": f"http://{address}", "bucket": name}
            yield place | {"access_key": _USER, "secret_key_file": str(key)}, relay
