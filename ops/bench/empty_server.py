"""The bare server under load. None on aiohttp can be faster, so its row tells which targets can be reached at all."""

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
    """A server that stands beside the others in the turns of this work. TLS is mutual. Raises Missing."""
    with tempfile.TemporaryDirectory(prefix="bench-") as name, contextlib.ExitStack() as stack:
        base, port = Path(name), Reservation()
        stack.callback(port.release)
        context = None
        if has_tls:
            subject = certificates.Subject("empty", "observer")
            tls = certificates.issue(certificates.create_authority("bench"), subject, base / "tls", [HOST])
            context = certificates.client_context(tls)
        server = Process(NAME, python_command(bare_server.__name__, port.port, base), log=base / "log")

        async def connected(count: int) -> list[Http]:
            return await connect(Http, port.address, context, count)

        async def is_ready() -> bool:
            with contextlib.suppress(OSError):
                (await connected(1))[0].close()
                return True
            return False

        reads = {} if has_tls else {work: Reads(port.address, [_REQUEST], bare_server.ANSWER)}
        async with programs.serving([server], is_ready):
            yield System(NAME, importlib.metadata.version("aiohttp"), [server], connected, {work: _ask}, reads=reads)


async def _ask(connection: Http) -> None:
    answer = await connection.ask(_REQUEST)
    expect(answer == bare_server.ANSWER, "the fixed bytes", answer)
