"""Metadata definitions: the same in every zone, changed through any of them, and read while the registry is away."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import Zone, running, until
from tests.harness.images_api.metadefs import NAMESPACES, send
from tests.harness.registry import Registry
from tests.harness.registry import registry as a_registry
from zonegw.access.identity import Identity

pytestmark = pytest.mark.slow

PINNING: dict[str, Any] = {
    "namespace": "OS::Compute::CPUPinning",
    "display_name": "CPU Pinning",
    "visibility": "public",
    "resource_type_associations": [
        {"name": "OS::Glance::Image", "prefix": "hw_"},
        {"name": "OS::Cinder::Volume", "prefix": "hw_", "properties_target": "image"},
        {"name": "OS::Nova::Flavor", "prefix": "hw:"},
        {"name": "OS::Nova::Aggregate"},
    ],
    "properties": {"cpu_policy": {"title": "Policy", "type": "string", "enum": ["shared", "dedicated"]}},
    "objects": [
        {
            "name": "Threads",
            "required": ["cpu_thread_policy"],
            "properties": {"cpu_thread_policy": {"title": "Threads", "type": "string"}},
        }
    ],
    "tags": [{"name": "numa"}],
}
ROOT = Identity("root", "admin", frozenset({"admin"}))
PINNED = f"{NAMESPACES}/{PINNING['namespace']}"


@pytest.fixture
async def registry(tmp_path: Path) -> AsyncIterator[Registry]:
    async with a_registry(tmp_path) as cluster:
        yield cluster


@pytest.fixture
async def zone(tmp_path: Path, registry: Registry) -> AsyncIterator[Zone]:
    async with running(tmp_path / "fra", registry=registry) as fra:
        await fra.drained()
        yield fra


@pytest.mark.parametrize(
    ("resource_type", "prefix"),
    [("OS::Glance::Image", "hw_"), ("OS::Nova::Flavor", "hw:"), ("OS::Nova::Aggregate", ""), ("OS::Nova::Server", "")],
)
async def test_properties_have_the_names_that_a_resource_type_gives_them(
    zone: Zone, resource_type: str, prefix: str
) -> None:
    await send(zone, "POST", NAMESPACES, PINNING, status=201)
    shown = await zone.get(f"{PINNED}?resource_type={resource_type}")
    assert list(shown["properties"]) == [f"{prefix}cpu_policy"]
    (threads,) = shown["objects"]
    assert (list(threads["properties"]), threads["required"]) == ([f"{prefix}cpu_thread_policy"],) * 2
    one = await zone.get(f"{PINNED}/properties/{prefix}cpu_policy?resource_type={resource_type}")
    assert (one["name"], one["enum"]) == ("cpu_policy", ["shared", "dedicated"])
    if prefix:
        assert await zone.status("GET", f"{PINNED}/properties/cpu_policy?resource_type={resource_type}") == 404


async def test_lists_are_filtered_sorted_and_in_pages(zone: Zone) -> None:
    for name, kind in (("b", "OS::Nova::Flavor"), ("a", "OS::Glance::Image"), ("c", "OS::Nova::Flavor")):
        body = {"namespace": name, "visibility": "public", "resource_type_associations": [{"name": kind}]}
        await send(zone, "POST", NAMESPACES, body, status=201)

    async def names(query: str) -> list[str]:
        return [one["namespace"] for one in (await zone.get(f"{NAMESPACES}?{query}"))["namespaces"]]

    assert await names("") == ["c", "a", "b"]
    assert await names("sort_key=namespace&sort_dir=asc") == ["a", "b", "c"]
    assert await names("sort_key=id&sort_dir=asc") == ["b", "a", "c"]
    assert await names("resource_types=OS::Nova::Flavor") == ["c", "b"]
    assert await names("resource_types=OS::Nova::Flavor,OS::Glance::Image") == ["c", "a", "b"]
    assert await names("visibility=private") == []
    first = await zone.get(f"{NAMESPACES}?limit=2")
    assert "properties" not in first["namespaces"][0]
    assert [one["namespace"] for one in (await zone.get(first["next"]))["namespaces"]] == ["b"]
    for wrong in ("limit=x", "marker=x", "sort_key=x", "sort_dir=x", "visibility=x"):
        assert await zone.status("GET", f"{NAMESPACES}?{wrong}") == 400
    types = [one["name"] for one in (await zone.get("/v2/metadefs/resource_types"))["resource_types"]]
    assert "OS::Nova::Flavor" in types


@pytest.mark.parametrize("part", ["objects", "properties"])
async def test_objects_and_properties_are_added_changed_and_removed_one_by_one(zone: Zone, part: str) -> None:
    await send(zone, "POST", NAMESPACES, {"namespace": "n"}, status=201)
    path, fields = f"{NAMESPACES}/n/{part}", {"title": "T", "type": "string"} if part == "properties" else {}
    await send(zone, "POST", path, {"name": "one", **fields}, status=201)
    await send(zone, "POST", path, {"name": "one", **fields}, status=409)
    await send(zone, "POST", path, {"name": "two", **fields}, status=201)
    await send(zone, "PUT", f"{path}/one", {"name": "two", **fields}, status=409)
    renamed = await send(zone, "PUT", f"{path}/one", {"name": "uno", "description": "D", **fields})
    assert (renamed["name"], renamed["description"]) == ("uno", "D")
    await send(zone, "GET", f"{path}/one", status=404)
    assert (await send(zone, "GET", f"{path}/uno"))["description"] == "D"
    await send(zone, "DELETE", f"{path}/uno", status=204)
    await send(zone, "DELETE", f"{path}/uno", status=404)
    assert len((await send(zone, "GET", path))[part]) == 1
    await send(zone, "DELETE", path, status=204)
    assert not (await send(zone, "GET", path))[part]


async def test_tags_are_replaced_appended_and_renamed(zone: Zone) -> None:
    await send(zone, "POST", NAMESPACES, {"namespace": "n"}, status=201)
    path = f"{NAMESPACES}/n/tags"

    async def names() -> list[str]:
        return [tag["name"] for tag in (await send(zone, "GET", path))["tags"]]

    await send(zone, "POST", path, {"tags": [{"name": "a"}, {"name": "b"}]}, status=201)
    await send(zone, "POST", path, {"tags": [{"name": "c"}, {"name": "d"}]}, status=201)
    assert await names() == ["c", "d"]
    append = {"X-Openstack-Append": "True"}
    assert await zone.status("POST", path, json={"tags": [{"name": "e"}]}, headers=append, user="root") == 201
    await send(zone, "POST", f"{path}/f", status=201)
    await send(zone, "POST", f"{path}/f", status=409)
    await send(zone, "PUT", f"{path}/f", {"name": "g"})
    assert await names() == ["c", "d", "e", "g"]
    await send(zone, "DELETE", f"{path}/g", status=204)
    await send(zone, "DELETE", path, status=204)
    assert await names() == []


async def test_a_namespace_is_associated_with_resource_types(zone: Zone) -> None:
    await send(zone, "POST", NAMESPACES, {"namespace": "n"}, status=201)
    path = f"{NAMESPACES}/n/resource_types"
    await send(zone, "POST", path, {"name": "OS::My::Thing", "prefix": "my:"}, status=201)
    (found,) = (await send(zone, "GET", path))["resource_type_associations"]
    assert (found["name"], found["prefix"]) == ("OS::My::Thing", "my:")
    assert {"name": "OS::My::Thing"} in (await send(zone, "GET", "/v2/metadefs/resource_types"))["resource_types"]
    await send(zone, "DELETE", f"{path}/OS::My::Thing", status=204)
    assert (await send(zone, "GET", path))["resource_type_associations"] == []


async def test_an_update_keeps_what_is_in_the_namespace_and_a_protected_one_can_not_be_deleted(zone: Zone) -> None:
    await send(zone, "POST", NAMESPACES, PINNING | {"protected": True}, status=201)
    await send(zone, "DELETE", PINNED, status=403)
    await send(zone, "DELETE", f"{PINNED}/tags/numa", status=403)
    before = await send(zone, "GET", PINNED)
    updated = await send(zone, "PUT", PINNED, {"namespace": PINNING["namespace"], "description": "D"})
    assert (updated["visibility"], updated["protected"], updated["owner"]) == ("private", False, "admin")
    after = await send(zone, "GET", PINNED)
    assert "display_name" not in after
    for part in ("properties", "tags", "resource_type_associations"):
        assert len(after[part]) == len(before[part])
    await send(zone, "PUT", PINNED, {"namespace": "renamed"}, status=400)
    await send(zone, "DELETE", PINNED, status=204)
    await send(zone, "GET", PINNED, status=404)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ({}, "needs namespace"),
        ([], "must be a JSON object"),
        ({"namespace": "n" * 81}, "at most 80 characters, not 81"),
        ({"namespace": "n", "visibility": "shared"}, "visibility must be one of private, public"),
        ({"namespace": "n", "properties": {"p": {"title": "T"}}}, "property p needs a type"),
        ({"namespace": "n", "colour": "red"}, "unknown field 'colour'"),
        ({"namespace": "n", "description": "x" * 65_536}, "a namespace may have 65536"),
    ],
)
async def test_a_malformed_namespace_is_refused_with_the_reason(zone: Zone, body: Any, reason: str) -> None:
    async with zone.ask("POST", NAMESPACES, json=body, user="root") as answer:
        assert answer.status == 400
        assert reason in await answer.text()


@pytest.mark.parametrize("name", ["n" * 81, "%00", "%F4%8A%8E%BE" * 80])
async def test_a_name_that_no_namespace_can_have_is_not_found(zone: Zone, name: str) -> None:
    for method, path, body in (
        ("GET", "", None), ("DELETE", "", None), ("POST", "/objects", {"name": "o"}), ("DELETE", "/objects/o", None),
    ):  # fmt: skip
        assert await zone.status(method, f"{NAMESPACES}/{name}{path}", json=body, user="root") == 404


async def test_a_name_may_have_80_characters_of_four_bytes(zone: Zone) -> None:
    name = "\U0001f600" * 80
    await send(zone, "POST", NAMESPACES, {"namespace": name}, status=201)
    assert (await send(zone, "GET", f"{NAMESPACES}/{name}"))["namespace"] == name
    await send(zone, "DELETE", f"{NAMESPACES}/{name}", status=204)


async def test_only_administrators_write_and_only_the_owner_sees_a_private_namespace(zone: Zone) -> None:
    await send(zone, "POST", NAMESPACES, {"namespace": "n", "owner": "demo"}, status=201)
    await send(zone, "POST", NAMESPACES, {"namespace": "mine"}, user="alice", status=403)
    await send(zone, "GET", f"{NAMESPACES}/n", user="alice")
    for method, path, body in (
        ("PUT", "", {"namespace": "n"}),
        ("DELETE", "", None),
        ("POST", "/objects", {"name": "o"}),
        ("POST", "/tags/t", None),
        ("POST", "/resource_types", {"name": "OS::Nova::Flavor"}),
    ):
        await send(zone, method, f"{NAMESPACES}/n{path}", body, user="alice", status=403)
        await send(zone, method, f"{NAMESPACES}/n{path}", body, user="bob", status=404)
    await send(zone, "GET", f"{NAMESPACES}/n", user="bob", status=404)
    assert (await zone.get(NAMESPACES, user="bob"))["namespaces"] == []
    assert len((await zone.get(NAMESPACES, user="alice"))["namespaces"]) == 1


async def test_zones_have_the_same_definitions_and_keep_them_without_the_registry(
    registry: Registry, zone: Zone, tmp_path: Path
) -> None:
    await send(zone, "POST", NAMESPACES, PINNING, status=201)
    async with running(tmp_path / "ams", registry=registry, zone="ams") as ams:
        await ams.drained()  # this one reads them all at its start
        assert (await ams.get(PINNED))["tags"] == (await zone.get(PINNED))["tags"]
        added = [send(at, "POST", f"{PINNED}/tags/{n}", status=201) for n, at in enumerate((zone, ams) * 2)]
        await asyncio.gather(*added)  # none undoes another
        rows = [at.gateway.metadata.metadefs for at in (zone, ams)]

        def tags() -> list[set[str]]:
            return [{tag["name"] for tag in one.show(ROOT, PINNING["namespace"])["definition"]["tags"]} for one in rows]

        await until(lambda: tags() == [{"numa", "0", "1", "2", "3"}] * 2, "the same tags in both zones")
        await registry.stop("a")
        await ams.wait_degraded()
        assert len((await ams.get(PINNED))["tags"]) == 5
        async with ams.ask("DELETE", PINNED, user="root") as answer:
            assert answer.status == 503
            assert "can be read but not changed" in await answer.text()
    async with running(tmp_path / "ams", zone="ams") as ams:
        assert len((await ams.get(PINNED))["tags"]) == 5


async def test_a_record_that_can_not_be_read_leaves_the_last_good_one(zone: Zone) -> None:
    await send(zone, "POST", NAMESPACES, PINNING, status=201)
    feed, catalogue, store = zone.gateway.sync.feed, zone.gateway.db.catalogue, zone.gateway.store
    epoch, revision = catalogue.position(store.read()) or (0, 0)
    good = zone.gateway.metadata.metadefs.show(ROOT, PINNING["namespace"])
    for bad in ({}, {"metadef": 7}, {"metadef": {**good, "definition": {"tags": 1}}}, {"namespace": None}):
        revision += 1
        message: Any = {"type": "change", "kind": "metadef", "namespace": good["namespace"], **bad}
        feed._take(message | {"position": (epoch, revision)})
    assert catalogue.position(store.read()) == (epoch, revision)
    assert (await zone.get(PINNED))["tags"][0]["name"] == "numa"
