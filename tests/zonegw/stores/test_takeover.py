"""`zonegw glance` with two real Glances. It is in this folder for its Keystone, Ceph, Swift and S3."""

import asyncio
import contextlib
import json
import logging
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from urllib.error import HTTPError

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.cluster import processes
from chaos.cluster.processes import python_command, wait_until
from ops.dev import glance, keystone
from raftreg.service.settings import to_toml
from tests.harness.clients.driving import Commands, Libraries, Shell
from tests.harness.clients.servers import serving_files
from tests.harness.gateway import WAIT_S, running, until
from tests.harness.group import group
from tests.harness.guide import Guide
from tests.harness.registry import registry
from tests.harness.stores.swift_server import ACCOUNT, KEY, USER
from tests.zonegw.stores import both_sides
from tests.zonegw.stores.both_sides import about, rename, set_policy
from tests.zonegw.stores.glance_records import SECRET, TWIN, WEB_DATA, awkward, data_of, regional
from zonegw.blobs import keys
from zonegw.cli.from_glance.translation import translate_config

pytestmark = [pytest.mark.needs("ceph", "glance", "openstack", "weed"), pytest.mark.timeout(600)]

GATEWAY, GLANCE = "10.0.1.1", "10.0.1.9"
HASHES = ("checksum", "os_hash_algo", "os_hash_value")


@pytest.fixture(scope="module")
def site(tmp_path_factory, ceph, users, swift_server, seaweed_server):
    """The Glance of ams has all stores and records. That of lon has one store and short pages, and never changes."""
    base, pool = tmp_path_factory.mktemp("takeover"), ceph.new_pool()
    owner, member = users.add_user("olga", "owners", "member"), users.add_user("max", "members", "member")
    users.add_user("mover", "movers", "admin", "service")
    asyncio.run(seaweed_server.ask("PUT", "takeover"))
    (base / "web").write_bytes(WEB_DATA)
    (base / "swift.conf").write_text(
        f"[ref1]\nauth_address = {users.auth_url}\nuser = admin:admin\nkey = {keystone.PASSWORD}"
    )
    stores = {
        "local": ("file", {}), "web": ("http", {}),
        "ceph": ("rbd", {"rbd_store_pool": pool, "rbd_store_user": pool, "rbd_store_ceph_conf": ceph.conf}),
        "swift": ("swift", {
            "swift_store_config_file": base / "swift.conf", "swift_store_create_container_on_put": True,
            "swift_store_container": "takeover", "default_swift_reference": "ref1",
            "swift_store_large_object_chunk_size": 1, "swift_store_region": keystone.REGION,
        }),
        "s3": ("s3", {
            "s3_store_host": seaweed_server.url, "s3_store_bucket": "takeover", "s3_store_bucket_url_format": "path",
            "s3_store_access_key": f"{ACCOUNT}:{USER}", "s3_store_secret_key": KEY, "s3_store_region_name": "us-east-1",
        }),
    }  # fmt: skip
    with contextlib.ExitStack() as stack:
        source = stack.enter_context(serving_files(base))
        settings = {
            "DEFAULT": {"image_property_quota": -1}, "image_format": {"disk_formats": "raw,qcow2,luks2"},
            "import_filtering_opts": {"allowed_hosts": "[127.0.0.1]", "allowed_ports": f"[{source.split(':')[2]}]"},
        }  # fmt: skip
        ams = glance.Glance(base / "ams", stores=stores, keystone=users, settings=settings)
        lon = glance.Glance(base / "lon", stores={}, keystone=users, settings={"DEFAULT": {"api_limit_max": 2}})
        for server in (ams, lon):
            stack.enter_context(contextlib.closing(server)).process.start()
        clouds = {}
        for region, server in (("ams", ams), ("lon", lon)):
            server.wait()
            users.offer("image", "glance", public=server.url, internal=server.url, region=region)
            clouds[region] = server.cloud(region) | {"identity_endpoint_override": users.auth_url}
            clouds[region]["auth"] |= {"username": "mover", "project_name": "movers"}
        clouds["tenant"] = {"auth": lon.cloud()["auth"] | {"username": "olga", "project_name": "owners"}}
        del clouds["tenant"]["auth"]["password"]
        (base / "clouds.yaml").write_text(json.dumps({"clouds": clouds}))
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("OS_CLIENT_CONFIG_FILE", str(base / "clouds.yaml"))
        ids = regional(ams, "ams", owner) | awkward(ams, owner, member, f"{source}/web")
        yield SimpleNamespace(
            ams=ams, lon=lon, ids=ids, lon_ids=regional(lon, "lon", owner), owner=owner, pool=pool,
            clouds=base / "clouds.yaml", users=users, ceph=ceph,
        )  # fmt: skip


