"""A gateway without a registry in reach: the Images API from the zone's own disk."""

import asyncio
import hashlib
import os
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from tests.harness.gateway import OCTETS, PATCH_TYPE, Zone, queued_commands, running, seed_block, until
from tests.harness.registry import Registry
from tests.harness.stores.data_files import files
from zonegw.config.limits import MIB

BLOB = os.urandom(3 * MIB + 17)
UNKNOWN_UUID = "7ed3bc2c-4f0c-4d8e-9f25-0c6b1a5e7d10"


async def test_an_image_is_created_filled_shown_listed_read_and_deleted(zone: Zone) -> None:
    image = await zone.create(name="cirros", disk_format="raw", container_format="bare", os_distro="tiny", tags=["a"])
    assert (image["status"], image["os_distro"], image["tags"]) == ("queued", "tiny", ["a"])
    await zone.upload(image, BLOB)
    shown = await zone.get(image["self"])
    assert shown["status"] == "active"
    assert shown["size"] == len(BLOB)
    assert shown["checksum"] == hashlib.md5(BLOB).hexdigest()
    assert shown["os_hash_value"] == hashlib.sha512(BLOB).hexdigest()
    assert shown["stores"] == "fra"
    assert await zone.names() == ["cirros"]
    assert await zone.data(image) == BLOB
    assert await zone.status("DELETE", image["self"]) == 204
    assert await zone.status("GET", image["self"]) == 404
    assert await zone.names() == []


async def test_every_answer_says_state_staleness_revision_and_request_id(zone: Zone) -> None:
    for path, user in (
        ("/", None),
        ("/v2/images", "alice"),
        (f"/v2/images/{uuid4()}", "alice"),
        ("/v2/images", None),
    ):
        async with zone.ask("GET", path, user=user) as answer:
            assert answer.headers["X-Zonegw-State"] == "degraded"
            assert answer.headers["X-Zonegw-Staleness"] == "unknown"
            assert answer.headers["X-Zonegw-Revision"] == "1.0"
            assert answer.headers["x-openstack-request-id"].startswith("req-")


async def test_a_gateway_that_never_reached_the_registry_says_so_instead_of_not_found(tmp_path: Path) -> None:
    """Nova would take a missing image as final."""
    async with running(tmp_path, endpoint="http://127.0.0.1:2") as zone:
        for method, path in (
            ("GET", f"/v2/images/{uuid4()}"), ("GET", f"/v2/images/{uuid4()}/file"), ("GET", "/v2/images"),
            ("DELETE", f"/v2/images/{uuid4()}"), ("HEAD", "/v1/images/1"), ("GET", "/v1/images/detail"),
        ):  # fmt: skip
            async with zone.ask(method, path) as answer:
                assert (answer.status, answer.headers["X-Zonegw-Revision"]) == (503, "none"), path
                assert int(answer.headers["Retry-After"]) > 0


async def test_concurrent_creates_share_commits_and_get_different_numbers(tmp_path: Path) -> None:
    seed_block(tmp_path, 1, 100)
    async with running(tmp_path) as zone:
        commits = 0

        def count(seconds: float) -> None:
            nonlocal commits
            commits += 1

        zone.gateway.store.on_commit(count)
        images = await asyncio.gather(*(zone.create(name="same") for _ in range(60)))
        assert {image["os_glance_v1_id"] for image in images} == set(range(1, 61))
        assert commits < 60


async def test_a_public_image_is_read_by_all_and_changed_by_its_owner_alone(zone: Zone) -> None:
    assert await zone.status("POST", "/v2/images", json={"visibility": "public"}) == 403
    image = await zone.create_active(BLOB, user="root", name="base", visibility="public")
    assert await zone.data(image, user="bob") == BLOB
    assert await zone.rename(image, "mine", user="bob") == 403
    assert await zone.status("DELETE", image["self"], user="bob") == 403
    assert await zone.names(user="bob") == ["base"]


@pytest.mark.parametrize("token", [None, "wrong", "", "x" * 5000])
async def test_nobody_gets_in_without_a_known_token(zone: Zone, token: str | None) -> None:
    headers = {} if token is None else {"X-Auth-Token": token}
    for method, path in (
        ("GET", "/v2/images"),
        ("POST", "/v2/images"),
        ("GET", "/v2/schemas/image"),
        ("GET", "/v2/x"),
    ):
        assert await zone.status(method, path, user=None, headers=headers) == 401


