"""Image data: one upload and one download at a single gateway, beside an earlier release, Glance and bounds.

All read from the page cache, and the client compares every byte. The gateway syncs an upload and verifies a
download; Glance does neither.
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
from ops.bench import baseline, glance, images_api, load, programs, targets
from ops.bench.load import DOWNLOAD, UPLOAD, System, Turn, Work
from ops.bench.targets import BASELINE, Comparison, Figures
from ops.measure.connections import Http
from ops.measure.stream_client import KnownBytes, Server
from ops.soak import peers
from zonegw.stores.file_writer import SYNC_BYTES, sync_and_uncache

SHA512 = "sha512 alone"
BARE = "digests and file alone"
NGINX = "nginx"
_NGINX_CONFIGURATION = """daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
    sendfile on; access_log off; client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t;
    scgi_temp_path t;
    server { listen ADDRESS; root .; }
}
"""

Side = Callable[[], Iterator[tuple[Work, Turn]]]
"""Makes the measurements of one system in one turn."""


async def measure(
    figures: Figures, *, mib: int, turns: int, compares: bool, commit: str = targets.BASELINE_COMMIT
) -> None:
    """Add the comparisons for an image of `mib` MiB, with `commit` as the earlier release.

    Raises RuntimeError for wrong bytes or digests.
    """
    async with contextlib.AsyncExitStack() as stack:
        known = KnownBytes(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))), mib)
        # The memory of a system includes its registry, and the earlier release has three peers.
        running = peers.running(
            peers=("a", "b", "c") if compares else ("a",), gateways={images_api.GATEWAY: images_api.ZONE}
        )
        systems = [await images_api.gateway(await stack.enter_async_context(running))]
        bounds: dict[str, Side] = {SHA512: partial(_measure_hash, known, mib)}
        if compares:
            bounds[BARE] = partial(_measure_hashes_and_write, known, mib)
            with figures.unless_missing(BASELINE):
                earlier = baseline.running(commit, images_api.gateway, has_gateway=True)
                systems.append(await stack.enter_async_context(earlier))
            with figures.unless_missing(glance.NAME):
                systems.append(await stack.enter_async_context(glance.running()))
            with figures.unless_missing(NGINX):
                bounds[NGINX], figures.versions[NGINX] = await stack.enter_async_context(_nginx(known, mib))
        figures.versions |= {system.name: system.version for system in systems}
        sides = {system.name: partial(measure_transfers, system, known, mib) for system in systems} | bounds
        found = await measure_in_turns(sides, turns)
    ratios_min = {glance.NAME: targets.UPLOAD_TO_GLANCE_MIN, SHA512: targets.UPLOAD_TO_SHA512_MIN}
    to_baseline = {BASELINE: targets.UPLOAD_TO_BASELINE_MIN} if compares else {}
    figures.add(Comparison(UPLOAD, 1, found[UPLOAD], {**ratios_min, BARE: None, **to_baseline}))
    others = {glance.NAME: targets.DOWNLOAD_TO_GLANCE_MIN, NGINX: None} | dict.fromkeys(to_baseline)
    figures.add(Comparison(DOWNLOAD, 1, found[DOWNLOAD], others))


async def measure_in_turns(sides: dict[str, Side], turns: int) -> dict[Work, dict[str, list[Turn]]]:
    """Measure the sides in alternating order, and return their turns by work and side."""
    found: dict[Work, dict[str, list[Turn]]] = {UPLOAD: {}, DOWNLOAD: {}}
    for number in range(turns + 1):  # the first is the warm-up
        for name in sides if number % 2 else reversed(sides):
            measured: list[tuple[Work, Turn]] = await asyncio.to_thread(list, sides[name]())
            for work, turn in measured if number else ():
                found[work].setdefault(name, []).append(turn)
    return found


def _measure_transfer(processes: Sequence[Process], mib: int, transfer: Callable[[], object]) -> Turn:
    """Measure one transfer of `mib` MiB. Each MiB counts as an operation."""
    servers_s = load.cpu_s(processes)
    own_s = time.process_time()
    began = time.monotonic()
    transfer()
    took_s = time.monotonic() - began
    own_s = time.process_time() - own_s
    cpu_us = 1e6 * (load.cpu_s(processes) - servers_s) / mib
    return Turn(mib / took_s, 1000 * took_s, 0, cpu_us, load.memory_bytes(processes) / 2**20, own_s / took_s)


def _measure_hash(known: KnownBytes, mib: int) -> Iterator[tuple[Work, Turn]]:
    yield UPLOAD, _measure_transfer((), mib, partial(known.sha512, mib))


def _measure_hashes_and_write(known: KnownBytes, mib: int) -> Iterator[tuple[Work, Turn]]:
    """Measure the least work of any upload: md5, sha512 and a synced file, in parallel and from memory."""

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
        yield UPLOAD, _measure_transfer((), mib, all_three)


def measure_transfers(system: System[Http], known: KnownBytes, mib: int) -> Iterator[tuple[Work, Turn]]:
    """Measure an upload to a system and a download from it, and delete the image."""
    server = system.images
    assert server is not None
    image = server.create()
    yield UPLOAD, _measure_transfer(system.processes, mib, partial(server.upload, f"{image}/file", known, mib))
    server.check(image, known, mib)
    server.download(f"{image}/file", known, mib)  # into the page cache
    yield DOWNLOAD, _measure_transfer(system.processes, mib, partial(server.download, f"{image}/file", known, mib))
    server.request("DELETE", image)


@contextlib.asynccontextmanager
async def _nginx(known: KnownBytes, mib: int) -> AsyncIterator[tuple[Side, str]]:
    """Serve the file of `known` with one nginx process, and yield its measurement and version. Raises Missing."""
    program = await asyncio.to_thread(install_nginx)
    base = known.path.parent
    port = Reservation()
    (base / "nginx.conf").write_text(_NGINX_CONFIGURATION.replace("ADDRESS", port.address), encoding="utf-8")
    process = Process(NGINX, [str(program), "-p", str(base), "-c", "nginx.conf", "-e", "stderr"], log=base / "log")
    download = partial(Server(f"http://{port.address}").download, f"/{known.path.name}", known, mib)

    def measure_download() -> Iterator[tuple[Work, Turn]]:
        yield DOWNLOAD, _measure_transfer([process], mib, download)

    async def responds() -> bool:
        return await asyncio.to_thread(get, port.address, "/nginx.conf", None) is not None

    try:
        async with programs.serving([process], responds):
            yield measure_download, programs.run([program, "-v"]).partition("/")[2].strip()
    finally:
        port.release()


def install_nginx() -> Path:
    """Return the path of nginx, which is installed if necessary. Raises Missing."""
    return programs.find("nginx", "nginx", [RUN_DIR / "bin", Path("/usr/sbin")])