def stores_of(server, directory):
    """As `zonegw init --from-glance` writes them."""
    carried = translate_config([server.conf])
    directory.mkdir(exist_ok=True)
    for name, content in carried.files.items():
        (directory / name).write_bytes(content)
    return to_toml({"stores": carried.values["stores"]})


def written(directory):
    """The contents of the files that gateways have written."""
    return sorted(file.read_bytes() for file in directory.rglob("??/" + "?" * 32))


def command(directory, *arguments, status=0):
    """The report, or the error of a command that has none."""
    ended, report = both_sides.command(directory, *arguments)
    assert ended == status, report
    return report


def seen(ask, uuid):
    """An image, its members and its data, without the documented differences."""
    image = ask("GET", f"images/{uuid}")
    members = ask("GET", f"images/{uuid}/members")["members"] if image["visibility"] == "shared" else []
    return comparable(image), sorted(members, key=lambda one: one["member_id"]), ask("GET", f"images/{uuid}/file")


def comparable(image):
    measured = {"no hash": HASHES, "borrower": HASHES, "md5 only": HASHES[1:], "web": HASHES[1:]}
    different = ("stores", "locations", "direct_url", *measured.get(image["name"], ()))
    return {name: value for name, value in image.items() if name not in different} | {"tags": sorted(image["tags"])}


def status_of(ask, *request):
    with pytest.raises(HTTPError) as refused:
        ask(*request)
    return refused.value.code


