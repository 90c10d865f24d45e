"""Staging and imports into this zone, without a registry."""

import ssl
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from raftreg.offline import init as cluster_init
from tests.harness.gateway import FORMATS, OCTETS, Zone, running, until
from tests.harness.images_api.imports import BLOB, imported, job_is_over, last_message, method, stage, staged, start
from tests.harness.registry import registry
from tests.harness.stores.data_files import files, no_bytes
from tests.harness.web_source import INTERNAL, web_source
from zonegw.config.limits import MIB
from zonegw.database import schema

pytestmark = pytest.mark.slow


async def test_staged_data_can_be_imported_while_the_zone_is_offline(zone: Zone) -> None:
    image = await staged(zone, BLOB)
    shown = await zone.get(image["self"])
    assert (shown["status"], shown["size"]) == ("uploading", len(BLOB))
    assert await zone.status("GET", f"{image['self']}/file") == 204
    shown = await imported(zone, image, method("glance-direct"))
    assert (shown["status"], shown["size"], shown["stores"]) == ("active", len(BLOB), "fra")
    assert (shown["os_glance_importing_to_stores"], shown["os_glance_failed_import"]) == ("", "")
    assert await zone.data(image) == BLOB
    assert len(files(zone)) == 1
    (task,) = (await zone.get(f"{image['self']}/tasks"))["tasks"]
    assert (task["status"], task["type"], task["message"]) == ("success", "api_image_import", "")


async def test_only_a_queued_image_is_staged_and_only_once(zone: Zone) -> None:
    image = await staged(zone, b"x")
    assert await stage(zone, image, b"y") == 409
    assert await zone.status("PUT", f"{image['self']}/file", data=b"z", headers=OCTETS) == 409
    active = await zone.create_active(b"x")
    assert await stage(zone, active, b"y") == 409
    assert await stage(zone, image, b"y", user="bob") == 404
    assert await zone.status("PUT", f"{image['self']}/stage", json={}) == 415


async def test_deleting_an_image_removes_its_staged_data(zone: Zone) -> None:
    image = await staged(zone, BLOB)
    assert await zone.status("DELETE", image["self"]) == 204
    await no_bytes(zone)


async def test_staged_data_expire_by_running_time_whatever_the_clock_does(tmp_path: Path) -> None:
    async def sweep_after(zone: Zone, hours: float) -> str:
        zone.gateway.db.running_clock._started -= hours * 3600
        await zone.gateway.importing.imports.worker().step()
        await zone.gateway.store.durable()
        return (await zone.get(image["self"]))["status"]

    async with running(tmp_path, staged_keep_h=10) as zone:
        zone.gateway.db.catalogue.now_us = lambda: 600_000_000
        image = await staged(zone, BLOB)
        zone.gateway.db.catalogue.now_us = lambda: 1 << 52
        assert await sweep_after(zone, 6) == "uploading"
    async with running(tmp_path, staged_keep_h=10) as zone:
        assert await sweep_after(zone, 3) == "uploading"
        assert await sweep_after(zone, 1) == "queued"
        await sweep_after(zone, 0)
        assert not list(zone.gateway.store.committed().scan(schema.TIMERS))


async def test_staged_data_without_an_import_expire(tmp_path: Path) -> None:
    async with registry(tmp_path) as cluster:
        async with running(tmp_path / "fra", registry=cluster) as zone:
            image = await staged(zone, BLOB)
        async with running(tmp_path / "fra", registry=cluster, staged_keep_h=1e-9) as zone:
            await no_bytes(zone)
            assert (await zone.get(image["self"]))["status"] == "queued"


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({}, 400),
        ([], 400),
        (method("glance-direct", uri="http://example.org/"), 400),
        (method("web-download"), 400),
        (method("warp"), 400),
        (method("glance-direct") | {"stores": "fra"}, 400),
        (method("glance-direct") | {"stores": [7]}, 400),
        (method("glance-direct") | {"stores": ["nowhere"]}, 409),
        (method("glance-direct") | {"stores": ["fra"], "all_stores": True}, 400),
        (method("glance-direct") | {"all_stores": "yes"}, 400),
        (method("glance-direct") | {"all_stores_must_succeed": 1}, 400),
        (method("copy-image"), 409),
        (method("web-download", uri="http://example.org/"), 409),
    ],
)
async def test_an_invalid_import_request_is_refused_and_changes_nothing(zone: Zone, body: Any, status: int) -> None:
    image = await staged(zone, b"x")
    assert await start(zone, image, body) == status
    assert (await zone.get(image["self"]))["status"] == "uploading"
    assert zone.gateway.activity.jobs.committed() == []


