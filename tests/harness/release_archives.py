"""Starts zones from the archives that each release has written to `tests/formats`."""

import asyncio
import shutil
from contextlib import asynccontextmanager

import pytest

from raftreg.cli.main import main
from raftreg.credentials import certificates
from tests.formats import zones
from tests.formats.freeze import HERE, unpack
from tests.harness.gateway import running
from tests.harness.registry import registry


def for_each_release(name):
    """Parametrize a test's `archive` with each release's archive of this name."""
    return pytest.mark.parametrize("archive", sorted(HERE.glob(f"*/{name}.tar.xz")), ids=lambda file: file.parent.name)


async def downloads(zone):
    """Download all images of a zone, and return their data by name."""
    return {image["name"]: await zone.data(image) for image in await zone.all_pages("")}


def renew_first_gateway(zone):
    """Give the stored gateway `a` of a group new certificates and a configuration, and return that."""
    authority = certificates.create_authority("valid today")
    own = zone.directory / "a/group"
    certificates.issue(authority, certificates.Subject("a", "peer"), zone.directory / "tls")
    shutil.copytree(zone.directory / "tls", own, dirs_exist_ok=True)
    (own / "ca.key").write_bytes(certificates.key_pem(authority.key))
    return zone.configure("a")


async def start_first_gateway(zone):
    """Start the stored gateway `a` of a group, with new certificates and addresses."""
    rules = renew_first_gateway(zone).group
    await zone.start("a")
    await zone.leader()
    raft, api = (f"{host}:{port}" for host, port in (rules.raft_listen, rules.api_listen))
    await zone.command("a", "peer", "move", "a", "--raft", raft, "--api", api)


async def replace_stores(cluster, stores):
    """Restart a registry on a release's stores, by the name of their peer, after `raftreg migrate`."""
    await cluster.stop_all()
    for name, stored in stores.items():
        shutil.rmtree(store := cluster.configs[name].data_dir / "store")
        stored.rename(store)
    assert await asyncio.to_thread(main, ["migrate", str(cluster.directory)]) == 0
    for name in stores:
        await cluster.start(name)


@asynccontextmanager
async def with_ams(archive, directory):
    """Run the registry and the zone ams from an archive, with new certificates and addresses.

    Yields the registry, a client of it, and the zone.
    """
    unpack(archive, directory)
    async with registry(directory) as cluster, cluster.client() as client:
        await replace_stores(cluster, {"a": directory / "registry"})
        async with running(directory / "ams", registry=cluster, zone="ams", more=zones.DEDUPLICATING) as ams:
            await ams.drained()
            yield cluster, client, ams
