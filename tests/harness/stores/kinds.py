"""Runs a test with each kind of data store, and gives it the store's raw content."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from chaos.cluster.ceph import Ceph
from tests.harness.sizes import MIB
from tests.harness.stores.link import Link, linked
from tests.harness.stores.s3_servers import S3Server
from tests.harness.stores.swift_server import ACCOUNT, USER, Swift
from zonegw.config.limits import Limits
from zonegw.config.stores import FilesystemConfig, RbdConfig, S3Config, StoreConfig, SwiftConfig
from zonegw.stores.interface import DataStore, mint_key
from zonegw.stores.opening import open_data_store

# Small parts, so that a large object has several; S3 needs at least 5 MiB.
LIMITS = Limits(
    swift_segment_bytes=4 * MIB, s3_part_bytes=5 * MIB, data_chunk_bytes=MIB, store_retry_delay_s=0.001,
    fetch_attempts_max=2, store_probe_max_s=60,
)  # fmt: skip
LARGE = os.urandom(11 * MIB + 7)
SMALL = b"an image"
REMOTE = ["swift", "s3", "seaweed", "rgw"]
DISTURBED = ["swift slow", "swift throttling", "seaweed slow", "seaweed throttling"]
BEFORE_A_RELEASE = {"s3", *DISTURBED}
NEEDS = {"rbd": "ceph", "rgw": "ceph", "seaweed": "weed", "swift": "openstack", "s3": "openstack"}


def objects_by_image(ceph, pool):
    """Return the pool's RADOS objects as IMAGE/OBJECT. IMAGE is the name of the RBD image, or "None"."""
    rows = json.loads(ceph.rbd("ls", "-l", "--format=json", pool))
    images = {row[part]: row["image"] for row in rows for part in ("id", "image")}
    return [f"{images.get(name.split('.')[1])}/{name}" for name in ceph.objects(pool)]


@dataclass
class Kind:
    """One kind of store, with access to its raw content."""

    kind: str
    directory: Path
    server: Swift | S3Server | Ceph | None
    container: str
    link: Link | None = None

    def config(self, **options: object) -> StoreConfig:
        if self.server is None:
            return FilesystemConfig(name="s", directory=self.directory)
        if self.kind == "rbd":
            return RbdConfig(name="s", pool=self.container, user=self.container, ceph_conf=self.server.conf)
        url = self.link.url
        if self.kind == "swift":
            login = {"auth_url": f"{url}/auth/v1.0", "url": f"{url}/v1/AUTH_{ACCOUNT}", "user": f"{ACCOUNT}:{USER}"}
            values = (
                {"container": self.container, "password_file": self.server.key_file, "auth": "v1"} | login | options
            )
            return SwiftConfig(name="s", **values)  # type: ignore[arg-type]
        keys = {"access_key": f"{ACCOUNT}:{USER}", "secret_key_file": self.server.key_file}
        values = {"endpoint": url, "bucket": self.container} | keys | options
        return S3Config(name="s", **values)  # type: ignore[arg-type]

    async def everything(self) -> list[str]:
        """Return the names of all objects in the store, including those that are not readable under a key."""
        if self.server is None:
            return [path.name for path in self.directory.rglob("*") if path.is_file()]
        if self.kind == "rbd":
            return objects_by_image(self.server, self.container)
        if isinstance(self.server, S3Server):
            return await self.server.names(self.container)
        segments = f"{self.container}_segments" if self.kind == "swift" else f"{self.container}+segments"
        return await self.server.names(self.container) + await self.server.names(segments)


def case(name, *more):
    """Return a `pytest.param` of a kind of store and further values, with the marks that this kind needs."""
    need = NEEDS.get(name.split()[0])
    marks = [pytest.mark.needs(need)] if need else []
    return pytest.param(name, *more, marks=[*marks, pytest.mark.release] if name in BEFORE_A_RELEASE else marks)


def for_kinds(*kinds):
    """Run a test only with these kinds of store."""
    return pytest.mark.parametrize("kind", [*map(case, kinds)], indirect=True)


@pytest.fixture(params=[*map(case, ["filesystem", "rbd", *REMOTE, *DISTURBED])])
async def kind(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Kind]:
    """Yield each kind of store. Swift and S3 are reached through a `Link`, which may be slow or throttle requests."""
    name, _, disturbance = request.param.partition(" ")
    if name == "filesystem":
        yield Kind(name, tmp_path / "data", None, "")
        return
    if name == "rbd":
        ceph = request.getfixturevalue("ceph")
        yield Kind(name, tmp_path, ceph, ceph.new_pool())
        return
    server = request.getfixturevalue("swift_server" if name == "s3" else f"{name}_server")
    container = f"images-{mint_key()}"
    if name != "swift":
        await server.ask("PUT", container)
    async with linked(server.url) as link:
        if disturbance == "slow":
            link.bytes_per_s = 40 * MIB
        elif disturbance == "throttling":
            link.throttle(498 if name == "swift" else 503)
        yield Kind(name, tmp_path, server, container, link)


@contextlib.asynccontextmanager
async def store_of(kind: Kind, limits: Limits = LIMITS, **options: object) -> AsyncIterator[DataStore]:
    store = open_data_store(kind.config(**options), limits)
    try:
        yield store
    finally:
        await store.close()


@pytest.fixture
async def store(kind: Kind) -> AsyncIterator[DataStore]:
    async with store_of(kind) as store:
        yield store