class CutOver:
    """The steps of the guide for ams, beside lon."""

    def __init__(self, site, directory, guide, ams_url, lon_url):
        self.site, self.ids, self.directory, self.guide, self.urls = (
            site,
            site.ids,
            directory,
            guide,
            (ams_url, lon_url),
        )
        self.token = site.users.log_in("mover", keystone.PASSWORD, "movers")[0]
        self.old, self.new, self.far = (partial(glance.ask, url, self.token) for url in (site.ams.url, *self.urls))
        [self.endpoint] = [
            one["id"] for one in site.users.ask("GET", "endpoints?region_id=ams&interface=public")["endpoints"]
        ]
        guide.values |= {"ENDPOINT": self.endpoint, guide.real(f"https://{GATEWAY}:9292"): ams_url}
        guide.values[guide.real(f"http://{GLANCE}:9292")] = site.ams.url
        guide.path("/etc/glance", GLANCE).symlink_to(site.ams.directory)
        guide.sh(f"ZONEGW_CONFIG={directory}/ams/zonegw.toml OS_CLIENT_CONFIG_FILE={site.clouds}", on=GATEWAY)
        self.waived = guide.path("/etc/zonegw/waived", GATEWAY)
        self.waived.parent.mkdir(parents=True, exist_ok=True)
        self.waived.write_text(
            "\n".join(self.ids[kind] for kind in ("no location", "saving", "uploading", "importing"))
        )

    def ams(self, *arguments, **options):
        login = ("--os-cloud", "ams", "--endpoint", f"{self.site.ams.url}/v2/", "--waive-file", str(self.waived))
        return command(self.directory / "ams", *arguments, *login, **options)

    def run(self):
        ceph, pool, stop = self.site.ceph, self.site.pool, threading.Event()
        ceph.rbd("clone", f"{pool}/{self.ids['cloned']}@snap", f"vms/{pool}")
        self.before = {kind: seen(self.old, uuid) for kind, uuid in self.ids.items()}
        with ThreadPoolExecutor(1) as thread:
            reader = thread.submit(self.read_until, stop)
            try:
                self.import_and_switch()
                self.compare()
                self.use_real_clients()
                self.work_and_go_back()
                self.import_again_and_finish()
            finally:
                stop.set()
        assert reader.result() == {self.site.ams.url, self.urls[0]}
        assert ceph.run("rbd", "export", f"vms/{pool}", "-") == data_of("cloned")
        ceph.rbd("rm", f"vms/{pool}")

    def read_until(self, stop):
        """As a tenant, at the endpoint that Keystone names, without a second attempt."""
        users, used = self.site.users, set()
        token = users.log_in("olga", keystone.PASSWORD, "owners")[0]
        while not stop.wait(0.5):
            used.add(url := users.ask("GET", f"endpoints/{self.endpoint}")["endpoint"]["url"])
            [image] = glance.ask(url, token, "GET", "images?name=ubuntu-24.04")["images"]
            assert glance.ask(url, token, "GET", f"images/{image['id']}/file") == data_of("ams")
        return used

    def import_and_switch(self):
        ids, objects = self.ids, self.site.ceph.objects(self.site.pool)
        brief = self.site.ams.add(b"soon deleted")
        (self.site.ams.files / brief).write_bytes(b"wrong hashes")
        rename(self.old, ids["queued"], "another name")
        dry, real = (
            line
            for line in self.guide.run("takeover.md", "2. Import").splitlines()
            if "definitions" in line and "so far" not in line
        )
        assert dry == f"dry run, nothing was changed; {real}"
        assert f"images: {len(ids)} created" in real
        assert self.ams("import", "--image", ids["killed"])["images"] == {"created": 1}
        assert command(self.directory / "lon", "import", "--os-cloud", "lon")["images"] == {"created": 5, "merged": 1}

        assert "hash" in about(self.ams("verify", "--data", "--image", brief.upper(), status=1), brief)
        self.old("DELETE", f"images/{brief}")
        self.old("DELETE", f"images/{ids['members']}/members/third")
        rename(self.old, ids["queued"], "queued")
        self.before |= {kind: seen(self.old, ids[kind]) for kind in ("members", "queued")}
        assert self.site.ceph.objects(self.site.pool) == objects
        strangers = self.put_strangers()
        refused = {one["id"] for one in self.ams("finish", status=1)["problems"]}
        assert refused == {brief, ids["members"], ids["queued"], *strangers, "freeze", "stopped"}
        self.waived.write_text("\n".join([self.waived.read_text(), *strangers]))
        objects = self.site.ceph.objects(self.site.pool)

        self.guide.run("takeover.md", "3. Freeze Glance")
        assert status_of(self.old, "POST", "images", {}) == status_of(self.old, "DELETE", f"images/{TWIN}") == 403
        output = self.guide.run("takeover.md", "4. Import again, verify, and switch")
        assert f"{len(ids) - 2} unchanged, 2 updated, 1 withdrawn" in output
        assert f"images: 4 different, {len(ids) - 4} equal; metadata definitions: 2 equal" in output
        assert "is a gateway" in command(self.directory / "ams", "import", "--os-cloud", "ams", status=1)
        assert written(self.directory) + written(self.site.ams.directory.parent) == [WEB_DATA]
        assert self.site.ceph.objects(self.site.pool) == objects

    def put_strangers(self):
        """Objects in Ceph, Swift and S3 of images that Glance has lost."""
        uuids = [self.site.ams.add(b"strange", store=store) for store in ("ceph", "swift", "s3")]
        with self.site.ams.database() as sql:
            sql.executemany("DELETE FROM images WHERE id = ?", [[uuid] for uuid in uuids])
        return uuids

    def compare(self):
        for kind, uuid in self.ids.items():
            assert seen(self.new, uuid) == self.before[kind], kind
        for kind in ("no hash", "md5 only", "sha256", "ceph", "segments", "s3", "web"):
            assert self.far("GET", f"images/{self.ids[kind]}/file") == self.before[kind][2], kind
        cloned = f"images/{self.ids['cloned']}"
        assert self.new("GET", cloned)["locations"][0]["url"] == self.old("GET", f"{cloned}/locations")[0]["url"]
        path = "metadefs/namespaces/Our%20own::Tiers"
        assert self.new("GET", path)["properties"] == self.old("GET", path)["properties"]

    def use_real_clients(self):
        site, member = self.site, self.site.users.log_in("max", keystone.PASSWORD, "members")[0]
        with contextlib.closing(Libraries(self.directory)) as libraries:
            for token in (self.token, member):
                old, new = (libraries.glanceclient(url, token).images for url in (site.ams.url, self.urls[0]))
                lists = [{one["id"]: comparable(one) for one in images.list(page_size=100)} for images in (old, new)]
                assert lists[0] == lists[1]
                assert new.data(self.ids["members"]) == data_of("members")
        with contextlib.closing(Shell(self.directory)) as shell:
            for url, ids in zip(self.urls, (self.ids, site.lon_ids), strict=True):
                login = ("--os-auth-type", "admin_token", "--os-endpoint", f"{url}/v2", "--os-token", member)
                assert (
                    Commands(shell, "openstack", login)("image", "show", "ubuntu-24.04", "-f", "json").json["id"]
                    == ids["ubuntu"]
                )
                octavia = f"images?tag=amphora&owner={site.owner}&status=active&sort=created_at:desc&limit=2"
                assert [one["id"] for one in glance.ask(url, self.token, "GET", octavia)["images"]] == [ids["amphora"]]

    def work_and_go_back(self):
        ids, new, ceph, pool = self.ids, self.new, self.site.ceph, self.site.pool
        attributes = {
            "disk_format": "raw",
            "container_format": "bare",
            "owner": self.site.owner,
            "tags": ["a"],
            "b": "c",
        }
        made, snapshot = (new("POST", "images", attributes)["id"] for _ in range(2))
        for uuid in (made, ids["queued"]):
            new("PUT", f"images/{uuid}/file", data_of("new"), X_OpenStack_Image_Size=str(len(data_of("new"))))
        new("POST", f"images/{made}/members", {"member": "second"})
        new("PUT", f"images/{made}/members/second", {"status": "accepted"})
        new("POST", f"images/{made}/actions/deactivate")
        ceph.run("rbd", "import", "-", f"{pool}/{snapshot}", data=data_of("snapshot"))
        for verb in ("create", "protect"):
            ceph.rbd("snap", verb, f"{pool}/{snapshot}@snap")
        new("POST", f"images/{snapshot}/locations", {"url": f"rbd://{ceph.fsid}/{pool}/{snapshot}/snap"})
        new("PATCH", f"images/{ids['empty']}", [{"op": "remove", "path": "/a~1b~0c"}])
        new("DELETE", f"images/{ids['members']}/members/second")
        rename(new, ids["upper case"], "renamed")
        for kind in ("ceph", "segments", "s3", "long value"):
            new("DELETE", f"images/{ids[kind]}")
        changed = [made, snapshot, *(ids[kind] for kind in ("queued", "empty", "members", "upper case"))]

        def essence(ask, uuid):
            image, members, data = seen(ask, uuid)
            unset = dict.fromkeys(("created_at", "updated_at", "virtual_size", *HASHES))
            image = {name: value for name, value in image.items() if not name.startswith("os_glance")} | unset
            return image, [(one["member_id"], one["status"]) for one in members], data

        wanted = [essence(new, uuid) for uuid in changed]
        assert command(self.directory / "ams", "undo", status=1)["images"] == {"changed_here": 4, "deleted_here": 4}
        assert "still frozen" in self.ams("export", "--image", made, status=1)["problems"][0]["reason"]
        back = [word for kind in ("ceph", "segments", "s3") for word in ("--image", ids[kind])]
        assert self.ams("import", "--replace", *back, "--yes")["images"] == {"created": 3}
        self.guide.run("takeover.md", "Thaw Glance")
        if status_of(self.old, "POST", "images", {"id": TWIN}) == 403:
            self.site.ams.process.stop()
            self.site.ams.process.start()
            self.site.ams.wait()
        output = self.guide.run("takeover.md", "Export and undo")
        del ids["long value"]
        first = f"2 created, 1 deleted, {len(ids) - 4} unchanged, 4 updated"
        for summary in (first, f"{len(ids) + 2} unchanged", f"{len(ids)} withdrawn"):
            assert f"images: {summary}" in output
        assert [essence(self.old, uuid) for uuid in changed] == wanted
        for kind, uuid in ids.items():
            assert uuid in changed or seen(self.old, uuid) == self.before[kind], kind
        assert {one["id"] for one in new("GET", "images?visibility=all")["images"]} == {made, snapshot}
        assert self.far("GET", f"images/{TWIN}/file") == data_of("twin")

    def import_again_and_finish(self):
        ids, new, site = self.ids, self.new, self.site
        assert self.ams("import")["images"] == {"created": len(ids) - 2, "merged": 1, "updated": 2}
        assert written(site.ams.files).count(WEB_DATA) == 1
        site.users.ask("PATCH", f"endpoints/{self.endpoint}", {"endpoint": {"url": self.urls[0]}})
        for kind in ("no name", "lender", "sha384"):
            new("DELETE", f"images/{ids[kind]}")
        assert self.ams("export", "--delete", "--image", ids["sha384"])["images"] == {"deleted": 1}
        assert status_of(self.old, "GET", f"images/{ids['sha384']}") == 404
        rename(new, ids["s3"], "renamed")
        self.guide.run("takeover.md", "3. Freeze Glance")
        assert f"images: {len(ids)} finished" in self.guide.run("takeover.md", "5. Finish")
        assert command(self.directory / "ams", "undo")["images"] == {}
        for kind in ("cloned", "two stores"):
            new("DELETE", f"images/{ids[kind]}")

        def are_removed():
            names = {*site.ceph.rbd("ls", site.pool).split(), *(file.name for file in site.ams.files.iterdir())}
            return not names & {ids[kind] for kind in ("no name", "cloned", "two stores")}

        assert wait_until(are_removed, WAIT_S, 0.5)
        for kind in ("borrower", "ceph", "segments", "s3", "no hash", "web"):
            for ask in (new, self.far):
                assert ask("GET", f"images/{ids[kind]}/file") == self.before[kind][2], kind