async def test_an_import_needs_formats_staged_data_and_the_right_to_change_the_image(zone: Zone) -> None:
    bare = await zone.create(name="n", disk_format="raw", visibility="community")
    assert await start(zone, bare, method("glance-direct")) == 409
    assert await stage(zone, bare, b"x") == 204
    assert await start(zone, bare, method("glance-direct")) == 409
    assert await start(zone, bare, method("glance-direct"), user="bob") == 403
    add = {"op": "add", "path": "/container_format", "value": "bare"}
    assert await zone.patch(bare, add) == 200
    assert (await imported(zone, bare, method("glance-direct")))["status"] == "active"
    assert await start(zone, bare, method("glance-direct")) == 409


async def test_the_answer_to_a_create_names_other_zones_only_while_they_fit_a_header(tmp_path: Path) -> None:
    async with running(tmp_path) as zone:
        for count, expected in ((2, "fra,edge-0,edge-1"), (5000, "fra")):
            with zone.gateway.store.transaction() as txn:
                txn.put_row("meta", b"zones", {f"edge-{n}": ["https://127.0.0.1:1"] for n in range(count)})
            async with zone.ask("POST", "/v2/images", json={}) as answer:
                assert answer.headers["OpenStack-image-store-ids"] == expected


async def test_only_the_enabled_import_methods_are_listed_and_accepted(tmp_path: Path) -> None:
    async with running(tmp_path / "all") as zone:
        assert (await zone.get("/v2/info/import"))["import-methods"]["value"] == [
            "glance-direct", "web-download", "copy-image",
        ]  # fmt: skip
        async with zone.ask("POST", "/v2/images", json={}) as answer:
            assert answer.headers["OpenStack-image-import-methods"] == "glance-direct,web-download,copy-image"
            assert answer.headers["OpenStack-image-store-ids"] == "fra"
    async with running(tmp_path / "one", more='[import]\nmethods = ["glance-direct"]') as zone:
        assert (await zone.get("/v2/info/import"))["import-methods"]["value"] == ["glance-direct"]
        image = await zone.create(name="n", **FORMATS)
        assert await start(zone, image, method("web-download", uri="http://192.0.2.1/")) == 400


async def test_a_web_download_sends_nothing_of_the_clients_request(tmp_path: Path) -> None:
    async with web_source(BLOB) as source, running(tmp_path, more=source.allowed()) as zone:
        image = await zone.create(name="n", **FORMATS)
        url = source.url("/redirect?to=/image")
        shown = await imported(zone, image, method("web-download", uri=url))
        assert (shown["status"], shown["size"]) == ("active", len(BLOB))
        assert await zone.data(image) == BLOB
        assert len(files(zone)) == 1
        for request in source.asked:
            sent = {name.lower() for name in request.headers}
            assert sent <= {"host", "accept", "accept-encoding", "user-agent", "connection"}


async def test_a_redirect_to_a_signed_url_is_followed_as_it_was_given(tmp_path: Path) -> None:
    async with web_source(BLOB) as source, running(tmp_path, more=source.allowed()) as zone:
        image = await zone.create(name="n", **FORMATS)
        signed = "/image?key=a%2Fb&signature=a%2Bb%3D&p=%7e"
        shown = await imported(zone, image, method("web-download", uri=source.url(f"/redirect?to={quote(signed)}")))
        assert (shown["status"], source.asked[-1].raw_path) == ("active", signed)


