"""A worker with many simulated gateways: `python -m ops.soak.load.uplink_crowd ZONES CONFIG AUTHORITY NUMBER...`.

Each is a gateway's real uplink, with default limits and its own certificate, and asks of the registry what a gateway
asks. It has no database: it counts the changes that it gets, and prefetches a base image without moving data.
Requests are {"do": a method of `Crowd`, **arguments}.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import sys
import time
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from itertools import count, cycle
from pathlib import Path
from typing import Any, TypeVar

import uvloop

from ops.soak.images import image
from raftreg.credentials import certificates
from raftreg.credentials.revocations import RevocationList
from raftreg.model.public_images import LOCATIONS_MAX, Holdings, is_base_image
from raftreg.protocol import wire
from raftreg.service.backoff import Backoff
from zonegw.config import gateway as config
from zonegw.errors import RegistryAway
from zonegw.records import Handshake, Image, Location, Position, SessionOperation
from zonegw.sync.revocations import LEADER_EVERY_PERIODS
from zonegw.sync.uplink import Uplink

T = TypeVar("T")
CHANGES_PER_BACKUP = 3
_REPORT_S = 10.0
_BLOCK = 1000
_LAG_EVERY = 97
_STATUS = {
    "state": "online", "staleness_s": 0.25, "queue_depth": 0, "parked": 0, "runway_s": 86_400, "ids_on_hand": 2000,
    "errors": [],
}  # fmt: skip


class Simulated:
    """One simulated gateway that has run before, in a cloud with `zones` zones."""

    def __init__(self, settings: config.Config, zones: int) -> None:
        self._settings = settings
        self.uplink = Uplink(settings)
        self.uplink.expect_zones(zones)
        self._session = str(uuid.uuid4())
        self._sequence = 0
        self._hash = wire.CHAIN_START
        self._number = 0
        self._up = asyncio.Event()
        self._writing = asyncio.Lock()
        self._has_feed = False
        self._digest = ""
        self.changes = self.feed_bytes = 0
        self._base_image: Image | None = None
        self._awaits_rollout = False
        self._published = asyncio.Event()
        self.heard_at = 0.0
        self.lags_s: list[float] = []
        self.degraded: list[list[float]] = []  # from, and until if it has ended
        self.uplink.on_link_change(self._link_changed)
        self.uplink.on_position(self._note_position)

    @property
    def is_online(self) -> bool:
        return bool(self.uplink.up and self._has_feed and self._number and self._digest)

    def _note_position(self, _position: Position, age_s: float) -> None:
        self.heard_at = time.monotonic() - age_s

    def _link_changed(self, up: bool) -> None:
        if not up:
            self.degraded.append([time.monotonic()])
        elif self.degraded:
            self.degraded[-1].append(time.monotonic())
        self._up.set()

    async def run(self, start: Position) -> None:
        await asyncio.gather(
            self.uplink.run_heartbeats(lambda: _STATUS),
            self._follow(start),
            self._open_session(),
            self._poll_revocations(),
            self._refresh_zones(),
        )

    async def _retry(self, call: Callable[[], Awaitable[T]]) -> T:
        backoff = Backoff(self._settings.limits.retry_delay_min_s, self._settings.limits.retry_delay_max_s)
        while True:
            try:
                return await call()
            except RegistryAway:
                await asyncio.sleep(backoff.next_s())

    async def _follow(self, start: Position) -> None:
        async for message in self.uplink.changes(start):
            self._has_feed = True
            if self._awaits_rollout and message["type"] == "change":
                self._note_rollout(message)
            if message["type"] == "change" and message["kind"] == "image":
                self.changes += 1
                if self.changes % _LAG_EVERY == 1:
                    self.lags_s.append(time.time() - message["time"] / 1e6)

    def _note_rollout(self, change: Mapping[str, Any]) -> None:
        self.feed_bytes += len(wire.pack({name: value for name, value in change.items() if name != "position"}))
        if "image" in change and is_base_image(change["image"]):
            self._base_image = change["image"]
            self._published.set()

    async def prefetch(self, transfer_s: float) -> None:
        """Wait for a base image in the feed, and send what a gateway sends before and after it fetches that."""
        self._awaits_rollout = True
        await self._published.wait()
        assert self._base_image is not None
        first = self._base_image
        zone = self._settings.zone
        number = first["number"]
        assert number is not None
        holdings: Holdings = {"prefetches": True, "held": [], "lacking": {}, "replaced": []}
        if zone != first["home_zone"]:
            await self._retry(lambda: self.uplink.report_holdings({**holdings, "lacking": {"fetching": [number]}}))
            await asyncio.sleep(transfer_s)
            if len(self._base_image["locations"]) < LOCATIONS_MAX:
                copy: Location = {**first["locations"][0], "zone": zone, "key": uuid.uuid4().hex}
                await self._retry(lambda: self.uplink.set_prefetched(first["uuid"], copy))
        await self._retry(lambda: self.uplink.report_holdings({**holdings, "held": [number]}))

    async def _open_session(self) -> None:
        await self._up.wait()
        uplink = self.uplink
        gateway = self._settings.gateway
        handshake: Handshake = {
            "gateway": gateway, "zone": self._settings.zone, "session": self._session, "highest_sequence": 0,
            "acked_sequence": 0, "acked_hash": self._hash, "epoch": 0, "epoch_began": 0, "highest_number": 0,
        }  # fmt: skip
        await self._retry(uplink.position)
        token = (await self._retry(lambda: uplink.open_session(handshake)))["token"]
        block = await self._retry(
            lambda: uplink.grant_block(gateway=gateway, session=self._session, size=_BLOCK, token=token)
        )
        self._number = block["first"]

    async def _refresh_zones(self) -> None:
        self._digest = (await self._retry(lambda: self.uplink.directory(self._digest or None))).digest or ""

    async def _poll_revocations(self) -> None:
        await self.uplink.revocations(RevocationList())
        await self._up.wait()
        for period in count():
            await self.uplink.revocations(RevocationList(), spare_leader=period % LEADER_EVERY_PERIODS > 0)
            await asyncio.sleep(self._settings.limits.zones_refresh_s)

    async def check(self) -> None:
        """Send the requests that a gateway sends to the leader every ten minutes."""
        await self._refresh_zones()
        await self.uplink.revocations(RevocationList())

    async def back_up(self) -> None:
        """Send the requests of one backup: create, upload, a delete, the check of the deleted data, and the
        confirmation.
        """
        async with self._writing:
            number = self._number
            zone = self._settings.zone
            self._number += 1
            fields: dict[str, Any] = image(number) | {"home_zone": zone, "number": number}
            named = {"uuid": fields["uuid"]}
            size = fields["attributes"]["size"]
            md5 = os.urandom(16).hex()
            sha512 = os.urandom(64).hex()
            place = {
                "zone": zone,
                "store": "default",
                "key": fields["uuid"],
                "size": size,
                "md5": md5,
                "sha512": sha512,
            }
            data = {"status": "active", "checksum": md5, "os_hash_algo": "sha512", "os_hash_value": sha512}
            await self._write({"op": "create_image", **fields})
            await self._write({"op": "update_image", "image": named, "set": data, "add_locations": [place]})
            await self._write({"op": "delete_image", "image": named})
            await self._retry(lambda: self.uplink.images_with_data([fields["uuid"]]))
            await self._retry(lambda: self.uplink.confirm_deletions([number]))

    async def _write(self, command: dict[str, Any]) -> None:
        self._sequence += 1
        payload = wire.pack(command)
        operation: SessionOperation = {"sequence": self._sequence, "previous_hash": self._hash, "payload": payload}
        results: Any = await self._retry(lambda: self.uplink.session_operations(self._session, [operation]))
        if "ok" not in results[0].get("ok", {}).get("result", {}):
            raise RuntimeError(f"the registry has refused {command['op']}: {results}")
        self._hash = wire.chain_hash(self._hash, payload)


class Crowd:
    """The gateways of this process. The caller limits the time of each method."""

    def __init__(self, gateways: Sequence[Simulated], tasks: asyncio.TaskGroup) -> None:
        self._gateways = gateways
        self._tasks = tasks
        self._round_robin = cycle(gateways)

    async def start(self, cursor: str) -> dict[str, Any]:
        """Start all gateways at the same moment, and wait until all are online."""
        for gateway in self._gateways:
            self._tasks.create_task(gateway.run(wire.parse_cursor(cursor)))
        return await self.settle(0)

    async def backups(self, rate: float, seconds: float, delay_s: float) -> dict[str, Any]:
        """Make `rate` backups per second, at each gateway in turn. Return when each backup began and ended."""
        spans: list[tuple[float, float]] = []

        async def timed(gateway: Simulated) -> None:
            since = time.monotonic()
            await gateway.back_up()
            spans.append((since, time.monotonic()))

        began = time.monotonic() + delay_s
        total = round(rate * seconds)
        async with asyncio.TaskGroup() as running:
            for number in range(total):
                await asyncio.sleep(began + number / rate - time.monotonic())
                running.create_task(timed(next(self._round_robin)))
        return {"spans": spans}

    async def expect_rollout(self, transfer_max_s: float) -> dict[str, Any]:
        """Have each gateway prefetch the next base image. The times of their transfers are spread evenly."""
        for place, gateway in enumerate(self._gateways):
            self._tasks.create_task(gateway.prefetch(transfer_max_s * place / len(self._gateways)))
        return {}

    async def check(self, gateways: int) -> dict[str, Any]:
        for _ in range(gateways):
            await next(self._round_robin).check()
        return {}

    def _report(self) -> None:
        states = Counter(
            "online" if gateway.is_online else (gateway.uplink.problem.text or "catching up")[:60]
            for gateway in self._gateways
        )
        print(
            f"simulated gateways, after {time.process_time():.0f} s of processor: {dict(states.most_common(4))}",
            file=sys.stderr,
        )

    async def settle(self, changes: int) -> dict[str, Any]:
        """Wait until all gateways are online, have received `changes` changes, and have had a new heartbeat confirmed.

        Return what has happened since the last call.
        """
        began = time.monotonic()
        gateways = self._gateways
        report_at = began + _REPORT_S
        while not all(
            gateway.is_online and gateway.changes >= changes and gateway.heard_at > began for gateway in gateways
        ):
            await asyncio.sleep(0.2)
            if time.monotonic() >= report_at:
                report_at += _REPORT_S
                self._report()
        found = {
            "repeated": sum(gateway.changes - changes for gateway in gateways),
            "feed_bytes": sum(gateway.feed_bytes for gateway in gateways),
            "degraded_s": [until - since for gateway in gateways for since, until in gateway.degraded],
            "lags_s": [lag_s for gateway in gateways for lag_s in gateway.lags_s],
        }
        for gateway in gateways:
            gateway.degraded = []
            gateway.lags_s = []
        return found


def names_of(number: int) -> tuple[str, str, str]:
    """Return the zone, the name and the endpoint of a gateway. No client connects to that endpoint."""
    return f"site{number}", f"gw{number}", f"https://gw{number}.example:9293"


def _settings(template: config.Config, authority: certificates.Authority, number: int) -> config.Config:
    """Issue a gateway's certificate, and return its configuration. Unlike `raftreg init`, this syncs no file."""
    assert template.tls is not None
    zone, gateway, endpoint = names_of(number)
    directory = template.data_dir / gateway
    directory.mkdir(parents=True)
    made = certificates.create_credentials(authority, certificates.Subject(gateway, "gateway", zone), ())
    tls = replace(template.tls, cert=directory / "cert.pem", key=directory / "key.pem")
    tls.cert.write_bytes(made.pem)
    tls.key.touch(0o600)
    tls.key.write_bytes(certificates.key_pem(made.key))
    return replace(template, zone=zone, gateway=gateway, advertise=endpoint, data_dir=directory, tls=tls)


async def _serve(zones: str, file: str, authority_dir: str, *numbers: str) -> None:
    template = config.load(Path(file))
    authority = certificates.load_authority(Path(authority_dir))
    gateways = [Simulated(_settings(template, authority, int(number)), int(zones)) for number in numbers]
    # A collection would stop all gateways at once, for as long as all of theirs together.
    gc.disable()
    async with asyncio.TaskGroup() as tasks:
        crowd = Crowd(gateways, tasks)
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            request = json.loads(line)
            async with asyncio.timeout(request.pop("limit_s")):
                print(json.dumps(await getattr(crowd, request.pop("do"))(**request)), flush=True)
        os._exit(0)  # thousands of connections need no orderly end


if __name__ == "__main__":
    logging.disable()  # uvloop logs an error for each connection that is closed while it receives
    uvloop.run(_serve(*sys.argv[1:]))
