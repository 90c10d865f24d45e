"""How gateways fetch, store and resend long lists of revocations."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from raftreg import errors
from raftreg.client.revocation_reads import PAGE_MAX
from raftreg.credentials.revocations import Revocation, RevocationList
from tests.harness.gateway import Zone, running, until
from tests.harness.group import group
from tests.harness.registry import Registry
from tests.harness.restoring import Restorable, zone_of
from tests.harness.revocations import revoke_many
from zonegw.database import schema

pytestmark = pytest.mark.slow

MANY = PAGE_MAX + 200


def known_to(zone: Zone) -> set[Revocation]:
    holder = zone.gateway.machine.holder
    assert holder is not None
    return set(holder.revocations)


async def until_stored(zone: Zone, revocations: list[Revocation]) -> None:
    digest = RevocationList(revocations).digest()
    await until(lambda: zone.gateway.store.committed().row(schema.REVOCATIONS_DIGEST) == digest, "the stored list")


async def test_a_new_gateway_reads_a_long_list_without_pauses_and_has_it_after_a_start_without_the_registry(
    cluster: Registry, tmp_path: Path
) -> None:
    revoked = await revoke_many(cluster, range(3 * PAGE_MAX))
    async with running(tmp_path / "fra", registry=cluster, zones_refresh_s=3600) as fra:
        await until_stored(fra, revoked)
    await cluster.stop("a")
    async with running(tmp_path / "fra", registry=cluster) as fra:
        assert known_to(fra) == set(revoked)


async def test_a_follower_of_a_group_gets_each_change_of_a_long_list(cluster: Registry, tmp_path: Path) -> None:
    revoked = await revoke_many(cluster, range(MANY))
    async with group(tmp_path / "fra", "ab", registry=cluster) as fra:
        await until(lambda: known_to(fra["b"]) == set(revoked), "the list")
        revoked += await revoke_many(cluster, range(MANY, MANY + 1))
        await until(lambda: known_to(fra["b"]) == set(revoked), "the new revocation")


async def test_one_new_revocation_is_read_without_the_rest_of_the_list(cluster: Registry) -> None:
    known = RevocationList(await revoke_many(cluster, range(MANY)))
    (new,) = await revoke_many(cluster, range(MANY, MANY + 1))
    async with cluster.client("fra-1") as gateway:
        (news,) = await gateway.poll_revocations(known, 30)
        assert new in news.revocations
        assert len(news.revocations) < MANY // 50
        known.put(new)
        assert await gateway.poll_revocations(known, 30) == [([], True)]


async def test_a_restored_registry_gets_back_what_it_lost_of_a_long_list(cluster: Registry, tmp_path: Path) -> None:
    restorable = Restorable(cluster)
    revoked = await revoke_many(cluster, range(MANY))
    backup = await restorable.save()
    revoked += await revoke_many(cluster, range(MANY, MANY + 20))
    async with zone_of(restorable, tmp_path) as fra:
        await until_stored(fra, revoked)
        await restorable.stop(fra)
        await restorable.start_from(backup)
        await until(lambda: set(cluster.peers["a"].holder.revocations) == set(revoked), "the lost revocations")


@pytest.mark.parametrize("shift_us", [-1, 1])
async def test_a_revocation_that_a_leader_has_overwritten_with_a_forged_one_counts_as_lost(
    cluster: Registry, shift_us: int
) -> None:
    revoked = await revoke_many(cluster, range(3))
    forged = msgspec.structs.replace(revoked[0], issued_until=revoked[0].issued_until + shift_us)
    await cluster.peers["a"].proposer.propose([{"op": "revoke_certificates", **msgspec.structs.asdict(forged)}])
    async with cluster.client("fra-1") as gateway:
        assert await gateway.lacking_revocations(RevocationList(revoked)) == [revoked[0]]
        await gateway.revoke(revoked[0])
        assert await gateway.lacking_revocations(RevocationList(revoked)) == []


async def test_the_single_row_of_older_releases_is_in_force_at_once_and_moves_into_the_buckets(
    cluster: Registry, tmp_path: Path
) -> None:
    revoked = await revoke_many(cluster, range(2))
    async with running(tmp_path / "fra", registry=cluster) as fra:
        await until_stored(fra, revoked)
        await cluster.stop("a")
    await cluster.start("a")
    revoked += await revoke_many(cluster, range(2, 3))
    await cluster.stop("a")
    async with running(tmp_path / "fra", registry=cluster) as fra:
        with fra.gateway.store.transaction() as txn:
            txn.set_row(schema.REVOCATIONS, [msgspec.structs.asdict(revocation) for revocation in revoked[1:]])
            txn.delete(schema.MIGRATIONS)
        await fra.gateway.store.durable()
    for _ in ("the start that migrates", "a later start"):
        async with running(tmp_path / "fra", registry=cluster) as fra:
            assert known_to(fra) == set(revoked)
            await until_stored(fra, revoked)
            assert fra.gateway.store.committed().get(schema.REVOCATIONS) is None


@pytest.mark.parametrize("buckets", ["", "256", "-1", "1,,2", "x"])
async def test_a_wrong_number_of_a_bucket_is_refused(cluster: Registry, buckets: str) -> None:
    async with cluster.client("fra-1") as gateway:
        with pytest.raises(errors.BadRequest, match="must be numbers from 0 to 255"):
            await gateway.request("GET", "revocations", params={"buckets": buckets})