async def test_a_percent_encoded_token_is_known(zone: Zone) -> None:
    encoded = "".join(f"%{ord(c):02X}" for c in zone.tokens["alice"])
    assert await zone.status("GET", "/v2/images", user=None, headers={"X-Auth-Token": encoded}) == 200


BAD_CREATES: list[tuple[Any, int]] = [
    ([], 400),
    ("text", 400),
    ({"id": "no-uuid"}, 400),
    ({"id": 7}, 400),
    ({"status": "active"}, 403),
    ({"size": 1}, 403),
    ({"locations": []}, 403),
    ({"os_glance_v1_id": 7}, 403),
    ({"os_glance_anything": "x"}, 403),
    ({"owner": "someone-else"}, 403),
    ({"name": "n" * 256}, 400),
    ({"name": 7}, 400),
    ({"disk_format": "floppy"}, 400),
    ({"disk_format": []}, 400),
    ({"container_format": "box"}, 400),
    ({"disk_format": "ami", "container_format": "ari"}, 400),
    ({"visibility": "secret"}, 400),
    ({"visibility": None}, 400),
    ({"min_disk": -1}, 400),
    ({"min_ram": "1"}, 400),
    ({"min_ram": True}, 400),
    ({"min_ram": 2**40}, 400),
    ({"protected": "yes"}, 400),
    ({"tags": "a"}, 400),
    ({"tags": ["t" * 256]}, 400),
    ({"tags": [7]}, 400),
    ({"property": 7}, 400),
    ({"property": None}, 400),
    ({f"p{n}": "x" for n in range(129)}, 413),
    ({"tags": [str(n) for n in range(129)]}, 413),
    ({"property": "x" * 70_000}, 413),
]


@pytest.mark.slow
async def test_bad_creates_are_refused_with_a_reason_and_leave_nothing(zone: Zone) -> None:
    for body, status in BAD_CREATES:
        async with zone.ask("POST", "/v2/images", json=body) as answer:
            assert answer.status == status, (body, await answer.text())
            assert len(await answer.text()) > 100
    for data in (b"", b"{", b"\xff\xfe", b'{"name": NaN}'):
        headers = {"Content-Type": "application/json"}
        assert await zone.status("POST", "/v2/images", data=data, headers=headers) == 400
    big = b'{"name": "' + b"x" * (2 * MIB) + b'"}'
    assert await zone.status("POST", "/v2/images", data=big, headers={"Content-Type": "application/json"}) == 413
    assert queued_commands(zone) == []


BAD_PATCHES: list[tuple[Any, int]] = [
    ({}, 400),
    ([7], 400),
    ([{"op": "test", "path": "/name", "value": "x"}], 400),
    ([{"op": "replace", "path": "name", "value": "x"}], 400),
    ([{"op": "replace", "path": "/", "value": "x"}], 400),
    ([{"op": "replace", "path": "/a/b", "value": "x"}], 400),
    ([{"op": "replace", "path": "/a~2", "value": "x"}], 400),
    ([{"op": "replace", "path": "/name"}], 400),
    ([{"op": "replace", "path": "/missing", "value": "x"}], 409),
    ([{"op": "remove", "path": "/missing"}], 409),
    ([{"op": "remove", "path": "/name"}], 403),
    ([{"op": "replace", "path": "/status", "value": "active"}], 403),
    ([{"op": "add", "path": "/os_glance_x", "value": "1"}], 403),
    ([{"op": "replace", "path": "/visibility", "value": "public"}], 403),
    ([{"op": "replace", "path": "/owner", "value": "other"}], 403),
    ([{"op": "replace", "path": "/tags", "value": "x"}], 400),
    ([{"op": "add", "path": "/number", "value": 7}], 400),
]


async def test_bad_patches_are_refused_and_change_nothing(zone: Zone) -> None:
    image = await zone.create(name="same", kept="yes")
    headers = {"Content-Type": PATCH_TYPE}
    for body, status in BAD_PATCHES:
        async with zone.ask("PATCH", image["self"], json=body, headers=headers) as answer:
            assert answer.status == status, (body, await answer.text())
    assert await zone.status("PATCH", image["self"], json=[]) == 415
    assert await zone.status("PATCH", f"/v2/images/{uuid4()}", json=[], headers=headers) == 404
    assert await zone.get(image["self"]) == image
    assert len(queued_commands(zone)) == 1