@pytest.mark.release
async def test_two_regions_are_taken_over_and_one_goes_back_and_comes_again(site, tmp_path, caplog):
    caplog.set_level(logging.DEBUG, "zonegw")
    auth = (
        f'[auth.keystone]\nurl = "{site.users.auth_url}"\nuser = "admin"\nproject = "admin"\nwait_max_s = 60\n'
        f'password_file = "{site.users.password_file}"\n'
    )
    async with registry(tmp_path) as cluster:
        options = {"registry": cluster, "methods": ("tokens", "keystone"), "store_probe_max_s": 60}
        async with (
            running(tmp_path / "ams", zone="ams", more=auth + stores_of(site.ams, tmp_path / "ams"), **options) as ams,
            running(tmp_path / "lon", zone="fra", more=auth + stores_of(site.lon, tmp_path / "lon"), **options) as lon,
        ):
            for zone in (ams, lon):
                await zone.drained()
            with Guide(tmp_path) as guide:
                await asyncio.to_thread(lambda: CutOver(site, tmp_path, guide, ams.url, lon.url).run())
            assert SECRET not in caplog.text + guide.output + str(ams.known({"id": site.ids["web"]}))


@contextlib.asynccontextmanager
async def older(server):
    """A proxy that takes away what Glance has got since Rocky. It stalls in the answers whose URL has `stalls`, and
    changes the data of image `spoils`."""
    state = SimpleNamespace(stalls=None, spoils=None, has_stalled=False)

    async def handle(request):
        if request.query.get("visibility") == "all" or request.path.endswith("/locations"):
            return web.Response(status=400 if request.query else 404)
        sent = {"headers": request.headers, "data": await request.read()}
        async with http.request(request.method, server.url + request.raw_path, **sent) as answer:
            body = await answer.read()
        if state.stalls and state.stalls in request.raw_path:
            await (response := web.StreamResponse()).prepare(request)
            await response.write(body[:100])
            state.has_stalled = True
            await asyncio.Event().wait()
        return web.Response(status=answer.status, body=body[::-1] if f"{state.spoils}/file" in request.path else body)

    async with aiohttp.ClientSession() as http, RawTestServer(handle) as proxy:
        state.login = ("--os-cloud", "lon", "--endpoint", str(proxy.make_url("")))
        yield state


