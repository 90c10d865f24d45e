"""A project is added to [auth.projects] after it has used the zone."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftreg.client import Client
from raftreg.service import mistakes
from tests.harness.gateway import Zone, running, settings, until
from tests.harness.group import group
from zonegw.images import remapping, scan

pytestmark = pytest.mark.slow

MAP = '[auth.projects]\ndemo = "D"\n[quotas.projects.demo]\nimage_count_total = 70'
LOCAL, SHARED = "5d1f0c6be2a94c0f8f3b7a41c9e0d277", "0b7e54a1d3c84e6e9a2f61c08d4b93f5"


@pytest.fixture(autouse=True)
def prompt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remapping, "POLL_S", 0.05)
    monkeypatch.setattr(remapping, "_RETRY_S", 0.05)
    monkeypatch.setattr(scan, "_IMAGES_AT_ONCE", 2)


@pytest.fixture
async def registry(client: Client) -> Client:
    await client.register_zone("ams", all_projects=True)
    return client


async def of_ams(registry: Client, name: str, owner: str, **members: Any) -> dict[str, Any]:
    attributes = {"name": name, "owner": owner, "visibility": "shared"}
    uuid = (await registry.create_image(attributes=attributes, home_zone="ams"))["uuid"]
    if members:
        await registry.update_image(uuid, set_members=members)
    return {"id": uuid, "self": f"/v2/images/{uuid}"}


async def problem(zone: Zone, text: str) -> str:
    await until(lambda: text in zone.gateway.status.document()["errors"].get("project map", ""), text)
    return str(zone.gateway.metadata.remapping.problem.text)


@pytest.mark.parametrize("learns", [False, True])
async def test_it_keeps_its_images_shares_and_quota(
    tmp_path: Path, cluster: Any, registry: Client, learns: bool
) -> None:
    await of_ams(registry, "replicated", "D")
    far = await of_ams(registry, "shared in ams", "x", demo={"status": "accepted", "can_share": True})
    async with running(tmp_path / "fra", registry=cluster, learns=learns) as zone:
        await zone.drained()
        own = [await zone.create_active(b"data", name=f"own {number}") for number in range(5)]
        near = await zone.create(user="bob", name="shared here")
        assert await zone.status("POST", f"{near['self']}/members", user="bob", json={"member": "demo"}) == 200
        before = await zone.names()
        await zone.drained()
    async with running(tmp_path / "fra", registry=cluster, learns=learns, more=MAP) as zone:
        await problem(zone, "zone ams, which is away")
        async with running(tmp_path / "ams", registry=cluster, zone="ams") as ams:
            await until(lambda: "D" in (ams.known(far) or {}).get("members", ()), "the new member")
        await zone.drained()
        assert sorted(await zone.names()) == sorted([*before, "replicated"])
        assert (await zone.get(own[0]["self"]))["owner"] == "demo"
        assert await zone.data(own[0]) == b"data"
        assert (await zone.get(f"{near['self']}/members/demo"))["status"] == "pending"
        assert (await zone.get("/v2/info/usage"))["usage"]["image_count_total"] == {"limit": 70, "usage": 6}
        assert await zone.status("GET", own[0]["self"], user="bob") == 404
        assert {(await registry.get_image(image["id"]))["owner"] for image in own} == {"D"}
        members = (await registry.get_image(far["id"]))["members"]
        assert {name: (one["status"], one["can_share"]) for name, one in members.items()} == {"D": ("accepted", True)}
        await until(lambda: zone.gateway.status.document()["errors"] == {}, "no error")


async def test_it_keeps_them_in_a_group_that_is_cut_off(tmp_path: Path) -> None:
    async with group(tmp_path, "a") as zone:
        image = await zone["a"].create(name="own")
        await zone.stop("a")
        with zone.file("a").open("a") as file:
            file.write(f"\n{MAP}")
        await zone.start("a")
        roles = zone.gateway("a").roles

        def owner() -> str:
            role = roles.current
            return str(role.db.catalogue.get(role.store.committed(), image["id"])["owner"])

        await until(lambda: owner() == "D", "the new owner")
        assert await zone["a"].names() == ["own"]


async def test_a_line_the_wrong_way_round_takes_nothing_from_another_zone(
    tmp_path: Path, cluster: Any, registry: Client
) -> None:
    theirs, shared = await of_ams(registry, "theirs", "D"), await of_ams(registry, "shared", "x", D={})
    async with running(tmp_path / "fra", registry=cluster, more='[auth.projects]\nD = "demo"') as zone:
        assert "local ID on the left" in await problem(zone, f"(2): image {theirs['id']} keeps the project ID D")
        await zone.drained()
    assert (await registry.get_image(theirs["id"]))["owner"] == "D"
    assert list((await registry.get_image(shared["id"]))["members"]) == ["D"]


async def test_a_change_that_the_registry_refuses_is_parked_once_and_reported(
    tmp_path: Path, cluster: Any, registry: Client
) -> None:
    await of_ams(registry, "first", "D")
    await registry.set_quota("D", images_max=1)
    async with running(tmp_path / "fra", registry=cluster) as zone:
        image = await zone.create(name="own")
        await zone.drained()
    async with running(tmp_path / "fra", registry=cluster, more=MAP) as zone:
        await problem(zone, "zonegw parked list")
        await zone.drained_but_parked()
        assert [row["write"]["uuid"] for row in zone.parked()] == [image["id"]]


async def test_images_get_an_id_as_keystone_spells_it_also_those_that_have_the_typed_one(tmp_path):
    async with running(tmp_path) as zone:
        images = [await zone.create(name="own"), await zone.create(name="earlier", owner=SHARED.upper(), user="root")]
    async with running(tmp_path, more=f'[auth.projects]\ndemo = "{SHARED.upper()}"') as zone:
        await until(lambda: [zone.known(image)["owner"] for image in images] == [SHARED] * 2, "the new owner")


async def test_an_id_with_dashes_may_be_real_and_is_not_written_into_images(tmp_path):
    async with running(tmp_path) as zone:
        image = await zone.create(name="own")
    async with running(tmp_path, more=f'[auth.projects]\ndemo = "{SHARED[:8]}-{SHARED[8:]}"') as zone:
        await problem(zone, f"write {SHARED}")
        assert zone.known(image)["owner"] == "demo"


async def test_a_fixed_list_of_tenants_without_the_new_id_is_reported(tmp_path: Path) -> None:
    async with running(tmp_path, tenants=["demo"]) as zone:
        image = await zone.create(name="own")
    async with running(tmp_path, tenants=["demo"], more=MAP) as zone:
        await problem(zone, "registry.tenants lacks")
        assert zone.known(image)["owner"] == "demo"


@pytest.mark.parametrize(
    ("lines", "warning"),
    [
        (f'{LOCAL} = "{SHARED}"', None),
        (f'demo = "{SHARED}"', "'demo' does not have the format of a Keystone ID; `openstack project show"),
        (f'{LOCAL} = "{SHARED[:-1]}"', "openstack project show"),
        (f'{LOCAL} = "{SHARED},{SHARED}"', "openstack project show"),
        (f'{LOCAL.upper()} = "{SHARED}"', f"is read as {LOCAL};"),
        (f'"{LOCAL} " = "{SHARED}"', f"is read as {LOCAL};"),
        (f'{LOCAL} = "{SHARED}\\n"', f"is read as {SHARED};"),
        (f'{LOCAL} = "0b7e54a1-d3c8-4e6e-9a2f-61c08d4b93f5"', f"did you mean {SHARED}?"),
        (f'{LOCAL} = "{SHARED}"\n[quotas.projects.{SHARED}]\nimage_count_total = 1', f"in this zone, {LOCAL}"),
    ],
)
def test_an_id_that_can_have_no_effect_gets_a_warning(tmp_path: Path, lines: str, warning: str | None) -> None:
    with mistakes.collected() as warnings:
        settings(tmp_path, more=f"[auth.projects]\n{lines}")
    assert warning in "\n".join(warnings) if warning else warnings == []
