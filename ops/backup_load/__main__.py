"""`make backup-load`: the load of daily backups on a cluster.

Every server is backed up once a day, and its oldest backup is deleted. A million servers cause twelve creates and
twelve deletes per second, in real time or accelerated. Zones can be isolated meanwhile. The report is for capacity
planning: latencies before, during and after an outage, queues, runway, feed lag, disks and CPU use.

    make up ARGS=--proxied
    make backup-load ARGS='--servers 1000000 --seconds 600 --outage fra:120:180'
    make backup-load ARGS='--zones 4 --servers 2000 --keep 2 --speed 500 --seconds 520'      a cluster of its own

Without a running cluster, or with --zones, it starts one in .run/backup-load and stops it at the end.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import hashlib
import itertools
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
from rich.console import Console

from chaos.cluster.processes import ProcessError, cpu_s
from chaos.cluster.state_file import ClusterError
from chaos.workloads.images_api import OCTETS, ImagesApi
from ops.backup_load.figures import AFTER, OUTAGE, QUIET, LoadFigures, ZoneFigures
from ops.backup_load.schedule import DAY_S, Backup, Schedule
from ops.backup_load.target import Target, status_of, target
from ops.measure import runner
from ops.measure.driver import IN_FLIGHT_MAX, drive, meanwhile
from raftreg import errors
from raftreg.protocol import wire

SAMPLE_PERIOD_S = 1.0
DRAINED_MAX_S = 900.0
_POLL_S = 0.2


@dataclass(frozen=True)
class Outage:
    """A zone is isolated from `start_s` on, for `seconds` of real time."""

    zone: str
    start_s: float
    seconds: float


def outage(text: str) -> Outage:
    """Parse ZONE:START:SECONDS."""
    zone, start, seconds = text.split(":")
    return Outage(zone, float(start), float(seconds))


class BackupLoad:
    """One run of a schedule against a cluster."""

    def __init__(
        self, cluster: Target, schedule: Schedule, data_bytes: int, outages: Sequence[Outage], seconds: float
    ) -> None:
        self._cluster = cluster
        self._schedule = schedule
        self._outages = outages
        self._seconds = seconds
        self._data_bytes = data_bytes
        self._apis = {name: ImagesApi(zone) for name, zone in cluster.zones.items()}
        self._phases = dict.fromkeys(cluster.zones, QUIET)
        self._began = 0.0
        self.figures = LoadFigures({name: ZoneFigures() for name in cluster.zones})

    async def run(self) -> LoadFigures:
        async with contextlib.AsyncExitStack() as stack:
            for api in self._apis.values():
                await stack.enter_async_context(api)
            self._began = time.monotonic()
            before = await self._sample_registry()
            async with (
                meanwhile(self._watch()),
                meanwhile(self._back_up(), *map(self._run_outage, self._outages)) as load,
            ):
                await asyncio.gather(*load)
                self.figures.seconds = self._now()
                await self._wait_all_drained()
            await self._sample()
            self._record_registry_costs(before, await self._sample_registry())
        return self.figures

    def _now(self) -> float:
        return time.monotonic() - self._began

    # Backups.

    async def _back_up(self) -> None:
        """Begin each backup when it is due. With too many at once, later ones wait; the report shows this."""
        backups = itertools.takewhile(lambda backup: backup.due_s < self._seconds, self._schedule.backups())
        self.figures.asked = await drive(
            [self._run_backup] * IN_FLIGHT_MAX, backups, lambda backup: self._began + backup.due_s
        )

    async def _run_backup(self, backup: Backup) -> None:
        """Create and upload one backup, and delete the backup that it replaces."""
        self.figures.late_most_s = max(self.figures.late_most_s, self._now() - backup.due_s)
        if await self._request(backup, "create", "POST", "/v2/images", 201, json=self._body(backup)):
            self.figures.created += 1
            if self._data_bytes:
                path = f"/v2/images/{backup.uuid}/file"
                await self._request(backup, "upload", "PUT", path, 204, data=self._data(backup), headers=OCTETS)
        if backup.expired is not None:
            await self._request(backup, "delete", "DELETE", f"/v2/images/{backup.expired}", 204)

    def _body(self, backup: Backup) -> dict[str, str]:
        return {
            "id": backup.uuid, "name": f"daily backup {backup.day} of server {backup.server}", "disk_format": "raw",
            "container_format": "bare", "visibility": "private", "image_type": "backup", "backup_type": "daily",
            "instance_uuid": self._schedule.uuid_of(backup.server, -1),
        }  # fmt: skip

    def _data(self, backup: Backup) -> bytes:
        return hashlib.shake_128(backup.uuid.encode()).digest(self._data_bytes)

    async def _request(
        self, backup: Backup, kind: str, method: str, path: str, expected_status: int, **options: Any
    ) -> bool:
        """Send one request without retries, record its latency or failure, and return whether it succeeded."""
        zone = self.figures.zones[backup.zone]
        phase = self._phases[backup.zone]
        began = time.perf_counter()
        try:
            status = (await self._apis[backup.zone].request(method, path, **options)).status
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            zone.count_failure(phase, kind, type(error).__name__)
            return False
        if status != expected_status:
            zone.count_failure(phase, kind, str(status))
            return False
        zone.took[phase, kind].add(time.perf_counter() - began)
        return True

    # Outages.

    async def _run_outage(self, outage: Outage) -> None:
        """Isolate a zone as the outage says, reconnect it, and record how fast its queue drains."""
        await asyncio.sleep(outage.start_s)
        await self._cluster.isolate(outage.zone)
        self._phases[outage.zone] = OUTAGE
        await asyncio.sleep(outage.seconds)
        # Read before the link is back: a short queue can drain faster than the gateway responds.
        before = await status_of(self._apis[outage.zone]) or {}
        await self._cluster.reconnect(outage.zone)
        self._phases[outage.zone] = AFTER
        healed = self._now()
        await self._wait_drained(outage.zone)
        took = self._now() - healed
        depth = before.get("queue_depth", 0)
        self.figures.zones[outage.zone].drains.append(
            {"at_s": round(healed, 1), "pending": depth, "seconds": round(took, 1), "per_s": round(depth / took, 1)}
        )
        self._phases[outage.zone] = QUIET

    async def _wait_all_drained(self) -> None:
        await asyncio.gather(*(self._wait_drained(zone) for zone in self._apis))

    async def _wait_drained(self, zone: str) -> None:
        """Wait until the zone is online and the writes that were pending are drained."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAINED_MAX_S):
                while (await status_of(self._apis[zone]) or {}).get("state") != "online":  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)

    # Samples.

    async def _watch(self) -> None:
        while True:
            await self._sample()
            await asyncio.sleep(SAMPLE_PERIOD_S)

    async def _sample(self) -> None:
        revision = (await self._sample_registry()).get("revision")
        for name, api in self._apis.items():
            if (status := await status_of(api)) is not None:
                self._record_status(self.figures.zones[name], status, revision)

    def _record_status(self, zone: ZoneFigures, status: dict[str, Any], revision: int | None) -> None:
        now = self._now()
        zone.queue_depth.add(now, status["queue_depth"])
        zone.runway_s.add(now, status["runway_s"])
        zone.staleness_s.add(now, status["staleness_s"])
        zone.store_bytes.add(now, status["store_used_bytes"])
        if revision is not None and status["feed_position"] != "none":
            reached = wire.parse_cursor(status["feed_position"]).revision
            zone.behind_revisions.add(now, max(0, revision - reached))

    async def _sample_registry(self) -> dict[str, Any]:
        """Return the leader's status and the CPU time of each peer. Without a leader, return only the CPU times."""
        used = {peer: cpu_s(pid) for peer, pid in self._cluster.peers.items()}
        with contextlib.suppress(errors.RegistryError):
            return {**await self._cluster.registry.status(), "cpu_s": used, "at": self._now()}
        return {"cpu_s": used, "at": self._now()}

    def _record_registry_costs(self, before: dict[str, Any], after: dict[str, Any]) -> None:
        """Record the registry's CPU use and growth between two results of `_sample_registry`."""
        seconds = after["at"] - before["at"]
        self.figures.registry["cores_used"] = {
            peer: round((used - before["cpu_s"][peer]) / seconds, 3) for peer, used in after["cpu_s"].items()
        }
        if "db" in before and "db" in after and self.figures.created:
            grown = {name: after["db"][name] - before["db"][name] for name in ("used_bytes", "file_bytes")}
            self.figures.registry |= {
                "database_bytes_per_create": round(grown["used_bytes"] / self.figures.created),
                "database_grown_bytes": grown["used_bytes"], "database_file_grown_bytes": grown["file_bytes"],
            }  # fmt: skip