async def test_the_image_shows_that_it_is_being_imported(tmp_path: Path) -> None:
    async with web_source(BLOB) as source, running(tmp_path, more=source.allowed()) as zone:
        image = await zone.create(name="n", **FORMATS)
        assert await start(zone, image, method("web-download", uri=source.url("/held"))) == 202
        await source.half_sent.wait()
        shown = await zone.get(image["self"])
        assert (shown["status"], shown["os_glance_importing_to_stores"]) == ("importing", "fra")
        assert shown["os_glance_failed_import"] == ""
        assert await start(zone, image, method("web-download", uri=source.url("/image"))) == 409
        assert await stage(zone, image, b"x") == 409
        assert await zone.status("PUT", f"{image['self']}/file", data=b"x", headers=OCTETS) == 409
        patch = {"op": "add", "path": "/os_glance_failed_import", "value": "x"}
        assert await zone.patch(image, patch) == 200  # Horizon writes it back
        assert (await zone.get(image["self"]))["os_glance_failed_import"] == ""
        source.released.set()
        await until(lambda: job_is_over(zone, image), "the import to end")
        assert (await zone.get(image["self"]))["os_glance_importing_to_stores"] == ""


@pytest.mark.parametrize("path", ["/missing", "/torn", "/loop", "/redirect?to=ftp://x/y", "/redirect?to=http://[/"])
async def test_a_failed_web_download_leaves_a_queued_image_and_a_message(tmp_path: Path, path: str) -> None:
    async with web_source(BLOB) as source, running(tmp_path, more=source.allowed()) as zone:
        image = await zone.create(name="n", **FORMATS)
        shown = await imported(zone, image, method("web-download", uri=source.url(path)))
        assert (shown["status"], shown["os_glance_failed_import"]) == ("queued", "fra")
        assert await last_message(zone, image)
        await no_bytes(zone)
        again = await imported(zone, image, method("web-download", uri=source.url("/image")))
        assert again["status"] == "active"
        assert again["os_glance_failed_import"] == ""


async def test_internal_addresses_are_refused_as_literals_names_and_redirects(tmp_path: Path) -> None:
    async with web_source(BLOB) as source, running(tmp_path, more=source.allowed()) as zone:
        image = await zone.create(name="n", **FORMATS)
        assert await start(zone, image, method("web-download", uri=source.url("/image", INTERNAL))) == 400
        target = source.url("/image", INTERNAL)
        shown = await imported(zone, image, method("web-download", uri=source.url(f"/redirect?to={target}")))
        assert shown["status"] == "queued"
        assert "internal address" in await last_message(zone, image)
        assert [request.path for request in source.asked] == ["/redirect"]


async def test_a_name_with_an_internal_address_is_refused_before_anything_is_sent(tmp_path: Path) -> None:
    async with web_source(BLOB) as source:
        more = f"[import.web_download]\nallowed_ports = [{source.port}]"
        async with running(tmp_path, more=more) as zone:
            image = await zone.create(name="n", **FORMATS)
            for host, said in (("localhost", "internal address"), ("2130706433", "can't be fetched")):
                shown = await imported(zone, image, method("web-download", uri=source.url("/image", host)))
                assert shown["status"] == "queued"
                assert said in await last_message(zone, image)
            assert source.asked == []


async def test_a_web_download_that_is_too_large_or_stalls_fails(tmp_path: Path) -> None:
    limits: dict[str, Any] = {"image_max_bytes": 1 * MIB, "web_idle_max_s": 1}
    async with web_source(BLOB) as source, running(tmp_path, more=source.allowed(), **limits) as zone:
        image = await zone.create(name="n", **FORMATS)
        await imported(zone, image, method("web-download", uri=source.url("/image")))
        assert "at most" in await last_message(zone, image)
        source.blob = BLOB[:1000]
        await imported(zone, image, method("web-download", uri=source.url("/held")))
        assert await last_message(zone, image)
        await no_bytes(zone)


