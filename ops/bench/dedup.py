"""Daily backups in deduplicating stores, beside a plain store and restic.

Sizes are those of all files in a store. Nothing else runs while a transfer is timed. Every download is compared.
"""

import asyncio
import http.client
import json
import os
import re
import statistics
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Barrier
from typing import IO

from blake3 import blake3

from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import wait_until
from ops.bench import programs
from ops.bench.disk_series import Series, program
from ops.bench.targets import Figures, Target, rounded
from ops.measure.stream_client import Server
from ops.soak import peers

MIB = 1 << 20
# The deduplicating stores of each zone.
_STORES = {"fra": ("backups", "compressed", "fresh", "random"), "ams": ("backups",), "plain": ()}
_KEPT, _TIMED = 7, 3
_WAIT_S = 600.0


@dataclass(frozen=True)
class Size:
    """`compression` is that of the compressed qcow2. zlib, which Nova uses, takes six times as long."""

    days: int = 30
    disk_mib: int = 1024
    at_once: int = 300
    compression: str = "zstd"


def _pieces(file: Path) -> Iterator[bytes]:
    with file.open("rb") as opened:
        yield from iter(partial(opened.read, MIB), b"")


def _noise(seed: int, mib: int) -> Iterator[bytes]:
    return (blake3(f"{seed} {number}".encode()).digest(MIB) for number in range(mib))


def _compare(stream: IO[bytes], pieces: Iterable[bytes]) -> None:
    if any(stream.read(len(piece)) != piece for piece in pieces) or stream.read(1):
        raise RuntimeError("other bytes came than were stored")


def _bytes_in(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())


def _seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def _wait(condition: Callable[[], bool], what: str) -> None:
    if not wait_until(condition, _WAIT_S, 0.1):
        raise RuntimeError(f"not within {_WAIT_S:.0f} s: {what}")


