"""The certificate of a restricted zone gets nothing of another project from the registry, and changes nothing of it."""

import asyncio
import contextlib
import json
from types import SimpleNamespace
from uuid import uuid4

import pytest

from raftreg import config, errors, main
from raftreg.api import bulk, rights
from raftreg.config import Limits
from raftreg.protocol import wire
from raftreg.state import queries
from tests.harness.registry import Http, free_ports, registry, until
from tests.harness.restoring import command, restorable

pytestmark = pytest.mark.slow
MARK = "payroll"
SESSION = "5e551011-0000-4000-8000-000000000001"
BACKUP = {"image_type": "backup", "instance_uuid": f"{MARK}-server"}
FOREIGN_LOOKUPS = [("owner", MARK), ("member", MARK), ("visibility", "private"), ("held_by", "ams")]


def location(zone, key=None, sha512="ab" * 64):
    return {"zone": zone, "store": "default", "key": key or uuid4().hex, "size": 3, "sha512": sha512}


async def add_image(client, owner, visibility="private", key=None, **more):
    attributes = {"name": f"of {owner}", "owner": owner, "visibility": visibility, "status": "active", "size": 3}
    return await client.create_image(attributes=attributes, locations=[location("ams", key)], **more)


async def add_secrets(client):
    """Write each kind of record that can name the other project. Return its live and its deleted image."""
    live, deleted = [await add_image(client, MARK, key=f"{MARK}-{uuid4()}", properties=BACKUP) for _ in range(2)]
    await client.update_image(live["uuid"], set={"tags": [MARK]})
    await client.delete_image(deleted["uuid"])
    await client.set_quota(MARK, images_max=100 + live["number"])
    await client.set_rule(MARK, {"projects": [MARK], "copies": 2, "keep_s": live["number"]})
    for definition in (None, {"owner": MARK, "visibility": "private"}):
        await client.set_metadef(MARK, definition)
    return live, deleted


class Session:
    """The write queue of the gateway fra-1."""

    def __init__(self, client):
        self.client = client
        self.sent = []
        self.hash = wire.CHAIN_START

    async def open(self):
        await self.client.open_session(
            gateway="fra-1", zone="fra", session=SESSION, highest_sequence=0, acked_sequence=0, acked_hash=self.hash
        )
        return self

    async def send(self, write):
        self.sent.append({"sequence": len(self.sent) + 1, "previous_hash": self.hash, "payload": wire.pack(write)})
        self.hash = wire.chain_hash(self.hash, wire.pack(write))
        return await self.retry()

    async def retry(self):
        (result,) = await self.client.session_operations(SESSION, self.sent[-1:], gateway="fra-1")
        return result["ok"]["result"]


def create(owner="demo", visibility="private"):
    return {"op": "create_image", "uuid": str(uuid4()), "attributes": {"owner": owner, "visibility": visibility}}


def update(image, **changes):
    return {"op": "update_image", "image": {"uuid": image["uuid"]}, **changes}


def offer(image, **changes):
    record = {name: image[name] for name in ("uuid", "created_at", "updated_at", "status", "size")}
    record |= {"owner": "demo", "locations": [location("fra")]}
    return {
        "image": record,
        "number": image["number"],
        "home": "fra",
        "replica": {"origin": "ams", "keep_s": 9},
    } | changes


