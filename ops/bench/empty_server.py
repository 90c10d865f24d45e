"""An aiohttp server that does nothing: every request gets the same bytes.

No server on aiohttp and uvloop can be faster in one process. So its row tells which targets can be reached at all.

    python -m ops.bench.empty_server PORT [TLS_DIRECTORY]
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import uvloop
from aiohttp import web

from chaos.cluster.ports import HOST, Reservation
from chaos.cluster.processes import Process, python_command
from ops.bench import load, programs
from ops.bench.connections import Http, connect, expect, http_request
from ops.bench.load import System, Work
from raftreg import certificates
from raftreg.config import TlsFiles

NAME = "empty aiohttp"
# About as long as an image.
_ANSWER = b"x" * 600
_REQUEST = http_request("GET", f"/images/{load.BLANK_UUID}", {})


@contextlib.asynccontextmanager
async def running(work: Work, *, has_tls: bool) -> AsyncIterator[System[Http]]:
    """A server that stands beside the others in the turns of this work. TLS is mutual. Raises Missing."""
    with tempfile.TemporaryDirectory(prefix="bench-") as name, contextlib.ExitStack() as stack:
        base, port = Path(name), Reservation()
        stack.callback(port.release)
        arguments, context = [port.address.rpartition(":")[2]], None
        if has_tls:
            subject = certificates.Subject("empty", "observer")
            tls = certificates.issue(certificates.create_authority("bench"), subject, base / "tls", [HOST])
            arguments.append(str(base / "tls"))
            context = certificates.client_context(tls)
        server = Process(NAME, python_command(__name__, *arguments), log=base / "log")

        async def connected(count: int) -> list[Http]:
            return await connect(Http, port.address, context, count)

        async def is_ready() -> bool:
            with contextlib.suppress(OSError):
                (await connected(1))[0].close()
                return True
            return False

        async with programs.serving([server], is_ready):
            yield System(NAME, importlib.metadata.version("aiohttp"), [server], connected, {work: _ask})


async def _ask(connection: Http) -> None:
    answer = await connection.ask(_REQUEST)
    expect(answer == _ANSWER, "the fixed bytes", answer)


async def _answer(_request: web.Request) -> web.Response:
    return web.Response(body=_ANSWER)


def main(arguments: Sequence[str]) -> None:
    port, *directory = arguments
    files = [Path(*directory, f"{name}.pem") for name in ("ca", "cert", "key")]
    tls = certificates.server_context(TlsFiles(*files)) if directory else None
    app = web.Application()
    app.router.add_get("/images/{image}", _answer)
    web.run_app(app, host=HOST, port=int(port), ssl_context=tls, access_log=None, loop=uvloop.new_event_loop())


if __name__ == "__main__":
    main(sys.argv[1:])
