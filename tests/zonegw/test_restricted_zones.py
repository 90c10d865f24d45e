"""A zone that is restricted to a list of projects: what it serves and stores, and what other zones give it."""

import contextlib
import os
import re
import ssl
import subprocess

import aiohttp
import msgspec
import pytest

from raftreg.api import rights
from raftreg.protocol import wire
from raftreg.state.zone_rights import restricted_zone
from tests.harness.gateway import FORMATS, OCTETS, until
from tests.harness.recovery_site import recovery_site
from tests.harness.registry import until as until_registry
from tests.harness.request_lines import RequestLines
from tests.harness.restoring import command
from tests.harness.server_backups import finding
from zonegw.api.interzone import RESTRICTED_ROUTES
from zonegw.blobs.remote.protocol import DATA_PATH, IMAGE_HEADER
from zonegw.database import metadefs, restrictions
from zonegw.database.store import TABLES

pytestmark = pytest.mark.slow
MARK = "payroll"
DISK = MARK.encode() + os.urandom(5000)
BACKUP = {"image_type": "backup", "instance_uuid": "web"}


async def raftreg(site, *arguments):
    return await command(*arguments, "--config", site.registry.cluster.directory)


async def restrict(site, zone, *projects, informed=None):
    """Set or lift the zone's list, and wait until the `informed` zones act on it; by default, both."""
    options = [f"--project={project}" for project in projects]
    await raftreg(site, "zone", *(["restrict", "--force"] if projects else ["unrestrict"]), zone.zone, *options)

    def is_informed(other):
        read = other.role.store.committed()
        known = restrictions.of_catalogue(read) if other is zone else restrictions.get(read, zone.zone)
        return known["projects"] == (sorted(projects) or None)

    await until(lambda: all(map(is_informed, informed or (site.fra, site.ams))), "the new list")


async def add_secret(zone):
    return await zone.clients.create_active(DISK, user="bob", name=MARK, **BACKUP)


def marked_tables(zone):
    read = zone.role.store.committed()
    return [table for table in TABLES if any(MARK.encode() in key + row for key, row in read.scan(table))]


def files_with(zone, needle):
    """Search by another process, since closing a file here would drop LMDB's locks."""
    search = subprocess.run(["grep", "-rlsF", needle, zone.directory], capture_output=True, text=True, check=False)
    return search.stdout.split()


@contextlib.asynccontextmanager
async def thief(site):
    """Yield a function that sends a request with the certificate of fra, and returns status and body."""
    files = site.registry.cluster.tls("fra-1")
    context = ssl.create_default_context(cafile=files.ca)
    context.load_cert_chain(files.cert, files.key)
    context.check_hostname = False
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=context, force_close=True)) as session:

        async def send(gateway, method, path, **options):
            host, port = gateway.listeners.interzone_address
            async with session.request(method, f"https://{host}:{port}{path}", **options) as response:
                return response.status, await response.read()

        yield send


async def key_of(zone, image):
    """Wait until the zone knows that the image has data, and return their key."""

    def locations():
        return (zone.role.db.catalogue.get(zone.role.store.committed(), image["id"]) or {}).get("locations")

    await until(locations, "the image's data")
    return locations()[0]["key"]


@pytest.mark.release
@pytest.mark.parametrize("has_group", [False, True])
async def test_no_route_for_other_zones_serves_another_projects_data_and_each_read_is_logged(
    tmp_path, caplog, has_group
):
    lines = RequestLines(caplog)
    async with recovery_site(tmp_path, has_group=has_group, deduplicates=True) as site, thief(site) as send:
        ams = site.ams
        gateways = [ams.group.gateway(name) for name in "ab"] if has_group else [ams.role]
        secret = await add_secret(ams)
        own = await ams.clients.create_active(os.urandom(5000), **BACKUP)
        assert await send(gateways[0], "GET", f"{DATA_PATH}/{await key_of(ams, secret)}") == (200, DISK)
        assert (await lines.one(outcome="served", image=secret["id"]))["certificate"] == "gateway fra-1"
        await restrict(site, site.fra, "demo")
        if has_group:
            await ams.group.settled()
        objects = await ams.objects()

        async def request(gateway, route, image):
            path = re.sub(r"\{start.*", "0", route.path).format(key=await key_of(ams, image))
            body = None if route.method == "GET" else msgspec.msgpack.encode([[0, 100]])
            return await send(gateway, route.method, path, data=body, headers={IMAGE_HEADER: image["id"]})

        reads = 0
        for gateway in gateways:
            for route in gateway.listeners.interzone_routes(ams.role):
                status, body = await request(gateway, route, secret)
                assert (status in (403, 404) or "{key}" not in route.path, MARK.encode() in body) == (True, False), (
                    route
                )
                status, _ = await request(gateway, route, own)
                is_open = re.sub(":.*", "}", f"{route.method} {route.path}") in RESTRICTED_ROUTES
                assert (status != 403) == is_open, route
                reads += status == 200 and "{key}" in route.path
        assert len(lines.having(outcome="served", image=own["id"], zone="fra")) == reads == 4 * len(gateways)
        assert len(lines.having(outcome="served", image=secret["id"])) == 1
        assert await ams.objects() == objects