async def test_a_uuid_chosen_by_the_client_names_one_image_only(zone: Zone) -> None:
    uuid = str(uuid4())
    assert (await zone.create(id=uuid))["id"] == uuid
    assert await zone.status("POST", "/v2/images", json={"id": uuid}) == 409
    assert await zone.status("DELETE", f"/v2/images/{uuid}") == 204
    assert await zone.status("POST", "/v2/images", json={"id": uuid}) == 409


async def test_a_protected_image_is_deleted_only_after_protection_ended(zone: Zone) -> None:
    image = await zone.create(name="safe", protected=True)
    assert await zone.status("DELETE", image["self"]) == 403
    assert await zone.patch(image, {"op": "replace", "path": "/protected", "value": False}) == 200
    assert await zone.status("DELETE", image["self"]) == 204


async def test_uploads_are_checked_and_leave_nothing_when_refused(zone: Zone) -> None:
    bare = await zone.create(name="no formats")
    assert await zone.status("PUT", f"{bare['self']}/file", data=b"x", headers=OCTETS) == 400
    image = await zone.create(disk_format="raw", container_format="bare")
    assert await zone.status("PUT", f"{image['self']}/file", data=b"x", headers={"Content-Type": "text/plain"}) == 415
    wrong = {**OCTETS, "x-openstack-image-size": "5"}
    assert await zone.status("PUT", f"{image['self']}/file", data=b"x", headers=wrong) == 400
    assert await zone.status("PUT", f"/v2/images/{uuid4()}/file", data=b"x", headers=OCTETS) == 404
    assert (await zone.get(image["self"]))["status"] == "queued"
    await zone.upload(image, BLOB)
    assert await zone.status("PUT", f"{image['self']}/file", data=b"x", headers=OCTETS) == 409
    assert await zone.data(image) == BLOB
    await until(lambda: len(files(zone)) == 1, "one file")


async def test_an_image_without_data_yet_has_an_empty_answer(zone: Zone) -> None:
    image = await zone.create(disk_format="raw", container_format="bare")
    assert await zone.status("GET", f"{image['self']}/file") == 204
    await zone.upload(image, b"")
    assert await zone.data(image) == b""


async def test_full_metadata_refuses_creates_definitely_and_still_takes_deletes(tmp_path: Path) -> None:
    async with running(tmp_path, store_soft_limit_bytes=400_000) as zone:
        images = []
        while True:
            async with zone.ask("POST", "/v2/images", json={"name": "x", "p": "x" * 2000}) as answer:
                if answer.status == 507:
                    break
                assert answer.status == 201
                images.append(await answer.json())
        assert len(images) > 10
        before = len(queued_commands(zone))
        assert await zone.status("POST", "/v2/images", json={"name": "y"}) == 507
        assert len(queued_commands(zone)) == before
        for image in images:
            assert await zone.status("DELETE", image["self"]) == 204
    async with running(tmp_path, store_soft_limit_bytes=400_000) as zone:
        assert queued_commands(zone) == []


@pytest.mark.slow
async def test_bytes_that_no_image_came_to_own_are_removed_after_a_start(tmp_path: Path, cluster: Registry) -> None:
    """Once the registry has confirmed that they are no image's."""
    async with running(tmp_path, registry=cluster) as zone:
        image = await zone.create_active(BLOB, name="kept")
        orphan = "0" * 32
        with zone.gateway.store.transaction() as txn:
            txn.put_row("uploads", orphan.encode(), {"uuid": image["id"]})
        path = zone.gateway.blobs.own_stores.local.path(orphan)
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(b"left by a crash")
        (tmp_path / "data" / "data" / "incoming" / "half").write_bytes(b"half")
    async with running(tmp_path, registry=cluster, far_garbage_retry_s=0.05) as zone:
        await until(lambda: not path.exists(), "the orphan to be removed")
        assert len(files(zone)) == 1
        assert await zone.data(image) == BLOB