def valid_bodies(image):
    """Return, for each open route with a body, a valid one that aims at the image if the route can name one."""
    ref = {"uuid": image["uuid"], "number": image["number"]}
    server = {"server": BACKUP["instance_uuid"], "project": MARK}
    finding = server | {"name": "x", "result": "deleted", "reason": "", "lacks": [], "time": 1}
    session = {"gateway": "fra-1", "session": SESSION}
    start = wire.CHAIN_START.hex()
    operation = {"sequence": 1, "previous_hash": start, "payload": wire.pack(create(None)).hex()}
    return {
        "POST images/fates": {"images": [ref]},
        "POST images/by-data": {"keys": [image["locations"][0]["key"]]},
        "POST selection": {"parts": [{"scope": scope, "value": value} for scope, value in FOREIGN_LOOKUPS]},
        "POST renewal": {},
        "POST revocations": None,  # it needs the authority's signature
        "POST receipts": {"receipts": []},
        "PUT zones/{zone}": {"capabilities": {"restriction": "none"}},
        "PUT zones/{zone}/gateways/{gateway}": {},
        "POST zones/{zone}/heartbeat": {"level": 99},
        "POST zones/{zone}/deletions": {"numbers": [image["number"]]},
        "POST zones/{zone}/standings": {"copies": [ref | {"created_at": 1, "backup_of": server}]},
        "POST zones/{zone}/offers": {"copy": offer(image)},
        "PUT zones/{zone}/doubts": {"doubts": {"problem": None, "owners": [MARK], "kept": [image["number"]]}},
        "POST zones/{zone}/drills": {"backup": image["uuid"], "failure": None},
        "POST zones/{zone}/findings": {"findings": [finding, finding | {"server": "forged"}]},
        "PUT zones/{zone}/places": {"places": {"default": ["1f"]}, "others": ["ams"]},
        "POST zones/{zone}/prefetched": {"uuid": image["uuid"], "location": location("fra")},
        "PUT zones/{zone}/holdings": {
            "holdings": {"prefetches": True, "held": [image["number"]], "lacking": {}, "replaced": []}
        },
        "POST zones/{zone}/restriction/recovery": {"projects": [MARK]},
        "POST blocks": session | {"size": 10, "token": 1},
        "POST blocks/seal": session,
        "POST sessions": session | {"zone": "fra", "highest_sequence": 9, "acked_sequence": 0, "acked_hash": start},
        "POST sessions/{session}/operations": {"operations": [operation]},
    }


@contextlib.asynccontextmanager
async def cloud(directory, peers="a"):
    async with registry(directory, peers) as cluster, cluster.client() as operator, cluster.client("fra-1") as edge:
        for zone in ("ams", "fra"):
            await operator.register_zone(zone, all_projects=True)
            await operator.register_gateway(zone, f"{zone}-1", f"https://{zone}.invalid:9293")
            await operator.heartbeat(zone, f"{zone}-1", level=99)
        yield SimpleNamespace(cluster=cluster, operator=operator, edge=edge, session=await Session(edge).open())


async def read_feed(response, last):
    """Return the lines of a changefeed up to the first that contains `last`."""
    text = ""
    while last not in text:
        line = await response.content.readline()
        assert line
        text += line.decode()
    return text


async def test_no_route_of_leader_follower_or_observer_reveals_or_changes_anything_of_another_project(tmp_path):
    async with cloud(tmp_path, "abc") as site, contextlib.AsyncExitStack() as stack:
        cluster, operator = site.cluster, site.operator
        observer = f"127.0.0.1:{free_ports(1)[0]}"
        await command("observer", "add", cluster.directory, f"near={observer}")
        await stack.enter_async_context(main.running(config.load(cluster.directory / "near")))
        session = (await stack.enter_async_context(cluster.http("fra-1"))).session
        peers = [Http(session, url) for url in (*cluster.urls, f"https://{observer}")]

        async def is_observer_ready():
            return (await peers[-1]("GET", "/readyz")).status == 200

        async def open_feeds(query=""):
            urls = (f"{peer.url}{wire.PREFIX}/changes?after=1.0{query}" for peer in peers)
            return [await stack.enter_async_context(session.get(url, timeout=None)) for url in urls]

        async def state_of_project():
            servers = (await operator.servers(project=MARK))["servers"]
            view = cluster.peers[await cluster.leader()].store.view()
            images = [queries.get_image(view, {"number": image["number"]}) for image in secrets]
            reports = [(row["server"], row["drill"], row.get("finding")) for row in servers]
            return images, reports, await operator.project(MARK), await operator.metadefs()

        await until(is_observer_ready)
        feeds = await open_feeds()
        await add_image(operator, MARK)
        for feed in feeds:
            await read_feed(feed, MARK)
        await operator.restrict_zone("fra", ["demo"], force=True)
        await add_secrets(operator)
        secrets = await add_secrets(operator)

        async def are_rules_applied():
            return not (await operator.rules())["applying"]

        await until(are_rules_applied)
        await add_image(operator, "publisher", "public")
        for feed in feeds + await open_feeds() + await open_feeds(f"&tenant={MARK}"):
            assert MARK not in await read_feed(feed, "publisher")

        before = await state_of_project()
        for peer in peers:
            for image in secrets:
                await try_all_routes(peer, image)
            for query in ("bootstrap?limit=1", f"bootstrap?tenant={MARK}&consistency=stale", "metadefs?limit=1"):
                response = await peer("GET", query)
                assert (response.status, MARK in json.dumps(response.body)) == (200, False)
        assert await state_of_project() == before
        assert (await operator.zone("fra"))["restriction"]["projects"] == ["demo"]


