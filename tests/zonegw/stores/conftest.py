"""One Swift, Keystone, SeaweedFS and RGW for all tests here, because each takes seconds to start."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from ops.dev import glance
from ops.dev import keystone as keystone_server
from ops.dev.keystone import Keystone, keystone
from tests.harness.stores.s3_servers import S3Server, rgw, seaweed
from tests.harness.stores.swift_server import Swift, swift


@pytest.fixture(scope="package")
def swift_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swift]:
    if not hasattr(os, "setxattr"):
        pytest.skip("only Linux has the extended attributes that Swift's object server needs")
    with swift(tmp_path_factory.mktemp("server")) as server:
        yield server


@pytest.fixture(scope="package")
def seaweed_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with seaweed(tmp_path_factory.mktemp("weed")) as server:
        yield server


@pytest.fixture(scope="package")
def shared_glance(tmp_path_factory):
    with glance.glance(tmp_path_factory.mktemp("shared")) as server:
        yield server


@pytest.fixture(scope="package")
def rgw_server(ceph, tmp_path_factory):
    with rgw(ceph, tmp_path_factory.mktemp("rgw")) as server:
        yield server


@pytest.fixture(scope="package")
def users(swift_server: Swift, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Keystone]:
    """Keystone, and a Swift proxy that accepts its tokens."""
    url = f"{swift_server.keystone_url}/v1/KEY_$(project_id)s"
    with keystone(tmp_path_factory.mktemp("users"), url) as server:
        swift_server.start_keystone_proxy(
            server.project_id, server.token, auth_url=server.auth_url, user_name=keystone_server.USER,
            password=keystone_server.PASSWORD, project=keystone_server.PROJECT,
        )  # fmt: skip
        try:
            yield server
        finally:
            swift_server.stop("keystone")