async def killed_import(directory, proxy, stalls, is_under_way):
    proxy.stalls, config = stalls, directory / "zonegw.toml"
    process = await asyncio.create_subprocess_exec(
        *python_command("zonegw.cli.main", "glance", "import", *proxy.login, "--config", config)
    )
    try:
        await until(lambda: proxy.has_stalled and is_under_way(), "the middle of the import")
    finally:
        process.kill()
        await process.wait()
    proxy.stalls = None


@pytest.mark.release
async def test_a_killed_import_of_an_older_glance_with_other_project_ids_ends_as_a_whole_one(
    site, tmp_path, monkeypatch
):
    run, more = partial(asyncio.to_thread, command, tmp_path), f'[auth.projects]\n"{site.owner}" = "global"\n'
    async with (
        registry(tmp_path) as cluster,
        running(tmp_path, registry=cluster, more=more + stores_of(site.lon, tmp_path)) as zone,
        older(site.lon) as proxy,
    ):
        await zone.drained()

        def catalogue():
            counters = dict.fromkeys(("number", "version", "revision"))
            return [image | counters for uuid in site.lon_ids.values() if (image := zone.known({"id": uuid}))]

        assert (await run("import", *proxy.login))["bytes"] == {"in_place": 5 * 4096}
        whole = catalogue()
        assert (len(whole), zone.known({"id": TWIN})["owner"]) == (6, "global")
        await run("undo")
        await killed_import(tmp_path, proxy, "marker", lambda: len(catalogue()) == 2)
        assert (await run("import", *proxy.login))["images"] == {"unchanged": 2, "created": 4}
        assert catalogue() == whole
        proxy.spoils = TWIN
        [problem] = (await run("verify", "--data", *proxy.login, status=1))["problems"]
        assert (problem["id"], "its data differ" in problem["reason"]) == (TWIN, True)

        # Wrong credentials must not look like a Glance whose images were deleted.
        assert "has no password" in await run("import", "--os-cloud", "tenant", status=2)
        for password, reason in (("wrong", "can't log in"), (keystone.PASSWORD, "would hide images")):
            monkeypatch.setenv("OS_PASSWORD", password)
            assert reason in await run("import", "--os-cloud", "tenant", status=1)
        assert "nowhere was not found" in await run("import", "--os-cloud", "nowhere", status=2)
        with monkeypatch.context() as patch:
            (tmp_path / "clouds.yaml").write_text(f"clouds:\n\tpassword: {SECRET}")
            patch.setenv("OS_CLIENT_CONFIG_FILE", str(tmp_path / "clouds.yaml"))
            refusal = await run("import", status=2)
            assert refusal.endswith("clouds.yaml:2: this is not valid YAML; the line has a tab: type spaces instead\n")
        other = await run("import", "--os-cloud", "ams", "--endpoint", site.ams.url, status=1)
        assert "lacks the images" in other
        assert catalogue() == whole

        [borrowed] = [at["key"] for at in zone.known({"id": TWIN})["locations"]]
        assert await zone.gateway.blobs.reader.open_for_other_zone(keys.owned(borrowed)), "for a zone that is ahead"
        await run("finish", "--force", "--yes")
        assert [at["key"] for at in zone.known({"id": TWIN})["locations"]] == [keys.owned(borrowed)]
        assert await zone.gateway.blobs.reader.open_for_other_zone(borrowed), "for a zone that lags"