async def try_all_routes(peer, image):
    names = dict.fromkeys(("project", "namespace", "rule", "voter", "join"), MARK)
    names |= {"image": image["number"], "zone": "fra", "gateway": "fra-1", "session": SESSION}
    names |= {"server": BACKUP["instance_uuid"], "file": "main.js"}
    bodies = valid_bodies(image)
    for route in rights.ROUTES:
        method, template = route.split()
        is_open = route in rights.RESTRICTED_ROUTES
        body = bodies[route.replace(f"{wire.PREFIX}/", "")] if is_open and method != "GET" else None
        path = template.format(**names)
        response = await peer(method, path, body)
        assert is_open or response.status == 403, route
        assert body is None or response.status not in (400, 500), (route, response.body)
        if MARK in path:  # the refusal repeats the name
            assert response.status in (403, 404), route
        else:
            assert MARK not in str(response.body), route
        assert body or image["uuid"] not in str(response.body), route


async def test_a_selection_skips_hidden_images_in_bounded_steps_and_its_cursors_name_none(tmp_path, monkeypatch):
    def count_row(row):
        image = unpack_image(row)
        rows_read.append(image["number"])
        return image

    async def select(lookups, after=""):
        parts = [{"scope": scope, "value": value, "after": after} for scope, value in lookups]
        return await site.edge.request("POST", "selection", body={"parts": parts}, safe=True)

    rows_read = []
    unpack_image = bulk.unpack_image
    monkeypatch.setattr(bulk, "unpack_image", count_row)
    monkeypatch.setattr(queries, "SCAN_ROWS_MAX", 2)
    async with cloud(tmp_path) as site:
        await site.operator.restrict_zone("fra", ["demo"])
        await add_secrets(site.operator)
        assert ((await select(FOREIGN_LOOKUPS))["images"], rows_read) == ([], [])

        images = []
        for visibility in ("private",) * 5 + ("public", "private"):
            images.append(await add_image(site.operator, None, visibility))
            await asyncio.sleep(0.07)  # cursors have a resolution of 65 ms
        pages = [await select([("held_by", "*")])]
        while not pages[-1]["done"]:
            pages.append(await select([("held_by", "*")], pages[-1]["after"]))
        assert [[image["uuid"] for image in page["images"]] for page in pages] == [[], [], [images[5]["uuid"]]]
        assert rows_read == [image["number"] for image in images]
        view = site.cluster.peers["a"].store.view()
        assert not any(view.get(bytes.fromhex(page["after"])) is not None for page in pages[:-1])


async def test_a_route_that_is_not_listed_as_open_is_closed(tmp_path, monkeypatch):
    async with cloud(tmp_path) as site:
        await site.operator.restrict_zone("fra", ["demo"])
        assert await site.edge.zones()
        monkeypatch.setattr(rights, "RESTRICTED_ROUTES", set())
        with pytest.raises(errors.Forbidden, match="restricted"):
            await site.edge.zones()


async def test_a_zone_writes_only_its_projects_images_its_own_copies_and_its_acceptance_of_a_share(tmp_path):
    async with cloud(tmp_path) as site:
        operator = site.operator
        await operator.restrict_zone("fra", ["demo", "team"])
        hidden, deleted = await add_secrets(operator)
        own = await add_image(operator, "demo", "shared")
        published = await add_image(operator, "demo", "public")
        shared = await add_image(operator, "friend", "shared")
        await operator.update_image(shared["uuid"], set_members={"demo": {}, "third": {}})
        await operator.update_image(own["uuid"], set_members={"third": {}})
        queued = await operator.create_image(attributes={"visibility": "public"})
        as_backup = {"image_type": "backup", "instance_uuid": "web", "owner_id": "third"}
        by_admin = await add_image(operator, "demo", "shared", properties=as_backup)
        only_there = await operator.create_image(
            attributes={"visibility": "public", "status": "active"}, locations=[location("fra", "original")]
        )
        refused = [
            update(by_admin, set={"name": "a backup of another project's server"}),
            update(only_there, add_locations=[location("fra", "original", sha512="cd" * 64)]),
            create("third"),
            create(None),
            create(visibility="public"),
            create(visibility="community"),
            update(own, set={"owner": "third"}),
            update(own, set={"visibility": "public"}),
            update(own, set_members={"third": {"status": "accepted"}}),
            update(own, add_locations=[location("ams")]),
            update(own, set={f"properties.{name}": value for name, value in as_backup.items()}),
            update(shared, set_members={"third": {"status": "accepted"}}),
            update(shared, set_members={"team": {}}),
            update(queued, add_locations=[location("fra")]),
            update(hidden, add_locations=[location("fra")]),
            update(hidden, base_version=1, set={"tags": []}),  # a conflict would return the image
            {"op": "delete_image", "image": {"number": deleted["number"]}},
        ]
        for image in (hidden, published, shared):
            copy = {"add_locations": [location("fra")]}
            refused += [
                {"op": "delete_image", "image": {"uuid": image["uuid"]}, "force": True, "actor": {"admin": True}},
                update(image),
                update(image, set={"owner": "demo", "visibility": "private"}, **copy),
                update(image, set={"listed_in": ["fra"]}, **copy),
                update(image, undeleted={"origin": "ams", "keep_s": 9}, **copy),
                update(image, add_locations=[location("fra") for _ in range(4)]),
                update(image, remove_locations=[image["locations"][0]["key"]], **copy),
            ]
            with pytest.raises(errors.Forbidden):
                await site.edge.offer_copy("fra", offer(image))
        for write in refused:
            result = await site.session.send(write)
            assert (result.get("error", {}).get("code"), MARK in str(result)) == ("forbidden", False), write
        for write in (
            create(),
            update(own, set={"name": "renamed", "owner": "team"}, set_members={"demo": {}}, remove_members=["third"]),
            update(shared, set_members={"demo": {"status": "accepted"}}),
            update(published, add_locations=[location("fra", "copy")]),
            update(published, remove_locations=["copy"]),
            {"op": "delete_image", "image": {"uuid": own["uuid"]}},
        ):
            assert "ok" in await site.session.send(write), write


