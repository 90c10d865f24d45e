"""The bare server under load. No server on aiohttp can be faster, so it shows which targets can be reached at all."""

from __future__ import annotations

import contextlib
import importlib.metadata
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

from chaos.cluster.ports import HOST, Reservation
from chaos.cluster.processes import Process, python_command
from ops.bench import load, programs
from ops.bench.load import Reads, System, Work
from ops.measure import bare_server
from ops.measure.connections import Http, connect, expect, http_request
from raftreg.credentials import certificates

NAME = "empty aiohttp"
_REQUEST = http_request("GET", f"/images/{load.BLANK_UUID}", {})


@contextlib.asynccontextmanager
async def running(work: Work, *, has_tls: bool) -> AsyncIterator[System[Http]]:
    """Run the bare server as a system to compare with in one work. TLS is mutual. Raises Missing."""
    with tempfile.TemporaryDirectory(prefix="bench-") as name, contextlib.ExitStack() as stack:
        base = Path(name)
        port = Reservation()
        stack.callback(port.release)
        context = None
        if has_tls:
            subject = certificates.Subject("empty", "observer")
            tls = certificates.issue(certificates.create_authority("bench"), subject, base / "tls", [HOST])
            context = certificates.client_context(tls)
        server = Process(NAME, python_command(bare_server.__name__, port.port, base), log=base / "log")

        async def open_connections(count: int) -> list[Http]:
            return await connect(Http, port.address, context, count)

        async def is_ready() -> bool:
            with contextlib.suppress(OSError):
                (await open_connections(1))[0].close()
                return True
            return False

        reads = {} if has_tls else {work: Reads(port.address, [_REQUEST], bare_server.RESPONSE)}
        async with programs.serving([server], is_ready):
            yield System(
                NAME, importlib.metadata.version("aiohttp"), [server], open_connections, {work: _request}, reads=reads
            )


async def _request(connection: Http) -> None:
    response = await connection.request(_REQUEST)
    expect(response == bare_server.RESPONSE, "the fixed bytes", response)
