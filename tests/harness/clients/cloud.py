"""Zones that accept the tokens of a real Keystone, and are listed in its catalogue."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from chaos.cluster.cluster import Cluster
from chaos.cluster.ports import split
from chaos.cluster.wiring import GATEWAYS
from ops.dev.keystone import REGION, Keystone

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
        """Return whether the image service accepts this token."""
        try:
            with urlopen(Request(f"{self.url}/v2/images", headers={"X-Auth-Token": token}), timeout=ASK_S):
                return True
        except HTTPError as error:
            if error.code != 401:
                raise
            return False


@contextlib.contextmanager
def zones(users: Keystone, source: str, directory: Path, region: str = REGION, more: str = "") -> Iterator[Cloud]:
    """Run a registry and its zones as processes, and list the image service of `region` in Keystone's catalogue.

    There are two zones if `region` is REGION, and otherwise one. `source` is the URL of a web server from which they
    may import. `more` is TOML that is appended to each gateway's configuration.
    """
    gateways = GATEWAYS if region == REGION else {f"{region}-1": region}
    cluster = Cluster(directory, peers=("a",), gateways=gateways)
    try:
        cluster.prepare()
        for gateway in cluster.gateways:
            configure(cluster.wiring.gateway_dir(gateway) / "zonegw.toml", users, source, more)
        cluster.start_and_wait(*cluster.peers)
        cluster.start_gateways()
        url = cluster.zones[region].url
        users.offer("image", "glance", public=url, internal=url, region=region)
        yield Cloud(users, cluster, url)
    finally:
        cluster.stop()


def configure(config: Path, users: Keystone, source: str, more: str) -> None:
    """Let a gateway accept the tokens of this Keystone, and import from the web server."""
    users.accepted_by(config, f"token_cache_max_s = {TOKEN_CACHE_MAX_S}", "retry_s = 0.1")
    _, port = split(source.removeprefix("http://"))
    with config.open("a") as file:
        file.write(f'[import.web_download]\nallowed_ports = [{port}]\nallow_internal = ["127.0.0.1/32"]\n{more}\n')