async def test_the_retry_of_an_old_write_does_not_return_an_image_that_the_zone_has_lost(tmp_path):
    async with cloud(tmp_path) as site:
        assert MARK in str(await site.session.send(create(MARK)))
        await site.operator.restrict_zone("fra", ["demo"])
        assert (await site.session.retry())["ok"]["image"] is None


async def test_only_a_rule_that_names_the_zone_copies_other_projects_there_and_it_inherits_none(tmp_path):
    async with cloud(tmp_path) as site:
        operator = site.operator
        await operator.restrict_zone("fra", ["demo"])
        await operator.set_rule("anywhere", {"copies": 2})
        await operator.set_rule("named", {"to_zones": ["fra"], "tags": ["sent"]})
        images = [
            await add_image(operator, owner, tags=tags) for owner, tags in ((MARK, []), (MARK, ["sent"]), ("demo", []))
        ]
        assert ["fra" in image["replication"]["zones"] for image in images] == [False, True, True]
        assert "rule named" in str((await operator.restrict_zone("fra", ["demo"]))["warnings"])
        with pytest.raises(errors.RegistryError, match="is restricted"):
            await operator.retire_zone("ams", "fra", force=True)


async def test_a_list_needs_a_registered_zone_and_warns_of_unreachable_ones(tmp_path):
    async with registry(tmp_path, limits=Limits(zone_lease_s=2)) as cluster, cluster.client() as operator:
        await cluster.add_zones("fra", "ams")
        await operator.register_gateway("ams", "ams-1", "https://ams.invalid:9293")
        with pytest.raises(errors.NotFound, match="zone add"):
            await operator.restrict_zone("far", ["demo"])
        await operator.heartbeat("ams", "ams-1")
        assert "until they reconnect" not in str((await operator.restrict_zone("fra", ["demo", "team"]))["warnings"])

        async def is_unreachable():
            return not (await operator.zone("ams"))["live"]

        await until(is_unreachable)
        assert "until they reconnect: ams" in (await operator.restrict_zone("fra", ["demo"]))["warnings"][0]


async def test_a_gateway_can_only_narrow_a_list_and_only_between_a_restore_and_the_operators_decision(tmp_path):
    async with restorable(tmp_path) as site, site.cluster.client() as operator, site.cluster.client("fra-1") as edge:
        await operator.register_zone("fra", all_projects=True)
        await operator.restrict_zone("fra", ["demo", "team"])
        await site.restore(await site.save())
        await edge.recover_restriction("fra", ["demo", MARK])
        assert (await operator.zone("fra"))["restriction"]["projects"] == ["demo"]
        with pytest.raises(errors.Forbidden):
            await edge.recover_restriction("ams", [])
        assert [(await operator.restrict_zone("fra", ["demo"]))["changed"] for _ in range(2)] == [True, False]
        with pytest.raises(errors.Forbidden):
            await edge.recover_restriction("fra", [])
