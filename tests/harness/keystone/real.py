"""Gateways that accept the tokens of a real Keystone."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from ops.dev.keystone import Keystone
from raftreg.service.settings import literal
from tests.harness.gateway import Zone, running

KEYSTONE_MARKS = [pytest.mark.needs("openstack"), pytest.mark.timeout(600)]


@contextlib.asynccontextmanager
async def zone_with(users: Keystone, directory: Path, *lines: str) -> AsyncIterator[Zone]:
    """Run a gateway that accepts static tokens and those of this Keystone. `lines` are added to [auth.keystone]."""
    text = "\n".join([
        "[auth.keystone]", f"url = {literal(users.auth_url)}", 'user = "zonegw"', 'project = "service"',
        f"password_file = {literal(str(users.password_file))}", "wait_max_s = 60", *lines,
    ])  # fmt: skip
    async with running(directory, methods=("tokens", "keystone"), more=text) as zone:
        yield zone