class _Zone:
    """A single gateway, and its administrator as a client."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._name, gateway = name, f"{name}-1"
        self.directory, self._process = cluster.wiring.gateway_dir(gateway), cluster.processes[gateway]
        self._api = Server(cluster.zones[name].url, {"X-Auth-Token": cluster.wiring.admin_token(gateway)})
        with (self.directory / "zonegw.toml").open("a", encoding="utf-8") as file:
            for store in _STORES[name]:
                file.write(f'\n[[stores]]\nname = "{store}"\ntype = "filesystem"\ndirectory = "{store}"\n')
                file.write("deduplicate = true\n")

    def _connection(self) -> closing[http.client.HTTPConnection]:
        return closing(http.client.HTTPConnection(self._api.url.removeprefix("http://"), timeout=_WAIT_S))

    def upload(self, body: Iterable[bytes], store: str = "", disk_format: str = "qcow2", server: str = "one") -> str:
        """Returns the path of the new image."""
        attributes = {"disk_format": disk_format, "container_format": "bare", "instance_uuid": server}
        headers = {**self._api.headers, "Content-Type": "application/octet-stream"}
        headers |= {"X-Image-Meta-Store": f"{self._name}.{store}"} if store else {}
        with self._connection() as connection:
            as_json = {**self._api.headers, "Content-Type": "application/json"}
            connection.request("POST", "/v2/images", json.dumps(attributes), as_json)
            image: str = json.load(connection.getresponse())["self"]
            connection.request("PUT", f"{image}/file", body, headers)
            if (answer := connection.getresponse()).status != 204:
                raise RuntimeError(f"an upload got {answer.status} {answer.read(300)!r}")
        return image

    def download(self, image: str, pieces: Iterable[bytes]) -> None:
        with self._connection() as connection:
            connection.request("GET", f"{image}/file", headers=dict(self._api.headers))
            _compare(connection.getresponse(), pieces)

    def _metric(self, pattern: str) -> float:
        with self._connection() as connection:
            connection.request("GET", "/metrics", headers=dict(self._api.headers))
            text = connection.getresponse().read().decode()
        return sum(map(float, re.findall(rf"(?m)^zonegw_{pattern}(?:{{.*}})? (\S+)$", text)))

    def copy(self, image: str) -> float:
        """Fetch an image of another zone; returns the bytes that crossed the link, in both directions."""
        ask, store, counters = self._api.ask, f"{self._name}.backups", "interzone_(?:received|sent)_bytes_total"
        _wait(lambda: bool(ask("GET", f"/v2/images?status=active&id={Path(image).name}")["images"]), "the changefeed")
        before = self._metric(counters)
        ask("POST", f"{image}/import", {"method": {"name": "copy-image"}, "stores": [store]})
        _wait(lambda: store in ask("GET", image)["stores"].split(","), "the copy")
        if (after := self._metric(counters)) == before:
            raise RuntimeError("the gateway has counted no bytes on the link")
        return after - before

    def collect(self, images: list[str]) -> None:
        """Delete images, and wait for their space."""
        left = self._metric("dedup_images") - len(images)
        for image in images:
            self._api.ask("DELETE", image)
        _wait(lambda: self._metric("dedup_images") == left and not self._metric("dedup_sweeps_due"), "the collection")

    def night(self, store: str, servers: int) -> None:
        """Many servers send a backup of 1 MiB at once, then one of 2 MiB, and then download it."""
        together = Barrier(servers, timeout=_WAIT_S)

        def server(number: int) -> None:
            for day in range(2):
                together.wait()
                image = self.upload(_noise(number + 1, 1 + day), store, "raw", f"server {number:04}")
            together.wait()
            self.download(image, _noise(number + 1, 2))

        with ThreadPoolExecutor(servers) as threads:
            running = [threads.submit(server, number) for number in range(servers)]
            for one in running:
                one.add_done_callback(lambda ended: together.abort() if ended.exception() else None)
        if errors := {repr(one.exception()) for one in running if one.exception()}:
            raise RuntimeError(f"simultaneous backups failed: {sorted(errors)[:3]}")

    def peak_mib(self) -> float | None:
        status = Path(f"/proc/{self._process.identity and self._process.identity.pid}/status")
        found = re.search(r"VmHWM:\s+(\d+)", status.read_text(encoding="utf-8")) if status.exists() else None
        return None if found is None else int(found[1]) / 1024


class _Restic:
    """With its default settings."""

    def __init__(self, directory: Path) -> None:
        self.repository, password = directory / "restic", directory / "restic-password"
        password.write_text("bench", encoding="utf-8")
        options = f"--repo={self.repository}", f"--password-file={password}", f"--cache-dir={directory / 'cache'}"
        self._command = [program("restic", "restic"), "--quiet", *options]
        self.version = programs.run([self._command[0], "version"]).split()[1]
        programs.run([*self._command, "init"])

    def back_up(self, file: Path) -> None:
        programs.run([*self._command, "backup", "--force", file])

    def dump(self, file: Path) -> None:
        with subprocess.Popen([*self._command, "dump", "latest", str(file)], stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            _compare(process.stdout, _pieces(file))


class _Run:
    def __init__(self, cluster: Cluster, size: Size, figures: Figures) -> None:
        self._size, self._figures = size, figures
        self._restic, self._series = _Restic(cluster.base), Series(cluster.base, size.disk_mib)
        figures.versions["restic"] = self._restic.version
        self._fra, self._ams, self._plain = (_Zone(cluster, name) for name in _STORES)
        self._images: list[str] = []
        self._sizes: list[int] = []
        self._compressed_bytes = 0
        self._upload_s: list[tuple[float, float]] = []

    def measure(self) -> None:
        for left in reversed(range(self._size.days)):
            file = self._day(left)
        fra, days, size = self._fra, self._size.days, self._sizes[-1]
        self._ratio(f"{days} qcow2 backups stored ÷ the first one", self._stored("backups"), self._sizes[0], 1)
        restic = _bytes_in(self._restic.repository)
        self._ratio("the same ÷ restic", self._stored("backups"), restic, 1 / 3, needs_month=True)
        compressed = self._stored("compressed"), self._compressed_bytes
        self._ratio("as compressed qcow2 ÷ their sum", *compressed, 1 / 5, needs_month=True)
        sent = [self._ams.copy(image) for image in self._images[-2:]]
        self._ams.download(self._images[-1], _pieces(file))
        self._ratio("a further day on the WAN ÷ the image", sent[-1], size, 0.02)
        self._rates("upload of a further day ÷ a plain store", self._upload_s, 0.7)
        reads = (lambda: fra.download(self._images[-1], _pieces(file))), partial(self._restic.dump, file)
        turns = [(_seconds(reads[0]), _seconds(reads[1])) for _ in range(_TIMED)]
        self._rates(f"download of day {days} ÷ restic dump", turns, 1)
        fra.collect(self._images[:-_KEPT])
        fra.download(self._images[-1], _pieces(file))
        kept, fresh = self._stored("backups"), self._stored("fresh")
        self._ratio(f"the last {_KEPT} after collection ÷ a fresh store", kept, fresh, 1.3)
        self._memory("these backups")
        self._tenfold(10 * self._sizes[0] // MIB)
        for zone, store in ((fra, "random"), (self._plain, "")):
            zone.night(store, self._size.at_once)
        self._memory(f"{self._size.at_once} backups at once")

    def _day(self, left: int) -> Path:
        if self._images:
            self._series.next_day()
        file = self._series.export()
        self._sizes.append(file.stat().st_size)

        def back_up() -> None:
            self._images.append(self._fra.upload(_pieces(file), "backups"))

        work: list[Callable[[], None]] = [self._back_up_compressed, partial(self._restic.back_up, file)]
        if self._images and left < _TIMED:
            with file.open("rb") as written:
                os.fsync(written.fileno())
            self._upload_s.append((_seconds(back_up), _seconds(partial(self._plain.upload, _pieces(file)))))
        else:
            work.append(back_up)
        with ThreadPoolExecutor() as threads:
            running = [threads.submit(one) for one in work]
            if left < _KEPT:
                self._fra.upload(_pieces(file), "fresh")
            for one in running:
                one.result()
        print(f"  day {len(self._images)}: {rounded(self._stored('backups') / MIB)} MiB stored", flush=True)
        return file

    def _back_up_compressed(self) -> None:
        file = self._series.export(self._size.compression)
        self._compressed_bytes += file.stat().st_size
        self._fra.upload(_pieces(file), "compressed")

    def _tenfold(self, mib: int) -> None:
        first = self._fra.upload(_noise(0, mib), "random", "raw")
        self._ratio("random data stored ÷ their size", self._stored("random"), mib * MIB, 1.02)
        self._fra.collect([self._fra.upload(_noise(0, mib // 4), "random", "raw")])
        self._fra.download(first, _noise(0, mib))
        self._memory("image and store ten times as large")

    def _stored(self, store: str) -> int:
        return _bytes_in(self._fra.directory / store)

    def _add(self, target: Target) -> None:
        self._figures.targets.append(target)
        print(f"  {target.what}: {target.note}", flush=True)

    def _ratio(self, what: str, ours: float, other: float, most: float, *, needs_month: bool = False) -> None:
        """In a shorter series the first day outweighs the others."""
        figure = None if needs_month and self._size.days < Size.days else ours / other
        self._add(Target(what, figure, most, False, f"{rounded(ours / MIB)} and {rounded(other / MIB)} MiB"))

    def _rates(self, what: str, turns: list[tuple[float, float]], least: float) -> None:
        ours, other = (self._sizes[-1] / MIB / statistics.median(seconds) for seconds in zip(*turns, strict=True))
        self._add(Target(what, ours / other, least, True, f"{rounded(ours)} and {rounded(other)} MiB/s"))

    def _memory(self, when: str) -> None:
        what, ours, plain = f"peak MiB above a plain gateway: {when}", self._fra.peak_mib(), self._plain.peak_mib()
        more, note = (ours - plain, f"{ours:.0f} and {plain:.0f} MiB") if ours and plain else (None, "needs Linux")
        self._add(Target(what, more, 256, False, note))


async def measure(figures: Figures, size: Size) -> None:
    """Raises RuntimeError for wrong bytes."""
    gateways = {f"{zone}-1": zone for zone in _STORES}
    with figures.unless_missing("the series of backups"):
        async with peers.running(peers=("a",), gateways=gateways, gateways_run=False) as cluster:
            run = await asyncio.to_thread(_Run, cluster, size, figures)
            await asyncio.to_thread(cluster.start_gateways)
            await asyncio.to_thread(run.measure)
