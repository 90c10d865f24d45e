"""A cloud with real OpenStack software: Keystone, a registry, and two zones that accept Keystone's tokens.

Its catalogue names the zone fra as the image service, so that clients need no address but Keystone's.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from ops.dev.keystone import Keystone, keystone
from tests.harness import disk_images
from tests.harness.clients.cloud import Cloud, zones
from tests.harness.clients.servers import serving_files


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
    with serving_files(offered) as url:
        yield url


@pytest.fixture(scope="package")
def cloud(users: Keystone, source: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cloud]:
    with zones(users, source, tmp_path_factory.mktemp("cloud")) as cloud:
        yield cloud