async def test_the_list_holds_in_a_partition_after_a_restart_and_for_a_share_that_has_just_ended(tmp_path):
    async with recovery_site(tmp_path) as site, thief(site) as send:
        ams = site.ams
        await restrict(site, site.fra, "demo")
        secret = await add_secret(ams)
        members = f"{secret['self']}/members"
        assert await ams.clients.status("POST", members, json={"member": "demo"}, user="bob") == 200
        await ams.clients.drained()
        await ams.uplink.disable()
        await ams.stop()
        await ams.start()
        path = f"{DATA_PATH}/{await key_of(ams, secret)}"
        assert await send(ams.role, "GET", path) == (200, DISK)
        assert await ams.clients.status("DELETE", f"{members}/demo", user="bob") == 204
        assert (await send(ams.role, "GET", path))[0] == 403


@pytest.mark.parametrize("learns", [False, True])
async def test_a_restricted_zone_serves_its_projects_and_its_disk_has_nothing_of_others(tmp_path, learns):
    options = {"learns": learns, "images": "hold_public = true", "prefetch_delay_s": 0.01}
    async with recovery_site(tmp_path, options=options) as site:
        await restrict(site, site.ams, "demo")
        home, edge = site.fra.clients, site.ams.clients
        await raftreg(site, "rule", "set", "out", "--property", "image_type=backup", "--from", "ams", "--to", "fra")
        await raftreg(site, "rule", "set", "in", "--tag", "sent", "--to", "ams", "--keep", "1d")
        secret = await add_secret(site.fra)
        base = await home.create_active(b"base", user="root", visibility="public")
        shared = await home.create_active(b"shared", user="bob")
        assert await home.status("POST", f"{shared['self']}/members", json={"member": "demo"}, user="bob") == 200
        backup = await edge.create_active(b"backup", **BACKUP)
        for _ in range(2):  # the second copy is admitted beside a retained one
            sent = await home.create_active(b"sent", user="bob", tags=["sent"])
            await home.seen(sent, stores={"fra", "ams"})
            assert await home.status("DELETE", sent["self"], user="bob") == 204
            await edge.gone(sent)
        for image in (base, backup):
            await home.seen(image, stores={"fra", "ams"})
        assert [await edge.data(image) for image in (base, shared)] == [b"base", b"shared"]
        assert await edge.status("PUT", f"{shared['self']}/members/demo", json={"status": "accepted"}) == 200
        assert await edge.status("GET", f"{secret['self']}/file", user="root") == 404
        into_edge = {"headers": OCTETS | {"X-Image-Meta-Store": "ams"}, "data": DISK, "user": "bob"}
        assert await home.status("PUT", (await home.create(user="bob", **FORMATS))["file"], **into_edge) == 403
        copy = {"method": {"name": "copy-image"}, "stores": ["ams"]}
        assert await home.status("POST", f"{secret['self']}/import", json=copy, user="root") == 403
        v1 = {"x-image-meta-disk_format": "raw", "x-image-meta-container_format": "bare"}
        assert await home.status("POST", "/v1/images", **into_edge | {"headers": into_edge["headers"] | v1}) == 403
        assert files_with(site.ams, MARK) == []

        queued = await edge.create(**FORMATS)
        for method, path, request in (
            ("POST", "/v2/images", {"json": {}}),
            ("POST", "/v2/images", {"json": {"owner": "demo", "visibility": "public"}}),
            ("POST", f"{backup['self']}/members", {"json": {"member": "other"}}),
            ("POST", f"{base['self']}/actions/deactivate", {}),
            ("DELETE", base["self"], {}),
            ("PUT", f"{queued['self']}/file", {"data": b"x", "headers": OCTETS | {"X-Image-Meta-Store": "fra"}}),
        ):
            async with edge.ask(method, path, user="root", **request) as response:
                assert (response.status, "zone ams is restricted" in await response.text()) == (403, True), path
        await edge.drained()
        status = await site.ams.status()
        assert (status["restricted_to"], status["parked"], status["errors"]) == (["demo"], 0, {})
        assert "restricted zones: ams" in await raftreg(site, "status")


