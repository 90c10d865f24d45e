"""A registry and two zones in this process, on which a test can run every recovery procedure."""

import asyncio
import contextlib
import io
import json
import re
import shutil
import subprocess
from types import SimpleNamespace

import aiohttp
import pytest
import zstandard

from chaos.cluster.tcp_proxy import Link
from raftreg.client.known_endpoints import KnownEndpoints
from tests.harness.gateway import WAIT_S, Zone, plain_tokens, settings, until
from tests.harness.group import Group
from tests.harness.registry import registry
from tests.harness.restoring import command
from zonegw.cli import main as zonegw_command
from zonegw.config import gateway as config
from zonegw.errors import DataUnavailable, NotFound
from zonegw.main import Gateway
from zonegw.stores.opening import open_data_store

QUICK = {
    "heartbeat_interval_s": 0.1, "retry_delay_min_s": 0.02, "retry_delay_max_s": 0.2, "retired_look_s": 0.2,
    "store_probe_keep_s": 0.2, "deletions_look_s": 0.5, "lost_data_retry_s": 1, "lost_remote_pause_s": 0.001,
    "far_garbage_retry_s": 0.5, "orphan_age_min_h": 1e-9, "uplink_deadline_s": 3, "registry_wait_max_s": 3,
}  # fmt: skip
FILES = '[[stores]]\nname = "default"\ntype = "filesystem"\ndirectory = "images"\n'


def copy(source, target):
    """Replace the directory `target` with a copy of `source`, and block the event loop meanwhile.

    Another process copies, because closing a file in this process would release LMDB's locks on it.
    """
    shutil.rmtree(target, ignore_errors=True)
    target.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cp", "-a", source, target], capture_output=True, check=False)  # temporary files may vanish
    assert target.is_dir()


def image_in(manifest):
    """Return the image UUID in a manifest, decoded as the documented format says."""
    index = manifest[-48 - int.from_bytes(manifest[-48:-44], "little") : -48]
    return json.loads(zstandard.ZstdDecompressor().decompressobj().decompress(index).partition(b"\n")[0])["image"]


class SingleZone:
    """A zone with one gateway. Its `uplink` leads to the registry, and other zones reach it through `link`."""

    DATABASE = ("data",)

    def __init__(self, directory, zone, cluster, http, store, options=None):
        self._settings = QUICK | (options or {})
        self.directory = directory
        self.zone = zone
        self._cluster = cluster
        self._http = http
        self._store = store
        self.uplink = Link(zone, cluster.url("a").removeprefix("https://"), "127.0.0.1:0")
        self.home = directory / "a"
        self.link = None
        self._gateway = None

    async def _options(self):
        await self._cluster.add_zones(self.zone)
        await self.uplink.enable()
        reachable = SimpleNamespace(urls=[f"https://{self.uplink.listen}"], tls=self._cluster.tls)
        return {"registry": reachable, "zone": self.zone, "more": self._store, **self._settings}

    async def set_up(self):
        advertised = settings(self.home, **await self._options()).advertise
        file = self.home / "zonegw.toml"
        self.link = Link(self.zone, advertised.removeprefix("https://"), "127.0.0.1:0")
        await self.link.enable()
        file.write_text(file.read_text().replace(advertised, f"https://{self.link.listen}"))
        await self.start()

    async def close(self):
        await self.stop()
        for link in filter(None, (self.uplink, self.link)):
            await link.disable()

    @property
    def role(self):
        """The object that has the zone's database and workers: the gateway, or in a group the role of gateway a."""
        return self._gateway

    @property
    def clients(self):
        return Zone(self._gateway, self._http, plain_tokens(self.home))

    async def start(self):
        self._gateway = await Gateway(config.load(self.home / "zonegw.toml")).__aenter__()

    async def stop(self):
        if gateway := self._gateway:
            self._gateway = None
            await gateway.__aexit__(None, None, None)
            if gateway.failed.done():  # as a process, it would have ended
                gateway.failed.result()

    async def status(self):
        return await self.clients.get("/zonegw/v1/status", user="root")

    async def zonegw(self, *arguments):
        """Run `zonegw ARGUMENT... --json` for this zone, and return the decoded output."""
        words = [*map(str, arguments), "--json", "--config", str(self.home / "zonegw.toml")]
        with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as errors:
            status = await asyncio.to_thread(zonegw_command.main, words)
        assert status == 0, out.getvalue() + errors.getvalue()
        return json.loads(out.getvalue())

    def save_database(self, name):
        for part in self.DATABASE:
            copy(self.home / part, self.directory / "saved" / name / part)

    async def start_from(self, name):
        """Start the stopped zone from the database saved as `name`, or from an empty database if that is None."""
        self._restore_database(name)
        await self.start()

    def _restore_database(self, name):
        for part in self.DATABASE:
            shutil.rmtree(self.home / part)
            if name is not None:
                copy(self.directory / "saved" / name / part, self.home / part)

    @contextlib.asynccontextmanager
    async def _bucket(self):
        configuration = config.load(self.home / "zonegw.toml")
        async with contextlib.aclosing(
            SimpleNamespace(aclose=(bucket := open_data_store(configuration.stores[0], configuration.limits)).close)
        ):
            yield bucket

    async def objects(self):
        """Return the content of the data store by object name, read without the gateway."""
        objects = {}
        if self._store.startswith(FILES):
            for path in self.directory.glob("*/images/??/*"):
                with contextlib.suppress(FileNotFoundError):
                    objects[path.name] = path.read_bytes()
            return objects
        async with self._bucket() as bucket:
            async for name, size, _ in bucket.names():
                with contextlib.suppress(DataUnavailable, NotFound):  # it was removed meanwhile
                    if re.match("[0-9a-f]{32}", name):
                        objects[name] = b"".join([piece async for piece in bucket.read(name, 0, size)])
        return objects

    async def replace_objects(self, objects):
        if self._store.startswith(FILES):
            for path in list(self.directory.glob("*/images/??/*")):
                path.unlink()
            for store in self.directory.glob("*/images"):
                for name, data in objects.items():
                    (store / name[:2]).mkdir(exist_ok=True)
                    (store / name[:2] / name).write_bytes(data)
            return

        async def body(data):
            yield data

        async with self._bucket() as bucket:
            for name in await self.objects():
                await bucket.delete(name)
            for name, data in objects.items():
                await bucket.write(name, body(data), len(data))