# -- command line -------------------------------------------------------------------------------------------------


def parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m ops.backup_load.__main__",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--servers", type=int, default=100_000, help="servers with a daily backup (%(default)s)")
    parser.add_argument("--keep", type=int, default=7, help="stored backups of each server (%(default)s)")
    parser.add_argument("--speed", type=float, default=1.0, help="simulated seconds per real second (%(default)s)")
    parser.add_argument("--seconds", type=float, help="real seconds; default: one simulated day")
    parser.add_argument("--data-kib", type=int, default=0, help="KiB of data in each backup; default: none")
    parser.add_argument("--zones", type=int, metavar="N", help="start another cluster with N zones")
    parser.add_argument("--outage", type=outage, action="append", default=[], metavar="ZONE:START:SECONDS")
    parser.add_argument("--seed", type=int, default=1, help="equal seeds cause equal loads (%(default)s)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the report with all samples to FILE")
    return parser


async def _run(options: argparse.Namespace) -> LoadFigures:
    async with target(options.zones) as cluster:
        if unknown := [outage.zone for outage in options.outage if outage.zone not in cluster.zones]:
            raise ClusterError(f"there is no zone {unknown[0]}; there are: {', '.join(cluster.zones)}")
        schedule = Schedule(
            options.servers, options.keep, tuple(cluster.zones), options.seed, options.speed, cluster.salt
        )
        seconds = options.seconds or DAY_S / options.speed
        return await BackupLoad(cluster, schedule, options.data_kib << 10, options.outage, seconds).run()


def main(arguments: Sequence[str]) -> int:
    """Run the load, and return the exit status: 0 if every request succeeded, 1 if some failed, 2 without a cluster."""
    options = parser().parse_args(arguments)
    try:
        figures = runner.run("backup-load", lambda: _run(options))
    except runner.EndedEarly as error:
        print(error, file=sys.stderr)
        return 2 if isinstance(error.__cause__, ClusterError | ProcessError) else 1
    console = Console()
    for table in figures.tables():
        console.print(table)
    if options.json:
        parameters = {name: value for name, value in vars(options).items() if name not in ("json", "outage")}
        parameters["outages"] = [vars(outage) for outage in options.outage]
        options.json.write_text(json.dumps({**parameters, **figures.document()}, indent=1), encoding="utf-8")
    return 1 if figures.failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