async def test_a_follower_without_glances_store_copies_whole_and_true_data_once(site, tmp_path):
    run = partial(asyncio.to_thread, command, tmp_path / "b")
    async with (
        registry(tmp_path) as cluster,
        group(tmp_path, "ab", registry=cluster) as zone,
        older(site.lon) as proxy,
    ):
        leader = zone.gateway("a").roles.current
        await until(lambda: leader.status.state == "online", "the link")
        arriving = zone.gateway("b").machine.blobs.transfers.arrivals
        proxy.spoils = TWIN
        report = await run("import", *proxy.login, status=1)
        assert (report["images"], leader.db.catalogue.get(leader.store.read(), TWIN)) == (
            {"created": 5, "failed": 1},
            None,
        )
        assert "Checksum mismatch" in report["problems"][0]["reason"]
        proxy.spoils = None
        await killed_import(tmp_path / "b", proxy, f"{TWIN}/file", lambda: any(one.grant for one in arriving.values()))
        report = await run("import", *proxy.login)
        assert (report["images"], report["bytes"]) == ({"unchanged": 5, "created": 1}, {"copied": 4096})
        assert (await run("verify", "--data", *proxy.login))["images"] == {"equal": 6}
        assert (await run("finish", *proxy.login, "--waive", "freeze"))["images"] == {"finished": 6}
        store = leader.store
        await until(lambda: not store.read().count("uploads") + store.read().count("garbage"), "no leftovers")
        assert len(written(tmp_path / "a")) == len(written(tmp_path / "b")) == 5


