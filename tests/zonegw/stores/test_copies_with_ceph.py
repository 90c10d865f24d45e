"""Copies between zones into and out of a real Ceph."""

import asyncio

import pytest

from tests.harness.base_images import SIZE, edge_site
from tests.harness.ceph import entry
from tests.harness.copies.transfers import COPY, NOISE, day, known_to, measure_copy, received
from tests.harness.gateway import running, until
from tests.harness.images_api.imports import job_is_over, start
from tests.harness.stores.entries import DEDUPLICATED
from zonegw.identity.static_tokens import create_token


@pytest.mark.release
@pytest.mark.needs("ceph")
async def test_ceph_gets_images_for_members_and_by_prefetch_and_sends_only_missing_chunks(tmp_path, cluster, ceph):
    pool = ceph.new_pool()
    more = f"[policy]\n[cache.prefetch]\n{entry(ceph, pool=pool)}default = true\n{DEDUPLICATED}"
    async with (
        running(tmp_path / "ams", registry=cluster, zone="ams", more=DEDUPLICATED) as ams,
        running(tmp_path / "fra", registry=cluster, more=more) as fra,
    ):
        await asyncio.gather(ams.drained(), fra.drained())
        shared, to_ceph = await known_to(fra, ams, day(0)[::-1]), COPY | {"stores": ["fra.ceph"]}
        assert await start(fra, shared, to_ceph, user="bob") == 404
        assert await ams.status("POST", f"{shared['self']}/members", json={"member": "other"}) == 200
        await until(lambda: fra.known(shared)["members"], "the member")
        for more_than_ceph in ({"stores": ["fra"]}, {"stores": ["fra.ceph", "fra"]}, {"all_stores": True}):
            assert await start(fra, shared, COPY | more_than_ceph, user="bob") == 403
        answers = await asyncio.gather(*(start(fra, shared, to_ceph, user="bob") for _ in range(30)))
        assert set(answers) - {400} == {202}  # after either, Nova waits for the store
        await until(lambda: job_is_over(fra, shared), "the copy")
        assert await fra.data(shared, user="bob") == day(0)[::-1]
        assert received(fra) < 1.01 * len(NOISE)

        await fra.seen(await ams.create_active(b"public", user="root", visibility="public"), stores={"ams", "fra"})
        assert len(ceph.rbd("ls", pool).split()) == 2

        await measure_copy(ams, fra, day(0))
        assert await measure_copy(ams, fra, day(1)) < 0.02 * len(NOISE)


@pytest.mark.release
@pytest.mark.needs("ceph")
async def test_a_predecessor_can_be_cloned_and_superseded_builds_leave_the_pool(tmp_path, ceph):
    pool = ceph.new_pool()
    async with edge_site(tmp_path, store=entry(ceph, pool=pool), limits={"data_pinned_max_bytes": SIZE}) as edge:
        first, second = [await edge.held(await edge.publish()) for _ in range(2)]
        await edge.registered(first, "fra")
        await until(lambda: len(ceph.rbd("ls", pool).split()) == 1, "the first build to leave the pool")
        name = ceph.rbd("ls", pool).strip()
        await edge.fra.link.disable()
        await edge.publish()
        await edge.ask("DELETE", first["self"])
        await edge.change(second, os_hidden=True)
        assert await edge.boot() == second["id"]
        token = create_token(
            edge.ams.home / "tokens.json", user="cinder", project="service", roles=["admin", "service"]
        )
        shown = await edge.ams.clients.get(second["self"], headers={"X-Auth-Token": token})
        for_cinder = await edge.ams.clients.get(f"{second['self']}/locations", headers={"X-Auth-Token": token})
        assert for_cinder[0]["url"] == shown["direct_url"]
        assert f"/{pool}/{name}/" in shown["direct_url"]
