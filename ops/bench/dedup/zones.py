"""Zones of real processes for a measurement, and their administrator as a client."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import IO, Any

from chaos.cluster import process_trees
from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import wait_until
from ops.bench.dedup import s3
from ops.measure.stream_client import MIB, Server
from ops.soak import peers
from raftreg.service.settings import to_toml

HOME = "fra"
OTHER = "ams"
PLAIN = "plain"
STORE = "backups"
WAIT_S = 900.0
# Spot checks and the search for lost data send requests to S3 at a fixed rate, whatever is uploaded or deleted.
_NO_SEARCHES = {"lost_data_retry_s": 86_400, "lost_remote_pause_s": 86_400}
# A gateway is idle if it has sent no request to S3 for this long, and used less than this part of a core.
_IDLE_S = 1.5
_IDLE_CORES = 0.1


def pieces_of(file: Path) -> Iterator[bytes]:
    with file.open("rb") as opened:
        yield from iter(partial(opened.read, MIB), b"")


def compare(stream: IO[bytes], pieces: Iterable[bytes]) -> None:
    """Raise RuntimeError unless the stream consists of exactly these pieces."""
    if any(stream.read(len(piece)) != piece for piece in pieces) or stream.read(1):
        raise RuntimeError("other bytes came than were stored")


def bytes_in(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())


def wait(condition: Callable[[], bool], what: str) -> None:
    if not wait_until(condition, WAIT_S, 0.25):
        raise RuntimeError(f"not within {WAIT_S:.0f} s: {what}")


class Zone:
    """A single gateway, or the leader of a group. All methods block, and raise RuntimeError for a wrong response."""

    def __init__(self, cluster: Cluster, name: str, relay: s3.Relay | None) -> None:
        self.cluster = cluster
        self.name = name
        self._relay = relay
        self._gateway = cluster.groups[name].wait_leader() if name in cluster.groups else f"{name}-1"

    @property
    def _api(self) -> Server:
        wiring = self.cluster.wiring
        url = f"http://{wiring.listen(f'images-{self._gateway}')}"
        return Server(url, {"X-Auth-Token": wiring.admin_token(self._gateway)})

    def _connection(self) -> contextlib.closing[http.client.HTTPConnection]:
        return contextlib.closing(http.client.HTTPConnection(self._api.url.removeprefix("http://"), timeout=WAIT_S))

    def upload(self, body: Iterable[bytes], store: str = STORE, **attributes: str) -> str:
        """Create an image, upload `body` to `store`, and return the image's path."""
        attributes = {"disk_format": "raw", "container_format": "bare"} | attributes
        token = dict(self._api.headers)
        headers = token | {"Content-Type": "application/octet-stream", "X-Image-Meta-Store": f"{self.name}.{store}"}
        with self._connection() as connection:
            connection.request(
                "POST", "/v2/images", json.dumps(attributes), token | {"Content-Type": "application/json"}
            )
            if (response := connection.getresponse()).status != 201:
                raise RuntimeError(f"a create got {response.status} {response.read(300)!r}")
            image: str = json.load(response)["self"]
            connection.request("PUT", f"{image}/file", body, headers)
            if (response := connection.getresponse()).status != 204:
                raise RuntimeError(f"an upload got {response.status} {response.read(300)!r}")
        return image

    def download(self, image: str, pieces: Iterable[bytes]) -> None:
        """Download an image, and compare it with `pieces`."""
        with self._connection() as connection:
            connection.request("GET", f"{image}/file", headers=dict(self._api.headers))
            compare(connection.getresponse(), pieces)

    def has_copy(self, image: str) -> bool:
        found = self._api.request("GET", f"/v2/images?id={Path(image).name}")["images"]
        return any(f"{self.name}.{STORE}" in listed.get("stores", "").split(",") for listed in found)

    def copy(self, image: str) -> None:
        """Copy an image of another zone into STORE, and wait until it is there."""
        query = f"/v2/images?id={Path(image).name}&status=active"
        wait(lambda: bool(self._api.request("GET", query)["images"]), f"the image in {self.name}")
        order = {"method": {"name": "copy-image"}, "stores": [f"{self.name}.{STORE}"]}
        self._api.request("POST", f"{image}/import", order)
        wait(lambda: self.has_copy(image), f"the copy in {self.name}")

    def status(self) -> Any:
        return self._api.request("GET", "/zonegw/v1/status")

    def collect(self, images: Sequence[str]) -> None:
        """Delete images, and wait until garbage collection has ended."""
        left = self.status()["dedup_images"] - len(images)
        before = self.traffic
        for image in images:
            self._api.request("DELETE", image)
        wait(lambda: self.status()["dedup_images"] == left, "the removal of deleted images")
        self.settle()
        if self._relay and (self.traffic - before).requests.keys().isdisjoint({"DELETE", "POST"}):
            raise RuntimeError("the sweep has ended, and has deleted nothing in S3")

    def settle(self) -> None:
        """Wait for the work that the gateway does after it has responded."""

        def is_idle() -> bool:
            if self.status()["dedup_sweeps_due"]:
                return False
            cpu_s = self.cpu_s
            traffic = self.traffic
            time.sleep(_IDLE_S)
            is_quiet = self.cpu_s - cpu_s < _IDLE_CORES * _IDLE_S and self.traffic == traffic
            return is_quiet and not self.status()["dedup_sweeps_due"]

        wait(is_idle, f"an idle gateway in {self.name}")

    def stop_leader(self) -> str:
        """Stop the leader of the group, and go on with the next one. Return the name of the stopped gateway."""
        self.cluster.stop_process(stopped := self._gateway)
        self._gateway = self.cluster.groups[self.name].wait_leader()
        self.cluster.wait_ready([self._gateway])
        return stopped

    def stored_bytes(self, store: str = STORE) -> int:
        """Return the bytes in a filesystem store."""
        return bytes_in(self.cluster.wiring.gateway_dir(self._gateway) / store)

    @property
    def traffic(self) -> s3.Traffic:
        return self._relay.traffic if self._relay else s3.Traffic()

    @property
    def link_bytes(self) -> float:
        """The bytes that have crossed the link to other zones, in both directions, without HTTP and TLS."""
        with self._connection() as connection:
            connection.request("GET", "/metrics", headers=dict(self._api.headers))
            text = connection.getresponse().read().decode()
        return sum(map(float, re.findall(r"(?m)^zonegw_interzone_(?:received|sent)_bytes_total\S* (\S+)$", text)))

    @property
    def pid(self) -> int:
        identity = self.cluster.processes[self._gateway].identity
        assert identity is not None
        return identity.pid

    @property
    def cpu_s(self) -> float:
        """The CPU seconds of all processes of the gateway, or 0 on other systems than Linux."""
        return process_trees.cpu_s([self.pid])


