"""Each limit of the registry appears in the status before it refuses an entry."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftreg import errors
from raftreg.client.client import Client
from raftreg.state import limits
from tests.harness.registry import Registry, until
from tests.harness.revocations import revoke_many

Add = Callable[[Client, int], Awaitable[Any]]

CASES: dict[str, tuple[list[str], Add]] = {
    "zones": (
        ["raftreg.state.limits.ZONES_MAX"],
        lambda client, n: client.register_zone(f"zone-{n}", all_projects=True),
    ),
    "gateways_per_zone": (
        ["raftreg.state.limits.GATEWAYS_PER_ZONE_MAX"],
        lambda client, n: client.register_gateway("fra", f"fra-{n}", ""),
    ),
    "replication_rules": (
        ["raftreg.state.validators.rule_format.RULES_MAX", "raftreg.state.copies.rules.RULES_MAX"],
        lambda client, n: client.set_rule(f"rule-{n}", {"copies": 2}),
    ),
    "metadef_namespaces": (
        ["raftreg.state.validators.definitions.METADEFS_MAX", "raftreg.state.images.metadefs.METADEFS_MAX"],
        lambda client, n: client.set_metadef(f"space-{n}", {}),
    ),
}


async def until_used(client: Client, limit: str, ratio: float) -> list[str]:
    """Wait until the status shows `ratio` for a limit, and return its errors."""

    async def is_shown() -> bool:
        return (await client.status())["limits_used"].get(limit) == ratio

    await until(is_shown)
    return (await client.status())["errors"]


@pytest.mark.parametrize("limit", CASES)
async def test_the_status_warns_before_a_limit_refuses_an_entry(
    cluster: Registry, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    constants, add = CASES[limit]
    for constant in constants:
        monkeypatch.setattr(constant, 4)
    async with cluster.client() as operator:
        for number in range(2):
            await add(operator, number)
        assert await until_used(operator, limit, 0.5) == []
        await add(operator, 2)
        (warning,) = await until_used(operator, limit, 0.75)
        assert "3 of 4" in warning
        await add(operator, 3)
        with pytest.raises(errors.StorageFull):
            await add(operator, 4)
        await until_used(operator, limit, 1)


async def test_revoked_names_count_as_revocations_and_no_longer_as_gateways(
    cluster: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REVOKED_NAMES_MAX", 4)
    monkeypatch.setattr(limits, "GATEWAYS_PER_ZONE_MAX", 4)
    async with cluster.client() as operator:
        for number in range(4):
            await operator.register_gateway("fra", f"edge-{number}", "")
        (warning,) = await until_used(operator, "gateways_per_zone", 1)
        assert warning.startswith("the zone 'fra' has 4 of 4 gateway names")
        await revoke_many(cluster, range(3))
        (warning,) = await until_used(operator, "gateways_per_zone", 0.25)
        assert warning.startswith("3 of 4 revoked names are in use")


async def test_the_database_and_the_image_numbers_have_their_used_part(cluster: Registry) -> None:
    async with cluster.client() as operator:
        await operator.allocate_ids(1000)
        status = await operator.status()
    used = status["limits_used"]
    assert used["database_bytes"] == pytest.approx(status["db"]["used_bytes"] / status["db"]["soft_limit_bytes"])
    assert used["image_numbers"] == 1000 / (limits.EPOCH_IDS - 1)
    assert used["observers"] == 0