class GroupZone(SingleZone):
    """A zone with three gateways, each with all files. `start_from` recovers the group from a survivor that lags."""

    DATABASE = ("data", "group")

    async def set_up(self):
        self.group = Group(
            self.directory, self._http, "copies = 3\ncopies_min = 1\ndrain_max_s = 0.1", await self._options()
        )
        await self.group.bootstrap("a")
        await self._add_others()

    async def _add_others(self):
        for name in "bc":
            await self.group.add(name)

    @property
    def role(self):
        return self.group.gateway("a").roles.current

    @property
    def clients(self):
        return self.group["b"]

    async def start(self):
        for name in "abc":
            await self.group.start(name)
        await self._elect_first()

    async def _elect_first(self):
        await self.group.elect("a")
        await self.group.leader()
        await self.group.settled()

    async def stop(self):
        for name in sorted(self.group.running, reverse=True):
            await self.group.crash(name)

    async def start_from(self, name):
        await self.replace_objects(await self.objects())  # the survivor has all files
        self._restore_database(name)
        for lost in "bc":
            shutil.rmtree(self.directory / lost)
        if name is None:
            await self.group.bootstrap("a")
        else:
            await self.group.command("a", "recover", "--yes")
            await self.group.start("a")
            await self.group.leader()
        await self._add_others()

    async def rejoin(self, name):
        """Stop a gateway, delete its data, and let it rejoin the group. Gateway a leads afterwards."""
        await self.group.stop_and_wait(name)
        await self.group.elect()
        self.group.wipe(name)
        await self.group.command(name, "rejoin")
        await self.group.start(name)
        await self.group.settled()
        await self._elect_first()


class Peers:
    """The registry's peers, and their recovery procedures. No epoch number is used twice."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.names = list(cluster.configs)
        self.epoch = 1
        self._saved = cluster.directory.parent / "saved"

    async def start(self):
        for name in self.names:
            await self.cluster.start(name)
        rafts = [peer.raft for peer in self.cluster.peers.values()]
        await until(lambda: all(a.is_connected(b.name) for a in rafts for b in rafts if a is not b), "the links")
        max(rafts, key=lambda raft: raft.journal.last_index).core.set_election_deadline(0)
        await self.cluster.leader()

    async def save(self, name):
        """Create a backup called `name`, and copy the state of peer a for `recover`."""
        self._saved.mkdir(exist_ok=True)
        await command("backup", "create", self._saved / name, "--config", self.cluster.directory / "a")
        copy(self.cluster.directory / "a" / "store", self._saved / f"survivor of {self.epoch}")

    async def restore(self, name):
        """Restore all peers from the backup called `name`, in a new epoch."""
        await self.cluster.stop_all()
        directories = [self.cluster.directory / peer for peer in self.names]
        for directory in directories:
            shutil.rmtree(directory / "store")
        self.epoch += 2
        await command("restore", self._saved / name, *directories, "--yes", "--offline", "--epoch", self.epoch)
        await self.start()

    async def recover(self):
        """Recover the registry from peer a alone, in a new epoch.

        Peer a has the state last saved in this epoch, if any.
        """
        await self.cluster.stop_all()
        if (lagging := self._saved / f"survivor of {self.epoch}").exists():
            copy(lagging, self.cluster.directory / "a" / "store")
        await command("recover", "--from-survivor", self.cluster.directory / "a", "--yes", "--offline")
        await self.start()
        self.epoch += 2

    async def rejoin(self):
        """Delete the state of a follower, and wait until it has rejoined and votes."""
        name = max(set(self.names) - {await self.cluster.leader()})
        await self.cluster.stop(name)
        shutil.rmtree(self.cluster.directory / name / "store")
        await command("rejoin", self.cluster.directory / name)
        await self.cluster.start(name)
        await until(lambda: not self.cluster.peers[name].raft.recovering, "the peer to vote")


@contextlib.asynccontextmanager
async def recovery_site(directory, *, peers="a", has_group=False, store=FILES, deduplicates=False, options=None):
    """Run a registry and the zones fra and ams, and yield them as `registry`, `fra` and `ams`.

    `has_group`, `store` and `options`, which go to `settings`, apply only to ams.
    """
    more = "deduplicate = true\n" * deduplicates
    async with contextlib.AsyncExitStack() as stack:
        # A restored registry announces its own address, by which a zone would bypass the uplink that a test cuts.
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(KnownEndpoints, "learn", lambda _self, _text: False)
        cluster = await stack.enter_async_context(registry(directory, peers))
        connector = aiohttp.TCPConnector(force_close=True)
        http = await stack.enter_async_context(
            aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(WAIT_S))
        )
        fra = SingleZone(directory / "fra", "fra", cluster, http, FILES + more)
        ams = (GroupZone if has_group else SingleZone)(directory / "ams", "ams", cluster, http, store + more, options)
        for zone in (fra, ams):
            stack.push_async_callback(zone.close)
            await zone.set_up()
            await until(lambda zone=zone: zone.role.status.state == "online", "the first contact")
        yield SimpleNamespace(registry=Peers(cluster), fra=fra, ams=ams)
