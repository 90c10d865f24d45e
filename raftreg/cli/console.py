"""`raftreg console`: serves the web console to a browser on this machine."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ipaddress
import re
import secrets
import signal
from pathlib import Path

from aiohttp import web

from raftreg import config
from raftreg.cli.connection import DONE, Commands, WrongUsage, add_command, client
from raftreg.console import page
from raftreg.console.local import build_local_app
from raftreg.service.handwritten_files import read_text

_EXAMPLES = """\
  raftreg console --config /srv/registry           then open the address that it prints
  raftreg console --token-file console-token       keep the address across restarts, as for a wall display
"""
_DESCRIPTION = (
    "It runs until Ctrl-C, reads the registry with your certificate, and changes nothing. The address contains a "
    "token: anyone with it can see the metadata of all images. For a browser on another machine, forward the port "
    "with `ssh -L`."
)
_LISTEN = "127.0.0.1:9595"
_TOKEN = re.compile(r"[A-Za-z0-9_-]{22,200}")
_SHUTDOWN_S = 1.0


def add(commands: Commands, summary: str) -> None:
    parser = add_command(commands, "console", summary, _console, description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("--listen", default=_LISTEN, metavar="HOST:PORT", help=f"a loopback address; default {_LISTEN}")
    parser.add_argument(
        "--token-file", type=Path, metavar="FILE", help="keep the token in this file, which is created if it is missing"
    )


def _console(arguments: argparse.Namespace) -> int:
    try:
        host, port = config.split_address(arguments.listen)
    except ValueError as error:
        raise WrongUsage(f"--listen: {error}") from None
    if not _is_loopback(host):
        raise WrongUsage(
            f"--listen {arguments.listen}: the console speaks plain HTTP, so it listens on loopback only, like "
            f"{_LISTEN}; from another machine use `ssh -L`"
        )
    asyncio.run(_serve(arguments, host, port, _token(arguments.token_file)))
    return DONE


def _is_loopback(host: str) -> bool:
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def _token(file: Path | None) -> str:
    """Return the console's access token: the content of `file`, which is created if missing, or else a random token.

    Raises WrongUsage if the file's token is malformed, or so short that it could be guessed.
    """
    token = secrets.token_urlsafe(24)
    if file is None:
        return token
    with contextlib.suppress(FileExistsError), file.open("x", encoding="ascii") as new:
        new.write(f"{token}\n")
    token = read_text(file).strip()
    if not _TOKEN.fullmatch(token):
        raise WrongUsage(f"{file} must hold 22 to 200 of the characters A-Z a-z 0-9 _ -; delete it to get a new token")
    return token


async def _serve(arguments: argparse.Namespace, host: str, port: int, token: str) -> None:
    stop = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    async with client(arguments) as registry:
        runner = web.AppRunner(build_local_app(registry, token), access_log=None, shutdown_timeout=_SHUTDOWN_S)
        await runner.setup()
        try:
            await _listen(runner, host, port)
            place = f"[{host}]" if ":" in host else host
            url = f"http://{place}:{runner.addresses[0][1]}{page.PATH}#token={token}"
            print(url if not arguments.json else f'{{"url":"{url}"}}', flush=True)
            await stop.wait()
        finally:
            await runner.cleanup()


async def _listen(runner: web.AppRunner, host: str, port: int) -> None:
    try:
        await web.TCPSite(runner, host, port).start()
    except OSError as error:
        raise config.ConfigError(f"{error.strerror}; choose another port or address with --listen") from None
