"""Two zones that replicate backups, and that a test can stop or partition."""

import contextlib
from types import SimpleNamespace

import pytest

from chaos.cluster.tcp_proxy import Link
from tests.harness.cli.in_process import output
from tests.harness.copies.replication import WITHOUT_RETENTION, backup
from tests.harness.gateway import PROMPT, running
from tests.harness.registry import until as until_registry
from zonegw.blobs.ledger import trash
from zonegw.cli import main as zonegw_command

QUICK = PROMPT | {"store_probe_keep_s": 0.1, "retry_delay_min_s": 0.02}
WEEK_S = 7 * 86_400


class Site:
    """The zones fra and ams, each with a link to the registry that can be cut. A stopped zone is None."""

    def __init__(self, directory, cluster, client):
        self.directory = directory
        self.cluster = cluster
        self.client = client
        self.fra = self.ams = None
        self.links = {
            zone: Link(zone, cluster.url("a").removeprefix("https://"), "127.0.0.1:0") for zone in ("fra", "ams")
        }
        self._stacks = {}
        self._options = {}

    async def start(self, zone, **options):
        self._options[zone] = options = self._options.get(zone, {}) | options
        await self.cluster.add_zones(zone)
        registry = SimpleNamespace(urls=[f"https://{self.links[zone].listen}"], tls=self.cluster.tls)
        stack = self._stacks[zone] = contextlib.AsyncExitStack()
        started = running(self.directory / zone, registry=registry, zone=zone, **QUICK | options)
        setattr(self, zone, await stack.enter_async_context(started))

    async def stop(self, zone):
        setattr(self, zone, None)
        if stack := self._stacks.pop(zone, None):
            await stack.aclose()

    async def restart(self, zone, **options):
        await self.stop(zone)
        await self.start(zone, **options)
        await getattr(self, zone).drained()

    async def rotate(self, day, server="server", **more):
        """Upload this day's backup in fra and delete the older ones, as Nova does with a rotation of 1. Return it."""
        image = await backup(self.fra, day, instance_uuid=server, **more)
        for old in (await self.backups(server))[1:]:
            assert await self.fra.status("DELETE", old["self"]) == 204
        return image

    async def backups(self, server):
        """Return a server's backups as fra lists them, newest first."""
        query = f"image_type=backup&instance_uuid={server}&sort_key=created_at&sort_dir=desc"
        return (await self.fra.get(f"/v2/images?{query}"))["images"]

    async def server(self, state, name="server"):
        """Wait until the registry reports the server in this state, and return the server's report."""

        async def has_state():
            return any(
                (row["server"], row["state"]) == (name, state) for row in (await self.client.servers())["servers"]
            )

        await until_registry(has_state, 60)
        return (await self.client.server(name))[0]

    def trashed(self):
        """Return for each image in the trash of ams, by UUID, whether it is a last copy."""
        rows = self.ams.gateway.blobs.ledger.trash.all(self.ams.gateway.store.committed())
        return {row["image"]["uuid"]: trash.is_last(row) for row in rows}

    async def serves(self, image, **options):
        """Wait until ams shows the image, and return the data that ams serves for it."""

        async def is_shown():
            return await self.ams.status("GET", image["self"], **options) == 200

        await until_registry(is_shown, 60)
        return await self.ams.data(image, **options)

    async def zonegw(self, *arguments, status=0):
        """Run `zonegw ARGUMENT...` for ams, and return its output and errors."""
        settings = self.directory / "ams" / "zonegw.toml"
        return await output(zonegw_command.main, [*arguments, "--config", settings], status)


@pytest.fixture
async def site(tmp_path, cluster, client):
    site = Site(tmp_path, cluster, client)
    async with contextlib.AsyncExitStack() as stack:
        for zone, link in site.links.items():
            await link.enable()
            stack.push_async_callback(link.disable)
            stack.push_async_callback(site.stop, zone)
            await site.restart(zone)
        await client.set_rule("backups", WITHOUT_RETENTION)
        yield site
