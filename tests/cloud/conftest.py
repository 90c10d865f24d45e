"""A cloud with real OpenStack software: Keystone, a registry, and two zones that accept Keystone's tokens.

Its catalogue names the zone fra as the image service, so that clients need no address but Keystone's.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from chaos.cluster.cluster import Cluster
from chaos.cluster.ports import split
from chaos.cluster.wiring import GATEWAYS
from ops.dev.keystone import REGION, Keystone, keystone
from tests.clients.servers import offering
from tests.harness import disk_images

ASK_S = 30
# Keystone is asked about a token again after ten seconds, so that tests need not wait five minutes for a revocation.
TOKEN_CACHE_MAX_S = 10


@dataclass(frozen=True)
class Cloud:
    """Keystone, the zones of a registry, and the URL of the image service."""

    keystone: Keystone
    cluster: Cluster
    url: str

    def accepts(self, token: str) -> bool:
        """Whether the image service answers requests with this token."""
        try:
            with urlopen(Request(f"{self.url}/v2/images", headers={"X-Auth-Token": token}), timeout=ASK_S):
                return True
        except HTTPError as error:
            if error.code != 401:
                raise
            return False


@pytest.fixture(scope="package")
def users(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Keystone]:
    """Keystone with tenants in two projects and the accounts of services."""
    with keystone(tmp_path_factory.mktemp("users")) as server:
        server.add_user("zonegw", "service", "service")
        for service in ("nova", "cinder"):
            # As OpenStack's installation guides create them.
            server.add_user(service, "service", "admin", "service")
        server.add_user("alice", "demo", "member")
        server.add_user("bob", "other", "member")
        yield server


@pytest.fixture(scope="package")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """URL of a web server from which zones may import; it offers /image, a qcow2."""
    offered = tmp_path_factory.mktemp("offered")
    (offered / "image").write_bytes(disk_images.qcow2())
    with offering(offered) as url:
        yield url


@pytest.fixture(scope="package")
def cloud(users: Keystone, source: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    with zones(users, source, tmp_path_factory.mktemp("cloud")) as cloud:
        yield cloud


@contextlib.contextmanager
def zones(users: Keystone, source: str, directory: Path, region: str = REGION, more: str = "") -> Iterator[Cloud]:
    """A registry with two zones, or with one if that is not REGION. Keystone's catalogue names the image service of
    the region; `more` is added to the configuration of each gateway."""
    gateways = GATEWAYS if region == REGION else {f"{region}-1": region}
    cluster = Cluster(directory, peers=("a",), gateways=gateways)
    try:
        cluster.prepare()
        for gateway in cluster.gateways:
            configure(cluster.wiring.gateway_dir(gateway) / "zonegw.toml", users, source, more)
        cluster.start_and_wait(*cluster.peers)
        cluster.start_and_wait(*cluster.gateways)
        # Metadata definitions need it.
        asyncio.run(raise_level(cluster))
        url = cluster.zones[region].url
        users.offer("image", "glance", public=url, internal=url, region=region)
        yield Cloud(users, cluster, url)
    finally:
        cluster.stop()


async def raise_level(cluster: Cluster) -> None:
    async with cluster.client(deadline_s=ASK_S) as client:
        await client.raise_level()


def configure(config: Path, users: Keystone, source: str, more: str) -> None:
    """Let a gateway accept the tokens of this Keystone, and import from the web server."""
    users.accepted_by(config, f"token_cache_max_s = {TOKEN_CACHE_MAX_S}", "retry_s = 0.1")
    _, port = split(source.removeprefix("http://"))
    with config.open("a") as file:
        file.write(f'[import.web_download]\nallowed_ports = [{port}]\nallow_internal = ["127.0.0.1/32"]\n{more}\n')