async def run_in(
    zones: Mapping[str, Sequence[str]], work: Callable[..., None], *, in_s3: bool = False, gateways: int = 1
) -> None:
    """Start zones with these stores, and call `work` with a `Zone` for each, in a thread. Raises Missing.

    All zones but PLAIN deduplicate. A rule copies the images of HOME with `image_type=backup` to OTHER. `in_s3` is for
    zones with one store.
    """
    groups = dict.fromkeys(zones, gateways) if gateways > 1 else None
    options: dict[str, Any] = {
        "gateways": {f"{zone}-1": zone for zone in zones},
        "groups": groups,
        "gateway_limits": _NO_SEARCHES,
    }
    async with (
        peers.running(peers=("a",), gateways_run=False, **options) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        relays: dict[str, s3.Relay] = {}
        for zone in zones:  # the benchmarks measure garbage collection right after a delete
            _append(cluster, zone, "[deletion]", {"backups_delay_h": 0})
        if in_s3:
            await stack.enter_async_context((server := s3.Server(cluster)).running())
        for zone, stores in zones.items():
            for store in stores:
                place = {"type": "filesystem", "directory": store}
                if in_s3:
                    place, relays[zone] = await stack.enter_async_context(server.bucket(zone))
                _append(cluster, zone, "[[stores]]", {"name": store, **place, "deduplicate": zone != PLAIN})

        def start_and_work() -> None:
            cluster.start_gateways()
            if OTHER in zones:
                rule = ("backups", "--property", "image_type=backup", "--from", HOME, "--to", OTHER, "--keep", "0")
                cluster.raftreg("rule", "set", *rule, "--config", cluster.wiring.registry)
            work(*(Zone(cluster, zone, relays.get(zone)) for zone in zones))

        await asyncio.to_thread(start_and_work)


def _append(cluster: Cluster, zone: str, header: str, settings: Mapping[str, object]) -> None:
    for name in cluster.wiring.processes_of(f"{zone}-1"):
        with (cluster.wiring.gateway_dir(name) / "zonegw.toml").open("a", encoding="utf-8") as file:
            file.write(f"\n{header}\n{to_toml(settings)}")
