"""Only owners and administrators change images and namespaces, also with a policy that allows everything."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import FORMATS, Zone, running
from tests.harness.images_api.routes import NAMED, SENT, routes_of_images
from tests.harness.registry import registry
from zonegw.access.policy import DEFAULTS

pytestmark = pytest.mark.slow

NAMESPACES = "/v2/metadefs/namespaces"
OWN_STATUS = "PUT /v2/images/{id}/members/{member}"


@pytest.fixture
async def zone(tmp_path: Path) -> AsyncIterator[Zone]:
    file = tmp_path / "policy.json"
    file.write_text(json.dumps({action: "" for action in DEFAULTS if action != "context_is_admin"}))
    async with (
        registry(tmp_path) as cluster,
        running(tmp_path / "fra", registry=cluster, more=f'[policy]\nfile = "{file}"\n') as zone,
    ):
        await zone.drained()
        yield zone


@pytest.mark.parametrize("visibility", ["public", "community", "shared"])
async def test_no_route_lets_a_tenant_change_the_image_of_another(zone: Zone, visibility: str) -> None:
    queued = await zone.create(tags=["old"], **FORMATS)
    active = await zone.create_active(b"data", tags=["old"])
    routes = [one for one in routes_of_images(zone) if one.split()[0] not in ("GET", "HEAD") and "/cache" not in one]
    routes.remove("POST /zonegw/v1/backups/{image}/lend")  # only for deleted images: tests/zonegw/servers
    for image in (queued, active):
        assert await zone.status("POST", f"{image['self']}/members", json={"member": "other"}) == 200
        assert await zone.patch(image, {"op": "replace", "path": "/visibility", "value": visibility}) == 200
        await zone.drained()
        before = await zone.get(image["self"])
        for route in sorted(set(routes) - {OWN_STATUS}):
            method, pattern = route.split()
            named = before["os_glance_v1_id"] if pattern.startswith("/v1") else image["id"]
            path = pattern.format(**NAMED, id=named, image=named)
            async with zone.ask(method, path, user="bob", **SENT.get(route, {})) as answer:
                assert (answer.status, "does not own" in await answer.text()) == (403, True), route
        assert await zone.get(image["self"]) == before


async def test_a_member_sets_its_own_status_and_no_other(zone: Zone) -> None:
    members = f"{(await zone.create())['self']}/members"
    for project in ("other", "third"):
        assert await zone.status("POST", members, json={"member": project}) == 200
    assert await zone.status("PUT", f"{members}/other", json={"status": "accepted"}, user="bob") == 200
    assert await zone.status("PUT", f"{members}/third", json={"status": "accepted"}, user="bob") == 404
    assert await zone.status("PUT", f"{members}/third", json={"status": "accepted"}) == 403


async def test_others_may_copy_an_image_and_services_add_locations_but_do_nothing_else(zone: Zone) -> None:
    """400 is the answer to a store that has the data already, and to a URL without data: the client was permitted."""
    active = await zone.create_active(b"data", visibility="public")
    copy = {"method": {"name": "copy-image"}, "stores": ["fra"]}
    assert await zone.status("POST", f"{active['self']}/import", json=copy, user="bob") == 400
    queued = await zone.create(visibility="public", **FORMATS)
    assert await zone.status("POST", f"{queued['self']}/locations", json={"url": "rbd://a/b"}, user="nova") == 400
    assert await zone.rename(queued, "new", user="nova") == 403
    assert await zone.rename(queued, "new", user="root") == 200


async def test_no_route_lets_a_tenant_change_the_namespace_of_another(zone: Zone) -> None:
    namespace = {"namespace": "n", "visibility": "public", "tags": [{"name": "t"}]}
    assert await zone.status("POST", NAMESPACES, json=namespace) == 201
    before = await zone.get(f"{NAMESPACES}/n")
    body: dict[str, Any] = {"namespace": "n", "name": "t", "tags": []}
    patterns = [
        (one.method, one.resource.canonical)
        for one in zone.gateway.listeners.runners[0].app.router.routes()
        if one.resource
    ]
    writes = [(method, pattern) for method, pattern in patterns if method != "GET" and "{namespace}" in pattern]
    assert writes
    for method, pattern in writes:
        path = pattern.format(namespace="n", part="tags", name="t")
        assert await zone.status(method, path, json=body, user="bob") == 403, (method, path)
    assert await zone.get(f"{NAMESPACES}/n") == before
    assert await zone.status("DELETE", f"{NAMESPACES}/n") == 204


async def test_only_administrators_give_a_namespace_to_another_project(zone: Zone) -> None:
    given = {"namespace": "n", "owner": "other"}
    assert await zone.status("POST", NAMESPACES, json=given) == 403
    assert await zone.status("POST", NAMESPACES, json=given | {"owner": "demo"}) == 201
    assert await zone.status("PUT", f"{NAMESPACES}/n", json=given) == 403
    assert await zone.status("PUT", f"{NAMESPACES}/n", json={"namespace": "n", "description": "D"}) == 200
    assert await zone.status("PUT", f"{NAMESPACES}/n", json=given, user="root") == 200