def test_the_role_admin_is_not_enough_if_glances_policy_asks_for_more(site, tmp_path, monkeypatch):
    with both_sides.sides(tmp_path, site.lon, monkeypatch, stores=""):
        set_policy(site.lon, context_is_admin="role:cloud_admin", get_image="role:admin")
        try:
            error = command(tmp_path, "import", "--os-cloud", "any", "--endpoint", site.lon.url, status=1)
        finally:
            set_policy(site.lon)
    assert "context_is_admin" in error


async def test_copies_are_orphans_once_their_images_are_imported_in_place(site, tmp_path):
    run = partial(asyncio.to_thread, command, tmp_path)
    async with registry(tmp_path) as cluster:
        for more, kind in (("", "copied"), (stores_of(site.lon, tmp_path), "in_place")):
            async with running(tmp_path, registry=cluster, more=more) as zone:
                await zone.drained()
                await run("undo")
                assert (await run("import", "--os-cloud", "lon", "--image", TWIN))["bytes"] == {kind: 4096}
                [copy] = tmp_path.rglob("??/" + "?" * 32)
                os.utime(copy, (0, 0))

                async def is_listed_so(wanted=[] if kind == "copied" else [copy.name]):
                    return [one.key for one in (await zone.gateway.blobs.orphans.find())[0]] == wanted

                await processes.until(is_listed_so, WAIT_S)