async def test_a_source_with_an_untrusted_certificate_is_refused(tmp_path: Path) -> None:
    plan = cluster_init.Plan([cluster_init.PlannedPeer("a", "127.0.0.1:9", "127.0.0.1:10")])
    cluster_init.initialise(tmp_path / "cluster", plan, offline=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    own = tmp_path / "cluster" / "a" / "tls"
    tls.load_cert_chain(own / "cert.pem", own / "key.pem")
    async with web_source(BLOB, tls) as source, running(tmp_path / "fra", more=source.allowed()) as zone:
        image = await zone.create(name="n", **FORMATS)
        url = source.url("/image").replace("http:", "https:")
        assert (await imported(zone, image, method("web-download", uri=url)))["status"] == "queued"
        assert "certificate" in (await last_message(zone, image)).lower()
        assert source.asked == []


async def test_deleting_an_image_ends_its_import(tmp_path: Path) -> None:
    async with web_source(BLOB) as source, running(tmp_path, more=source.allowed()) as zone:
        image = await zone.create(name="n", **FORMATS)
        assert await start(zone, image, method("web-download", uri=source.url("/held"))) == 202
        await source.half_sent.wait()
        assert await zone.status("DELETE", image["self"]) == 204
        source.released.set()
        await until(lambda: job_is_over(zone, image), "the import to end")
        await no_bytes(zone)


async def test_imports_wait_above_one_limit_and_are_refused_above_another(tmp_path: Path) -> None:
    limits: dict[str, Any] = {"imports_running_max": 1, "imports_pending_max": 3}
    async with web_source(BLOB) as source, running(tmp_path, more=source.allowed(), **limits) as zone:
        images = [await zone.create(name=f"{n}", **FORMATS) for n in range(3)]
        body = method("web-download", uri=source.url("/held"))
        assert [await start(zone, image, body) for image in images] == [202, 202, 503]
        await source.half_sent.wait()
        assert len(source.asked) == 1
        source.released.set()
        for image in images[:2]:
            await until(lambda image=image: job_is_over(zone, image), "the import to end")  # type: ignore[misc]
            assert await zone.data(image) == BLOB


async def test_one_project_can_not_take_all_places_for_imports(tmp_path: Path) -> None:
    limits: dict[str, Any] = {"imports_running_max": 2}
    async with web_source(BLOB) as source, running(tmp_path, more=source.allowed(), **limits) as zone:
        held = [await zone.create(**FORMATS) for _ in range(3)]
        for image in held:
            assert await start(zone, image, method("web-download", uri=source.url("/held"))) == 202
        image = await zone.create(user="bob", **FORMATS)
        assert await zone.status("PUT", f"{image['self']}/stage", data=b"x", headers=OCTETS, user="bob") == 204
        assert await zone.status("POST", f"{image['self']}/import", json=method("glance-direct"), user="bob") == 202
        await zone.seen(image, status="active")
        assert len(source.asked) == 1
        source.released.set()


async def test_a_copy_does_not_wait_for_other_imports(tmp_path, cluster):
    stores = "".join(f'[[stores]]\nname = "{name}"\ntype = "filesystem"\ndirectory = "{name}"\n' for name in "xy")
    async with (
        web_source(BLOB) as source,
        running(tmp_path, registry=cluster, more=stores + source.allowed(), imports_running_max=1) as zone,
    ):
        await zone.drained()
        image, held = await zone.create_active(b"data"), await zone.create(**FORMATS)
        assert await start(zone, held, method("web-download", uri=source.url("/held"))) == 202
        await source.half_sent.wait()
        shown = await imported(zone, image, method("copy-image") | {"stores": ["fra.y"]}, user="root")
        assert (shown["stores"], job_is_over(zone, held)) == ("fra.x,fra.y", False)
        source.released.set()


async def test_usage_counts_the_images_of_the_callers_project(tmp_path: Path) -> None:
    async with running(tmp_path, list_chunk_rows=1) as zone:
        await zone.create_active(bytes(2 * MIB))
        await zone.create_active(bytes(MIB))
        await staged(zone, bytes(MIB))
        await zone.create_active(bytes(MIB), user="bob")
        usage = (await zone.get("/v2/info/usage"))["usage"]
        assert {name: row["usage"] for name, row in usage.items()} == {
            "image_size_total": 3, "image_stage_total": 1, "image_count_total": 3, "image_count_uploading": 1,
        }  # fmt: skip
        assert {row["limit"] for row in usage.values()} == {-1}


async def test_a_task_creates_an_image_from_a_url_or_nothing(tmp_path: Path) -> None:
    properties = {"name": "n", "container_format": "bare"}

    async def created(zone: Zone, uri: Any, *, of_type: str = "import", **more: Any) -> tuple[int, Any]:
        wanted = {"import_from": uri, "import_from_format": "raw", "image_properties": properties | more}
        async with zone.ask("POST", "/v2/tasks", json={"type": of_type, "input": wanted}) as answer:
            return answer.status, await answer.json() if answer.status == 201 else None

    async with web_source(BLOB) as source, running(tmp_path, more=source.allowed()) as zone:
        for wrong in (
            await created(zone, 7), await created(zone, source.url("/image"), of_type="export"),
            await created(zone, "file:///etc/passwd"), await created(zone, source.url("/image", INTERNAL)),
            await created(zone, source.url("/image"), size=1), await created(zone, "x9"),
            await created(zone, source.url("/image"), container_format=None),
        ):  # fmt: skip
            assert wrong[0] in (400, 403, 409)
        assert (await zone.get("/zonegw/v1/status"))["queue_depth"] == 0, "not even created and deleted"
        assert await zone.names() == []
        status, task = await created(zone, source.url("/image"))
        assert status == 201
        image = {"id": task["image_id"], "self": f"/v2/images/{task['image_id']}"}
        await until(lambda: job_is_over(zone, image), "the import to end")
        shown = await zone.get(task["self"])
        assert (shown["status"], shown["result"]) == ("success", {"image_id": image["id"]})
        assert (await zone.get(image["self"]))["disk_format"] == "raw"
        assert await zone.data(image) == BLOB


async def test_imports_are_the_tasks_of_their_project(tmp_path: Path) -> None:
    async with running(tmp_path) as zone:
        images = [await zone.create(name=f"{n}", **FORMATS) for n in range(3)]
        for image in images:
            assert await stage(zone, image, b"x") == 204
            await imported(zone, image, method("glance-direct"))
        page = await zone.get("/v2/tasks?limit=2")
        assert [task["image_id"] for task in page["tasks"]] == [images[2]["id"], images[1]["id"]]
        assert "message" not in page["tasks"][0]
        rest = await zone.get(page["next"])
        assert [task["image_id"] for task in rest["tasks"]] == [images[0]["id"]]
        assert "next" not in rest
        task = page["tasks"][0]
        shown = await zone.get(task["self"])
        assert (shown["status"], shown["input"]["image_id"]) == ("success", images[2]["id"])
        assert (await zone.get("/v2/tasks?status=failure"))["tasks"] == []
        oldest = await zone.get("/v2/tasks?sort_key=created_at&sort_dir=asc")
        assert [row["image_id"] for row in oldest["tasks"]] == [image["id"] for image in images]
        assert (await zone.get("/v2/tasks", user="bob"))["tasks"] == []
        assert await zone.status("GET", task["self"], user="bob") == 404
        assert len((await zone.get("/v2/tasks", user="root"))["tasks"]) == 3
        for bad in ("limit=x", "marker=x", "sort_key=owner", "sort_dir=up"):
            assert await zone.status("GET", f"/v2/tasks?{bad}") == 400
    async with running(tmp_path, import_results_max=1) as zone:
        assert len((await zone.get("/v2/tasks"))["tasks"]) == 3
        another = await staged(zone, b"x")
        await imported(zone, another, method("glance-direct"))
        assert [row["image_id"] for row in (await zone.get("/v2/tasks"))["tasks"]] == [another["id"]]