@pytest.mark.release
@pytest.mark.parametrize("has_group", [False, True])
async def test_a_narrower_list_removes_metadata_and_cached_data_and_a_wider_one_loads_them(tmp_path, has_group):
    async with recovery_site(tmp_path, has_group=has_group) as site, site.registry.cluster.client() as operator:
        edge = site.ams
        await operator.set_metadef(MARK, {"owner": "other", "visibility": "private"})
        await operator.set_metadef("withdrawn", {"owner": "other", "visibility": "public"})
        secret = await site.fra.clients.create_active(b"cached-bytes", user="bob", name=MARK)
        await key_of(edge, secret)
        assert await edge.clients.data(secret, user="bob") == b"cached-bytes"
        assert marked_tables(edge)
        assert files_with(edge, "cached-bytes")

        await restrict(site, edge, "demo")
        await until(lambda: not marked_tables(edge), "the removal of the metadata", lambda: marked_tables(edge))
        await until(lambda: not files_with(edge, "cached-bytes"), "the removal of the cached data")
        assert metadefs.get(edge.role.store.committed(), "withdrawn")
        await operator.set_metadef("withdrawn", {"owner": "other", "visibility": "private"})
        await until(lambda: not metadefs.get(edge.role.store.committed(), "withdrawn"), "the namespace to go")

        await restrict(site, edge, *(("demo", "other") if has_group else ()))
        assert await edge.clients.data(secret, user="bob") == b"cached-bytes"
        await until(lambda: metadefs.get(edge.role.store.committed(), MARK), "the namespace")


@pytest.mark.release
async def test_a_narrower_list_loses_neither_a_pending_write_nor_a_last_copy(tmp_path):
    async with recovery_site(tmp_path) as site, site.registry.cluster.client() as operator:
        edge, other = site.fra, site.ams.clients
        await raftreg(site, "rule", "set", "in", "--property", "image_type=backup", "--to", "fra")
        only_there = await edge.clients.create_active(b"only-copy", user="bob")
        rotated = await other.create_active(b"last-copy", user="bob", **BACKUP)
        lost = await other.create_active(b"only-cached", user="bob")
        (location,) = (await edge.clients.seen(lost, status="active"))["locations"]
        await edge.clients.data(lost, user="bob")
        await other.seen(rotated, stores={"fra", "ams"})
        await site.ams.link.disable()
        await other.create_active(b"never copied", user="bob", **BACKUP)
        assert await other.status("DELETE", rotated["self"], user="bob") == 204
        next(site.ams.directory.rglob(location["key"])).unlink()
        await edge.link.disable()
        await operator.update_image(lost["id"], add_locations=[location | {"status": "pending"}])
        await until(lambda: edge.clients.known(lost)["locations"][0]["status"] == "pending", "the loss")
        await edge.clients.gone(rotated)
        await edge.clients.drained()

        await edge.uplink.disable()
        pending = await edge.clients.create_active(b"pending", user="bob")
        await restrict(site, edge, "demo", informed=[site.ams])
        await edge.uplink.enable()
        await edge.clients.gone(only_there)
        await edge.clients.drained_but_parked()
        assert len(edge.clients.parked()) == 2
        await edge.role.copies.prefetch._scan_once()
        assert set((await edge.objects()).values()) == {b"only-copy", b"last-copy", b"pending"}
        assert files_with(edge, "only-cached")

        await edge.link.enable()
        await restrict(site, edge, "demo", "other")
        await edge.zonegw("parked", "retry", "--all", "--reason", "forbidden")
        await other.seen(pending, status="active")
        assert [await edge.clients.data(image, user="bob") for image in (only_there, pending)] == [
            b"only-copy",
            b"pending",
        ]


async def test_other_zones_still_read_and_delete_what_a_zone_stores_of_a_removed_project(tmp_path):
    async with recovery_site(tmp_path) as site:
        secret = await add_secret(site.fra)
        await site.ams.clients.seen(secret, status="active")
        await restrict(site, site.fra, "demo")
        await restrict(site, site.ams, "other")  # fra can't ask the registry whose data these are
        assert await site.ams.clients.data(secret, user="bob") == DISK
        assert await site.ams.clients.status("DELETE", secret["self"], user="bob") == 204
        site.fra.role.blobs.unseen.wake()
        await until(lambda: site.fra.role.store.committed().count("graves") == 1, "the data to enter the trash")