async def test_lists_are_paged_in_every_order_without_gap_or_repetition(zone: Zone) -> None:
    for n in range(12):
        await zone.create(name=f"n{n % 4}", min_ram=n, user="alice" if n % 3 else "root", os_hidden=False)
        await zone.create(name=None, user="bob")
    queries = ["", "sort_key=name&sort_dir=asc", "sort=name:asc,created_at:desc", "sort_key=size", "sort=id:asc",
               "sort=name:desc,status:asc,id:asc", "sort_key=updated_at&sort_dir=asc"]  # fmt: skip
    for query in queries:
        whole = [i["id"] for i in (await zone.get(f"/v2/images?limit=1000&{query}"))["images"]]
        assert len(whole) == 8
        assert [i["id"] for i in await zone.all_pages(f"?limit=3&{query}")] == whole, query
    assert await zone.names("?limit=0") == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    ["limit=-1", "limit=x", "marker=x", f"marker={UNKNOWN_UUID}", "sort_key=bogus", "sort_dir=up", "sort=name:up",
     "sort=name&sort_key=name", "visibility=x", "member_status=x", "protected=maybe", "size_min=x", "created_at=x",
     "created_at=around:2001-01-01", "name=neq:x", 'name=in:"a', "changes-since=1",
     "sort_key=name&sort_key=id&sort_dir=asc&sort_dir=asc&sort_dir=asc"],
)  # fmt: skip
async def test_a_bad_list_query_is_refused(zone: Zone, query: str) -> None:
    assert await zone.status("GET", f"/v2/images?{query}") == 400


async def test_names_and_unknown_paths_are_not_found(zone: Zone) -> None:
    await zone.create(name="by-name")
    for path in ("/v2/images/by-name", "/v2/schemas/nothing", "/v2/images/%00", f"/v2/images/{uuid4().hex}"):
        assert await zone.status("GET", path) == 404, path
    assert await zone.status("HEAD", "/v2/images") == 405


async def test_clients_discover_versions_schemas_and_stores(zone: Zone) -> None:
    async with zone.ask("GET", "/", user=None) as answer:
        assert answer.status == 300
        versions = (await answer.json())["versions"]
    assert {v["id"] for v in versions if v["status"] == "CURRENT"} == {"v2.18"}
    assert versions[0]["links"][0]["href"] == f"{zone.url}/v2/"
    assert (await zone.get("/versions", user=None))["versions"] == versions
    schema = await zone.get("/v2/schemas/image")
    image = await zone.create(name="x", custom="y")
    assert set(image) - set(schema["properties"]) == {"custom"}
    usual = {"architecture", "os_distro", "os_version", "instance_uuid", "kernel_id", "ramdisk_id", "description"}
    assert usual <= set(schema["properties"])
    for name in ("images", "member", "members"):
        assert (await zone.get(f"/v2/schemas/{name}"))["name"] == name
    assert [s["id"] for s in (await zone.get("/v2/info/stores"))["stores"]] == ["fra"]
    assert await zone.status("GET", "/healthcheck", user=None) == 200
    async with zone.ask("GET", "/metrics", user=None) as answer:
        assert "zonegw_queue_depth 1.0" in await answer.text()


@pytest.mark.slow
async def test_an_uplink_that_swallows_everything_does_not_slow_the_zone(tmp_path: Path) -> None:
    """A server accepts connections and never answers; a request that waited with the uplink would time out."""
    swallowed: list[asyncio.StreamWriter] = []

    async def swallow(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        swallowed.append(writer)

    hole = await asyncio.start_server(swallow, "127.0.0.1", 0)
    host, port = hole.sockets[0].getsockname()
    patience = dict.fromkeys(("uplink_attempt_s", "uplink_deadline_s", "heartbeat_deadline_s"), 3600)
    async with running(tmp_path, endpoint=f"http://{host}:{port}", **patience) as zone:
        await until(lambda: len(swallowed) > 0, "the uplink to try")
        for n in range(100):
            image = await zone.create(name=f"n{n}")
            assert (await zone.get(image["self"]))["name"] == f"n{n}"
        assert zone.gateway.status.state == "degraded"
    for writer in swallowed:
        writer.close()
    hole.close()


async def test_concurrent_changes_of_different_properties_are_all_made(zone: Zone) -> None:
    image = await zone.create(name="n")
    changes = [{"op": "add", "path": f"/p{number}", "value": str(number)} for number in range(12)]
    assert await asyncio.gather(*(zone.patch(image, change) for change in changes)) == [200] * 12
    shown = await zone.get(image["self"])
    assert [shown[f"p{number}"] for number in range(12)] == [str(number) for number in range(12)]


async def test_characters_outside_of_the_basic_plane_are_kept(zone: Zone) -> None:
    image = await zone.create(name="\U0001f680", tags=["\U0001f40d"], note="\U0001d11e")
    shown = await zone.get(image["self"])
    assert (shown["name"], shown["tags"], shown["note"]) == ("\U0001f680", ["\U0001f40d"], "\U0001d11e")
    assert await zone.names("?name=%F0%9F%9A%80") == ["\U0001f680"]
