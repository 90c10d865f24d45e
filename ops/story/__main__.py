"""`make run`: a registry and two zones, with faults and recovery. With ONCE=1 it ends after the table.

It runs real processes: three peers, a zone with one gateway, a zone with three behind a balancer, the OpenStack client
and a backup job. The checker counts lost and duplicated images. Then a zone with a week of backups is destroyed, and
the other one has them. Exit status 0 means that nothing was lost.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import random
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import aiohttp
from rich.console import Console
from rich.filesize import decimal
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table

from chaos.checker import history
from chaos.checker.acknowledged import check_acknowledged
from chaos.checker.history import History
from chaos.checker.results import Result
from chaos.checkout import RUN_DIR
from chaos.cluster import environment
from chaos.cluster.cluster import Cluster, Zone
from chaos.cluster.links import LinkError
from chaos.cluster.processes import ProcessError, until
from chaos.cluster.readout import registry_images
from chaos.cluster.state_file import ClusterError, cluster_lock, read_state, show, stop_remaining
from chaos.cluster.wiring import INIT_IMAGE_SETTINGS
from chaos.faults.kill import kill_under_load
from chaos.workloads.backup_job import BackupJob
from chaos.workloads.images_api import ImagesApi, ImagesApiError
from chaos.workloads.registry_load import RegistryLoad
from ops.dev import setup
from ops.story import week

BACKUPS = 300
BASE_IMAGE_BYTES = 8 * 1024 * 1024
# Backups that are downloaded while the zone is isolated.
DOWNLOADS = 10
# One step on a busy machine. The whole story takes less than two minutes.
STEP_TIMEOUT_S = 45.0
GLANCE_TIMEOUT_S = 60.0
# Pause between two status requests.
POLL_S = 0.1
# Pause between two attempts of the write that shows when a zone accepts writes again.
PROBE_EVERY_S = 0.01
HOME = "ams"
AWAY = "fra"
AWAY_GATEWAYS = 3
RULE = f"rule set backups --property image_type=backup --from {HOME} --to {AWAY} --store {week.STORE}"


class StoryError(Exception):
    """A step failed. The message contains the observation, and the log to read."""


@dataclass
class Numbers:
    """Figures for the closing table."""

    gateway_failover_s: float = 0.0
    failover_s: float = 0.0
    registry_away_s: float = 0.0
    degraded_s: float = 0.0
    drain_s: float = 0.0
    feed_lag_s: float = 0.0
    uploaded_bytes: int = 0
    stored_bytes: int = 0
    sent_bytes: int = 0


class Story:
    """One run: its cluster, its history and its steps."""

    def __init__(self, cluster: Cluster, console: Console) -> None:
        self.cluster = cluster
        self.console = console
        self.seed = int.from_bytes(os.urandom(4))
        self.history = History(cluster.base / "history.jsonl")
        self.numbers = Numbers()
        self.home = ImagesApi(cluster.zones[HOME])
        self.away = ImagesApi(cluster.zones[AWAY])
        self.group = cluster.groups[AWAY]
        self.base_uuid = str(uuid.uuid4())
        self._base_file = cluster.base / "base.img"
        self._progress = Progress(
            TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn(), console=console
        )
        self._bar = self._progress.add_task(f"backups in {AWAY}", total=BACKUPS, start=False)
        self.job = BackupJob(
            self.away,
            f"{AWAY}-1",
            self.history,
            count=BACKUPS,
            seed=self.seed,
            on_done=lambda done: self._progress.update(self._bar, completed=done),
        )

    async def tell(self) -> Result:
        """Run all steps. Raises StoryError at the first that fails."""
        async with self.home, self.away:
            await self._upload_base_image()
            with self._progress:
                await self._back_up_under_faults()
            await self._check_other_zone()
            result = await self._check_acknowledged()
            await self._destroy_zone(await self._back_up_week())
            return result

    def _say(self, text: str) -> None:
        self.console.print(f"[bold cyan]•[/] {text}", highlight=False)

    async def _upload_base_image(self) -> None:
        self._say(f"[bold]A public base image[/] is uploaded in {HOME} with the unmodified glance command.")
        data = random.Random(self.seed).randbytes(BASE_IMAGE_BYTES)
        self._base_file.write_bytes(data)
        sha512 = hashlib.sha512(data).hexdigest()
        create = self.history.invoke("glance", "create", uuid=self.base_uuid, gateway=f"{HOME}-1")
        upload = self.history.invoke("glance", "upload", uuid=self.base_uuid, sha512=sha512, size=len(data))
        names = ["--id", self.base_uuid, "--name", "base", "--disk-format", "raw", "--container-format", "bare"]
        await self._glance(
            HOME, "image-create", *names, "--visibility", "public", "--file", str(self._base_file), as_admin=True
        )
        made = await self.home.document(f"/v2/images/{self.base_uuid}")
        self.history.ok(create, number=made["os_glance_v1_id"])
        self.history.ok(upload)
        self._say(f"It has the image number [bold]{made['os_glance_v1_id']}[/]. No client in {AWAY} uses it yet.")

    async def _away_holds_base(self) -> bool:
        return AWAY in (await self.away.document(f"/v2/images/{self.base_uuid}"))["stores"].split(",")

    async def _download_base_image(self) -> None:
        copy = self.cluster.base / "base.copy"
        await self._glance(AWAY, "image-download", self.base_uuid, "--file", str(copy))
        self._check(
            copy.read_bytes() == self._base_file.read_bytes(),
            f"{AWAY} downloaded a base image that differs from the upload",
        )
        self._say(f"[bold green]The base image is downloaded in {AWAY}[/] for the first time, during the partition.")

    async def _back_up_under_faults(self) -> None:
        self._say(f"[bold]A backup job[/] in {AWAY}: {self.job.count} instance snapshots with data, several at once.")
        self._progress.start_task(self._bar)
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(self._watch_degraded())
            async with asyncio.TaskGroup() as job:
                job.create_task(self.job.run())
                await self._kill_gateway()
                await self._kill_leader()
                await self._restart_gateway()
                await self._stop_registry()
                await self._partition_zone()
            await self._heal_and_drain()
            watching.cancel()

    async def _kill_gateway(self) -> None:
        """Kill the zone's leading gateway at one sixth of the job. The other two go on."""
        leader = await asyncio.to_thread(self.group.wait_leader, STEP_TIMEOUT_S)
        await self.job.allow(self.job.count // 4)
        await self.job.reached(self.job.count // 6, STEP_TIMEOUT_S)
        self._say(f"During the job, {AWAY}'s [bold red]leading gateway, {leader}, is killed[/] (SIGKILL).")
        killed = time.monotonic()
        await asyncio.to_thread(self.cluster.kill, leader)
        await self._until(f"{AWAY} to accept a write", self._accepts_a_write, PROBE_EVERY_S)
        self.numbers.gateway_failover_s = pause_s = time.monotonic() - killed
        successor = await asyncio.to_thread(self.group.wait_leader, STEP_TIMEOUT_S)
        self._say(
            f"Gateway {successor} is the new leader. {AWAY} accepted no write for {pause_s:.2f} s; the backups "
            "continue."
        )

    async def _accepts_a_write(self) -> bool:
        try:
            return (await self.away.request("PUT", f"/v2/images/{self.job.uuids[0]}/tags/first")).status == 204
        except aiohttp.ClientError:
            return False

    async def _restart_gateway(self) -> None:
        dead = [peer for peer in self.group.peers if not self.cluster.processes[peer].running]
        await asyncio.to_thread(self.cluster.start_processes, dead)
        await asyncio.to_thread(self.group.wait_healthy, STEP_TIMEOUT_S)
        self._say(f"Gateway {', '.join(dead)} is started again and has caught up.")

    async def _kill_leader(self) -> None:
        """Kill the leader at one third of the job, and start it again at half."""
        await self.job.allow(self.job.count // 2)
        # One client that takes image numbers from the registry without pause shows when writes continue.
        load = RegistryLoad(self.cluster, seed=self.seed, clients=1, kinds=("allocate",), recorded=self.history)
        async with load:
            await self.job.reached(self.job.count // 3, STEP_TIMEOUT_S)
            leader = await asyncio.to_thread(self.cluster.wait_leader, STEP_TIMEOUT_S)
            self._say(f"The registry's [bold red]leader, peer {leader}, is killed[/] (SIGKILL).")
            self.numbers.failover_s = await kill_under_load(self.cluster, load, [leader])
            successor = await asyncio.to_thread(self.cluster.wait_leader, STEP_TIMEOUT_S)
            self._say(
                f"Peer {successor} is the new leader. The registry accepted no write for "
                f"{self.numbers.failover_s:.2f} s."
            )
            await self.job.reached(self.job.count // 2, STEP_TIMEOUT_S)
        await asyncio.to_thread(self.cluster.start_and_wait, leader, timeout_s=STEP_TIMEOUT_S)

    async def _stop_registry(self) -> None:
        """Run without a registry from half to two thirds of the job."""
        self._say("[bold red]The whole registry is stopped[/]. The backups continue.")
        began = time.monotonic()
        await asyncio.gather(*(asyncio.to_thread(self.cluster.stop_process, peer) for peer in self.cluster.peers))
        await self._until(f"{AWAY} to notice", lambda: self._is_state(self.away, "degraded"))
        await self.job.allow(2 * self.job.count // 3)
        await self.job.reached(2 * self.job.count // 3, STEP_TIMEOUT_S)
        self._say(f"{await self._pending()} writes wait in {AWAY}'s queue. The registry is started again.")
        await asyncio.to_thread(self.cluster.start_and_wait, *self.cluster.peers, timeout_s=STEP_TIMEOUT_S)
        self.numbers.registry_away_s = time.monotonic() - began

    async def _partition_zone(self) -> None:
        """Isolate the zone from two thirds to the end of the job."""
        await self._until(f"{AWAY} to copy the base image", self._away_holds_base)
        self._say(f"Meanwhile {AWAY} has copied the base image: a new zone holds all public images.")
        self._say(f"[bold red]Zone {AWAY} is partitioned[/] from the registry and from {HOME}.")
        await asyncio.to_thread(self.cluster.isolate, AWAY, "reset")
        await self._until(f"{AWAY} to notice", lambda: self._is_state(self.away, "degraded"))
        await self.job.allow(self.job.count)
        await self.job.reached(self.job.count, STEP_TIMEOUT_S)
        status = await self.away.status()
        block = status["block"] or {}
        self._say(
            f"All {self.job.count} backups are complete. {AWAY} numbered the last ones from its own ID block, "
            f"{block.get('first')} to {block.get('last')}."
        )
        await self._download_base_image()
        await self._check_partitioned_zone()

    async def _check_partitioned_zone(self) -> None:
        """Check that the partitioned zone lists all images, and serves a sample of them."""
        listed = {image["id"] for image in await self.away.images()}
        missing = [image_id for image_id in (self.base_uuid, *self.job.uuids) if image_id not in listed]
        self._check(not missing, f"{AWAY} does not list {len(missing)} images while it is partitioned: {missing[:3]}")
        sample = random.Random(self.seed).sample(self.job.uuids, min(DOWNLOADS, len(self.job.uuids)))
        for image_id in (self.base_uuid, *sample):
            await self._download(self.away, image_id)
        self._say(
            f"Still partitioned, {AWAY} lists the base image and all backups, and serves {len(sample) + 1} downloads."
        )

    async def _heal_and_drain(self) -> None:
        self._say(f"[bold green]The partition ends.[/] {await self._pending()} queued writes are sent to the registry.")
        began = time.monotonic()
        pending = await self._pending()
        bar = self._progress.add_task("draining", total=pending)

        async def drained() -> bool:
            left = await self._pending()
            self._progress.update(bar, completed=max(0, pending - left))
            return left == 0

        await asyncio.to_thread(self.cluster.reconnect, AWAY)
        await self._until(f"{AWAY}'s queue to drain", drained)
        self.numbers.drain_s = time.monotonic() - began

    async def _check_other_zone(self) -> None:
        """Check that the other zone lists every backup, and can download one."""
        began = time.monotonic()

        async def all_listed() -> bool:
            return {image["id"] for image in await self.home.images()} >= set(self.job.uuids)

        await self._until(f"{HOME} to list every backup", all_listed)
        self.numbers.feed_lag_s = time.monotonic() - began
        image_id = random.Random(self.seed).choice(self.job.uuids)
        await self._until(f"{HOME} to know where {AWAY}'s data are", lambda: self._try_download(self.home, image_id))
        self._say(f"{HOME} lists every backup; it downloaded one from {AWAY}, and its sha512 matches.")

    async def _check_acknowledged(self) -> Result:
        """Compare the history with the registry and every gateway."""
        async with self.cluster.client(STEP_TIMEOUT_S) as registry:
            images = await registry_images(registry)
        zones = {HOME: await self.home.images()}
        for peer in self.group.peers:
            async with ImagesApi(Zone(self.group.url(peer), self.cluster.zones[AWAY].token)) as gateway:
                zones[peer] = await gateway.images()
        self.history.close()
        return check_acknowledged(history.read(self.history.path), images, zones)

    async def _back_up_week(self) -> dict[str, str]:
        """Upload a week of backups, wait until all are replicated, and return the sha512 of each by UUID."""
        self._say(f"[bold]A week of backups[/] of a server in {HOME}, with one replication rule:\n  raftreg {RULE}")
        await asyncio.to_thread(self.cluster.raftreg, *RULE.split(), "--config", self.cluster.wiring.registry)
        sent_before = (await self.away.status())["copied_link_bytes"]
        backups = await week.back_up(self.home, HOME, self.seed)
        async with self.cluster.client(STEP_TIMEOUT_S) as registry:

            async def replicated() -> bool:
                sums = (await registry.rules())["rules"]["backups"]
                return sums["images"] - sums["missing"] == len(backups)

            await self._until(f"the backups to reach {AWAY}", replicated)
        home = await self.home.status()
        numbers = self.numbers
        numbers.uploaded_bytes = home["dedup_uploaded_bytes"]
        numbers.stored_bytes = home["dedup_stored_bytes"]
        numbers.sent_bytes = (await self.away.status())["copied_link_bytes"] - sent_before
        self._say(
            f"{len(backups)} backups of {decimal(week.DISK_BYTES)} take [bold]{decimal(numbers.stored_bytes)}[/] on "
            f"disk. Copying them all to {AWAY} took [bold]{decimal(numbers.sent_bytes)}[/] of traffic."
        )
        return backups

    async def _destroy_zone(self, backups: dict[str, str]) -> None:
        self._say(f"[bold red]Zone {HOME} is destroyed[/]: its gateway is killed, its disk erased.")
        await asyncio.to_thread(self.cluster.kill, f"{HOME}-1")
        await asyncio.to_thread(shutil.rmtree, self.cluster.wiring.gateway_dir(f"{HOME}-1") / "data")
        for image_id, sha512 in backups.items():
            self._check(
                (await self.away.download(image_id))[0] == sha512,
                f"Backup {image_id} in {AWAY} differs from the upload",
            )
        self._say(f"[bold green]All {len(backups)} backups are downloaded in {AWAY}[/], each with the right sha512.")

    # Parts of steps.

    async def _glance(self, zone: str, *arguments: str, as_admin: bool = False) -> None:
        """Run the OpenStack client's glance command against a zone."""
        program = setup.CLIENTS.command("glance")
        if not program.exists():
            raise StoryError(f"There is no {program}. Start the demonstration with `make run`, which installs it.")
        place = self.cluster.zones[zone]
        token = self.cluster.wiring.admin_token(f"{zone}-1") if as_admin else place.token
        options = ["--os-image-api-version", "2", "--os-image-url", place.url, f"--os-auth-token={token}"]
        done = await asyncio.to_thread(
            subprocess.run,
            [str(program), *options, *arguments],
            env=environment.clean(os.environ),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=GLANCE_TIMEOUT_S,
            check=False,
        )
        output = done.stdout.decode("utf-8", "replace").strip()
        self._check(done.returncode == 0, f"`glance {arguments[0]}` in {zone} failed ({done.returncode}):\n{output}")

    async def _download(self, api: ImagesApi, image_id: str) -> None:
        """Download an image and record its checksum, which the checker compares."""
        operation = self.history.invoke("reader", "download", uuid=image_id)
        sha512, size = await api.download(image_id)
        self.history.ok(operation, sha512=sha512, size=size)

    async def _try_download(self, api: ImagesApi, image_id: str) -> bool:
        try:
            await self._download(api, image_id)
        except ImagesApiError:
            return False
        return True

    async def _pending(self) -> int:
        return int((await self.away.status())["queue_depth"])

    async def _is_state(self, api: ImagesApi, state: str) -> bool:
        try:
            return bool((await api.status())["state"] == state)
        except (aiohttp.ClientError, ImagesApiError):  # the gateway that was asked has just been killed
            return False

    async def _until(self, what: str, condition: Callable[[], Awaitable[bool]], every_s: float = POLL_S) -> None:
        """Wait for a condition. Raises StoryError after STEP_TIMEOUT_S."""
        try:
            await until(condition, STEP_TIMEOUT_S, every_s)
        except TimeoutError:
            raise StoryError(f"Waited {STEP_TIMEOUT_S:.0f} s for {what} without success.") from None

    @staticmethod
    def _check(holds: bool, otherwise: str) -> None:
        if not holds:
            raise StoryError(otherwise)

    async def _watch_degraded(self) -> None:
        """Add up the time in which the zone reports that it is degraded."""
        last = time.monotonic()
        while True:
            degraded = await self._is_state(self.away, "degraded")
            now = time.monotonic()
            self.numbers.degraded_s += degraded * (now - last)
            last = now
            await asyncio.sleep(POLL_S)


def table_of(result: Result, numbers: Numbers, longest_pause_s: float) -> Table:
    """Return the closing table."""
    table = Table(title="Acknowledged writes and final state", title_justify="left", show_header=False)
    table.add_column()
    table.add_column(justify="right")
    good = "green" if result.ok else "bold red"
    doubled = result.duplicate_numbers + result.duplicate_uuids
    rows = {
        "images acknowledged": str(result.acknowledged),
        "in the registry": str(result.in_registry),
        "lost": f"[{good}]{result.lost}",
        "duplicate IDs": f"[{good}]{doubled}",
        "other violated guarantees": f"[{good}]{result.violations - result.lost - doubled}",
        "checksums verified": str(result.checksums_verified),
        "longest pause of a backup client": f"{longest_pause_s:.2f} s",
        f"failover of a gateway in {AWAY}": f"{numbers.gateway_failover_s:.2f} s",
        "failover of the registry": f"{numbers.failover_s:.2f} s",
        "registry unreachable": f"{numbers.registry_away_s:.1f} s",
        f"{AWAY} degraded": f"{numbers.degraded_s:.1f} s",
        "time to drain the queue": f"{numbers.drain_s:.2f} s",
        f"changefeed lag, registry to {HOME}": f"{numbers.feed_lag_s:.2f} s",
        "a week of backups, uploaded": decimal(numbers.uploaded_bytes),
        f"stored in {HOME}": decimal(numbers.stored_bytes),
        f"sent to {AWAY}": decimal(numbers.sent_bytes),
    }
    for name, value in rows.items():
        table.add_row(name, value)
    return table


async def run(base: Path, console: Console, once: bool) -> int:
    """Start the cluster, run the story and print the table. Without `once`, keep the cluster running until Ctrl-C."""
    cluster = Cluster(
        base, proxied=True, groups={AWAY: AWAY_GATEWAYS}, stores=week.STORES, image_settings=INIT_IMAGE_SETTINGS
    )
    began = time.monotonic()
    if task := asyncio.current_task():
        # asyncio handles Ctrl-C. SIGTERM ends the story in the same way.
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    try:
        console.print(f"Starting three registry peers, one gateway in {HOME}, three in {AWAY}, and proxies ...")
        await asyncio.to_thread(cluster.start)
        console.print(f"The clients of {AWAY} connect to {cluster.groups[AWAY].balancer.kind}.")
        if not once:
            await asyncio.to_thread(cluster.start_console)
            console.print(f"Watch it in a browser: {cluster.consoles['registry']}", highlight=False, soft_wrap=True)
        story = Story(cluster, console)
        result = await story.tell()
        console.print(table_of(result, story.numbers, story.job.longest_pause_s))
        for problem in result.problems:
            console.print(f"[bold red]{problem}[/]", highlight=False)
        console.print(f"Finished in {time.monotonic() - began:.0f} s. History: {story.history.path}", highlight=False)
        if not once:
            console.print(f"{HOME} starts again with an empty disk, and recovers its data from {AWAY}.")
            await asyncio.to_thread(cluster.start_and_wait, f"{HOME}-1")
            await _serve(cluster, console)
        return 0 if result.ok else 1
    finally:
        await asyncio.to_thread(cluster.stop)


async def _serve(cluster: Cluster, console: Console) -> None:
    """Print the URLs, and wait for Ctrl-C."""
    stop = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    console.print("Everything keeps running; [bold]Ctrl-C[/] ends it.")
    console.print(show(read_state(cluster.state_file) or {}), highlight=False, soft_wrap=True)
    await stop.wait()


def _error_messages(error: BaseException) -> list[str]:
    """Return the messages of an error, without the exception groups."""
    if isinstance(error, BaseExceptionGroup):
        return [line for inner in error.exceptions for line in _error_messages(inner)]
    known = (StoryError, ImagesApiError, ClusterError, ProcessError, LinkError)
    return [str(error) if isinstance(error, known) else f"{type(error).__name__}: {error}"]


def main(arguments: Sequence[str]) -> int:
    """Run the story in .run/story, and return the exit status: 0 if nothing was lost or duplicated."""
    if arguments:
        print("usage: [ONCE=1] python -m ops.story.__main__", file=sys.stderr)
        return 2
    environment.clean_own()
    console = Console()
    once = os.environ.get("ONCE", "0") not in ("", "0") or not (sys.stdin.isatty() and console.is_terminal)
    base = RUN_DIR / "story"
    try:
        with cluster_lock(RUN_DIR / "story.lock"):
            stop_remaining(base / "cluster.json")
            shutil.rmtree(base, ignore_errors=True)
            return asyncio.run(run(base, console, once))
    except KeyboardInterrupt:
        return 130
    except asyncio.CancelledError:
        return 128 + signal.SIGTERM
    except Exception as error:
        for line in _error_messages(error):
            console.print(f"[bold red]The demonstration failed:[/] {line}", highlight=False)
        console.print(f"Logs of all processes: {base / 'logs'}", highlight=False, soft_wrap=True)
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