@pytest.mark.release
async def test_gateways_give_a_restored_registry_its_lost_restriction_back(tmp_path):
    async with recovery_site(tmp_path) as site:
        await site.registry.save("before")
        await restrict(site, site.fra, "demo")
        await site.fra.stop()  # a thief would not resend it
        await site.registry.restore("before")
        store = site.registry.cluster.peers["a"].store
        await until(lambda: restricted_zone(store.view(), "fra"), "the restriction")
        assert "recovered the restrictions of fra" in await raftreg(site, "status")
        await site.fra.start()
        await restrict(site, site.fra)


@pytest.mark.release
async def test_zones_enforce_and_report_a_restriction_that_a_restored_registry_cannot_take(tmp_path, monkeypatch):
    monkeypatch.setitem(rights.ROUTES, f"POST {wire.PREFIX}/zones/{{zone}}/restriction/recovery", {"operator": "yes"})
    async with recovery_site(tmp_path) as site, thief(site) as send:
        await site.registry.save("before")
        await restrict(site, site.fra, "demo")
        secret = await add_secret(site.ams)
        await site.registry.restore("before")
        for zone in (site.fra, site.ams):
            await until(lambda zone=zone: "restrictions" in zone.role.status.document()["errors"], "the error")
            await zone.clients.drained()
        await add_secret(site.ams)
        await site.fra.clients.seen(await site.ams.clients.create())
        assert (await send(site.ams.role, "GET", f"{DATA_PATH}/{await key_of(site.ams, secret)}"))[0] == 403
        assert files_with(site.fra, MARK) == []
        await restrict(site, site.fra, "demo")
        await until(lambda: "restrictions" not in site.ams.role.status.document()["errors"], "the error to end")


async def test_an_adopted_object_stays_while_a_hidden_image_may_use_it(tmp_path):
    async with recovery_site(tmp_path) as site:
        await restrict(site, site.fra, "demo")
        secret = await add_secret(site.ams)
        await site.ams.clients.drained()
        key = f"{'0' * 32}.owned.{secret['id']}"
        users = await site.fra.role.blobs.other_users.find({key: "default"})
        assert users[key].uuid == secret["id"]


async def test_a_copy_of_a_removed_project_leaves_the_zone_once_its_sender_removes_it(tmp_path):
    async with recovery_site(tmp_path) as site:
        edge, other = site.fra, site.ams.clients
        secret = await add_secret(site.ams)
        copy = {"method": {"name": "copy-image"}, "stores": ["fra"]}
        await until(lambda: site.ams.role.sync.zones.endpoints("fra"), "the edge's address")
        assert await other.status("POST", f"{secret['self']}/import", json=copy, user="root") == 202
        await edge.clients.seen(secret, stores={"ams", "fra"})
        await restrict(site, edge, "demo")
        await edge.role.blobs.unseen._review_all()
        assert await edge.objects()
        assert await other.status("DELETE", f"/v2/stores/fra/{secret['id']}", user="root") == 204
        await other.drained()
        edge.role.blobs.unseen.wake()
        await until(lambda: not any(edge.directory.glob("*/images/??/*")), "the removal of the data")
        assert (await edge.status())["unseen_images"] == 0
        assert await other.data(secret, user="bob") == DISK


@pytest.mark.release
async def test_a_zone_shows_an_error_while_its_list_keeps_a_server_from_backups(tmp_path):
    async with recovery_site(tmp_path) as site:
        await restrict(site, site.fra, "demo")
        for project, result, is_shown in (
            ("demo", "failed", False),
            ("other", "failed", True),
            ("other", "excluded", False),
        ):
            body = {"findings": [finding("web", result, project=project, selection="")]}
            assert await site.fra.clients.status("POST", "/zonegw/v1/findings", json=body, user="root") == 200
            assert ("unlisted servers" in (await site.fra.status())["errors"]) == is_shown


async def test_a_server_with_earlier_backups_is_not_safe_once_the_list_leaves_it_out(tmp_path):
    async def has_state(state):
        return [server["state"] for server in (await operator.servers())["servers"]] == [state]

    async with recovery_site(tmp_path) as site, site.registry.cluster.client() as operator:
        clients = site.fra.clients
        await operator.set_rule("backups", {"properties": {"image_type": "backup"}, "to_zones": ["ams"]})
        await add_secret(site.fra)
        await until_registry(lambda: has_state("safe"), 30)
        assert (await clients.get("/zonegw/v1/findings", user="root"))["restricted_to"] is None
        await restrict(site, site.fra, "demo")
        assert (await clients.get("/zonegw/v1/findings", user="root"))["restricted_to"] == ["demo"]
        body = {"findings": [finding("web", project="other", selection="")]}
        assert await clients.status("POST", "/zonegw/v1/findings", json=body, user="root") == 200
        await until_registry(lambda: has_state("backup_failed"), 30)
