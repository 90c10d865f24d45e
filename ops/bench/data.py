"""Image data: one upload and one download at a single gateway, beside Glance, sha512 alone and nginx.

All read from the page cache, and the client compares every byte. The gateway syncs an upload; Glance does not.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from chaos.checkout import RUN_DIR
from chaos.cluster.ports import Reservation
from chaos.cluster.processes import Process
from chaos.cluster.readout import get
from ops.bench import glance, images_api, load, programs, targets
from ops.bench.load import DOWNLOAD, UPLOAD, System, Turn, Work
from ops.bench.targets import Comparison, Figures
from ops.measure.connections import Http
from ops.measure.stream_client import KnownBytes, Server
from ops.soak import peers
from zonegw.stores.file_writer import SYNC_BYTES, sync_and_uncache

SHA512, BARE, NGINX = "sha512 alone", "digests and file alone", "nginx"
_NGINX_CONFIGURATION = """daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
    sendfile on; access_log off; client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t;
    scgi_temp_path t;
    server { listen ADDRESS; root .; }
}
"""

Side = Callable[[], Iterator[tuple[Work, Turn]]]
"""Makes the measurements of one system in one turn."""


async def measure(figures: Figures, *, mib: int, turns: int, compares: bool) -> None:
    """Add the comparisons for an image of `mib` MiB. Raises RuntimeError for wrong bytes or digests."""
    async with contextlib.AsyncExitStack() as stack:
        known = KnownBytes(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))), mib)
        running = peers.running(peers=("a",), gateways={images_api.GATEWAY: images_api.ZONE})
        systems = [await images_api.gateway(await stack.enter_async_context(running))]
        bounds: dict[str, Side] = {SHA512: partial(_hashed, known, mib)}
        if compares:
            bounds[BARE] = partial(_hashed_and_written, known, mib)
            with figures.unless_missing(glance.NAME):
                systems.append(await stack.enter_async_context(glance.running()))
            with figures.unless_missing(NGINX):
                bounds[NGINX], figures.versions[NGINX] = await stack.enter_async_context(_nginx(known, mib))
        figures.versions |= {system.name: system.version for system in systems}
        sides = {system.name: partial(stored, system, known, mib) for system in systems} | bounds
        found = await in_turns(sides, turns)
    ratios_min = {glance.NAME: targets.UPLOAD_TO_GLANCE_MIN, SHA512: targets.UPLOAD_TO_SHA512_MIN}
    figures.add(Comparison(UPLOAD, 1, found[UPLOAD], {**ratios_min, BARE: None}))
    figures.add(Comparison(DOWNLOAD, 1, found[DOWNLOAD], {glance.NAME: None, NGINX: None}))


async def in_turns(sides: dict[str, Side], turns: int) -> dict[Work, dict[str, list[Turn]]]:
    found: dict[Work, dict[str, list[Turn]]] = {UPLOAD: {}, DOWNLOAD: {}}
    for number in range(turns + 1):  # the first is the warm-up
        for name in sides if number % 2 else reversed(sides):
            measured: list[tuple[Work, Turn]] = await asyncio.to_thread(list, sides[name]())
            for work, turn in measured if number else ():
                found[work].setdefault(name, []).append(turn)
    return found


def _turn(processes: Sequence[Process], mib: int, transfer: Callable[[], object]) -> Turn:
    """An operation is a MiB."""
    servers_s, own_s, began = load.cpu_s(processes), time.process_time(), time.monotonic()
    transfer()
    took_s, own_s = time.monotonic() - began, time.process_time() - own_s
    cpu_us = 1e6 * (load.cpu_s(processes) - servers_s) / mib
    return Turn(mib / took_s, 1000 * took_s, 0, cpu_us, load.memory_bytes(processes) / 2**20, own_s / took_s)


def _hashed(known: KnownBytes, mib: int) -> Iterator[tuple[Work, Turn]]:
    yield UPLOAD, _turn((), mib, partial(known.sha512, mib))


def _hashed_and_written(known: KnownBytes, mib: int) -> Iterator[tuple[Work, Turn]]:
    """What no upload can do without, from memory and side by side: md5, sha512 and a synced file."""

    def md5() -> None:
        digest = hashlib.md5(usedforsecurity=False)
        for chunk in known.chunks(mib):
            digest.update(chunk)

    def all_three() -> None:
        with ThreadPoolExecutor() as threads:
            digests = threads.submit(md5), threads.submit(known.sha512, mib)
            for chunk in known.chunks(mib):
                file.write(chunk)
                if file.tell() % SYNC_BYTES == 0:
                    sync_and_uncache(file.fileno())
            os.fsync(file.fileno())
            for digest in digests:
                digest.result()

    with tempfile.TemporaryFile(buffering=0, dir=known.path.parent) as file:
        yield UPLOAD, _turn((), mib, all_three)


def stored(system: System[Http], known: KnownBytes, mib: int) -> Iterator[tuple[Work, Turn]]:
    server = system.images
    assert server is not None
    image = server.create()
    yield UPLOAD, _turn(system.processes, mib, partial(server.upload, f"{image}/file", known, mib))
    server.check(image, known, mib)
    server.download(f"{image}/file", known, mib)  # into the page cache
    yield DOWNLOAD, _turn(system.processes, mib, partial(server.download, f"{image}/file", known, mib))
    server.ask("DELETE", image)


@contextlib.asynccontextmanager
async def _nginx(known: KnownBytes, mib: int) -> AsyncIterator[tuple[Side, str]]:
    """One process that serves the file of `known`, and its version. Raises Missing."""
    program = await asyncio.to_thread(install_nginx)
    base, port = known.path.parent, Reservation()
    (base / "nginx.conf").write_text(_NGINX_CONFIGURATION.replace("ADDRESS", port.address), encoding="utf-8")
    process = Process(NGINX, [str(program), "-p", str(base), "-c", "nginx.conf", "-e", "stderr"], log=base / "log")
    download = partial(Server(f"http://{port.address}").download, f"/{known.path.name}", known, mib)

    def sent() -> Iterator[tuple[Work, Turn]]:
        yield DOWNLOAD, _turn([process], mib, download)

    async def answers() -> bool:
        return await asyncio.to_thread(get, port.address, "/nginx.conf", None) is not None

    try:
        async with programs.serving([process], answers):
            yield sent, programs.run([program, "-v"]).partition("/")[2].strip()
    finally:
        port.release()


def install_nginx() -> Path:
    """Raises Missing."""
    return programs.find("nginx", "nginx", [RUN_DIR / "bin", Path("/usr/sbin")])
