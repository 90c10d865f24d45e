"""A store in Swift with users of a real Keystone."""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path
from typing import Any

import pytest

from ops.dev import keystone as keystone_server
from ops.dev.keystone import Keystone
from raftreg.service.settings import literal
from tests.harness.gateway import running
from tests.harness.stores.streams import pieces, read
from zonegw.config.limits import Limits
from zonegw.config.stores import SwiftConfig
from zonegw.errors import DataUnavailable
from zonegw.stores.interface import mint_key
from zonegw.stores.swift import SwiftStore

pytestmark = [pytest.mark.release, pytest.mark.needs("openstack"), pytest.mark.timeout(600)]
BLOB = os.urandom(100_000)


def login(users: Keystone) -> dict[str, Any]:
    return {
        "name": "default", "auth": "v3", "auth_url": users.auth_url, "user": keystone_server.USER,
        "password_file": users.password_file, "project": keystone_server.PROJECT, "region": keystone_server.REGION,
        "container": "images",
    }  # fmt: skip


async def test_a_gateway_keeps_images_in_the_account_of_its_project_and_renews_its_token(
    users: Keystone, tmp_path: Path
) -> None:
    lines = [f"{name} = {literal(str(value))}" for name, value in login(users).items()]
    more = "\n".join(["[[stores]]", 'type = "swift"', *lines])
    async with running(tmp_path, more=more) as zone:
        image = await zone.create_active(BLOB)
        assert await zone.data(image) == BLOB
        store = zone.gateway.blobs.own_stores.get("default")
        assert isinstance(store, SwiftStore)
        access = store._swift._access
        assert access is not None
        assert "/v1/KEY_" in access.url
        assert 3000 < (access.left_s or 0) <= 3600
        store._swift._access = dataclasses.replace(access, token="not a token")
        assert await zone.data(await zone.create_active(BLOB)) == BLOB


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"user": "nobody"}, "Keystone refuses these credentials"),
        ({"project": "none"}, "Keystone refuses these credentials"),
        ({"region": "ams"}, "names no public endpoint of an object-store for region ams"),
        ({"interface": "admin"}, "names no admin endpoint"),
        ({"interface": "internal"}, "store default can't be reached"),
    ],
)
async def test_a_failed_login_is_reported_with_its_reason(users: Keystone, wrong: dict[str, Any], said: str) -> None:
    limits = Limits(store_attempts_max=1)
    store = SwiftStore(SwiftConfig(**login(users) | wrong), limits)
    try:
        with pytest.raises(DataUnavailable, match=said):
            await store.size(mint_key())
    finally:
        await store.close()


async def test_a_configured_account_url_overrides_the_service_catalogue(users: Keystone) -> None:
    store = SwiftStore(SwiftConfig(**login(users)), Limits())
    key = mint_key()
    await store.write(key, pieces(BLOB), len(BLOB))
    access = store._swift._access
    await store.close()
    assert access is not None
    named = SwiftStore(SwiftConfig(**login(users) | {"interface": "internal", "url": access.url}), Limits())
    assert await read(named, key, 0, len(BLOB)) == BLOB
    await named.close()
