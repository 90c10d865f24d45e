"""A restricted zone reads only its own images, and only the difference when its list of projects changes."""

import asyncio
import contextlib
import itertools
import random
from collections import Counter
from dataclasses import replace

import pytest

from raftreg import errors
from raftreg.api import bulk
from raftreg.api.changefeed import Feed
from raftreg.client.client import Client
from raftreg.model.restrictions import RestrictedZone
from raftreg.state import queries
from tests.harness.gateway import running, until
from tests.harness.group import group
from zonegw.database import markers, restrictions, schema
from zonegw.sync import learning, own_restriction
from zonegw.sync.bulk_reads import BulkReads
from zonegw.sync.zones import Zones

pytestmark = pytest.mark.slow
QUICK = {"heartbeat_interval_s": 0.1, "retry_delay_min_s": 0.02, "retry_delay_max_s": 0.2}


async def register(client, name, owner, visibility="private", **more):
    image = await client.create_image(attributes={"name": name, "owner": owner, "visibility": visibility}, **more)
    return image | {"id": image["uuid"], "self": f"/v2/images/{image['uuid']}"}


async def register_many(client, count, owner):
    create = {"op": "create_image", "attributes": {"name": owner, "owner": owner}}
    for first in range(0, count, 500):
        await client.batch([create] * min(500, count - first))


async def restrict(client, *projects):
    """Set the list of the zone fra, or lift it for no projects. Return the decision's revision."""
    await client.register_zone("fra")
    await client.restrict_zone("fra", list(projects) or None, force=True)
    return (await client.zone("fra"))["restriction"]["revision"]


def names_in(role):
    return sorted(image["name"] for image in role.db.catalogue.all(role.store.committed()))


async def held(role):
    """Return the names in the catalogue as soon as the zone counts itself as up to date."""
    await role.sync.feed.wait_until_current()
    return names_in(role)


class Work:
    """Records the `requests` for pages of images by route, and the `rows` that the registry reads for selections.

    A new gateway asks for the first page of a `bootstrap` before it knows of its list. Later pages count as `scan`.
    """

    def __init__(self, monkeypatch):
        self.requests = Counter()
        self.rows = set()
        request = Client.request
        image_key = bulk.image_key

        def count_request(client, method, path, **options):
            if path in ("bootstrap", "selection"):
                is_continued = options.get("params", {}).get("after")
                self.requests["scan" if is_continued else path] += 1
            return request(client, method, path, **options)

        def record_row(number):
            self.rows.add(number)
            return image_key(number)

        monkeypatch.setattr(Client, "request", count_request)
        monkeypatch.setattr(bulk, "image_key", record_row)

    def take(self):
        """Return the routes that were used and the number of rows, and start counting again."""
        taken = set(self.requests), len(self.rows)
        assert self.requests["selection"] <= 4  # a busy machine may cause retries
        self.requests.clear()
        self.rows.clear()
        return taken


@pytest.fixture
def work(monkeypatch):
    return Work(monkeypatch)


class Pages:
    """Makes pages and rounds tiny. While `is_slow`, no lookup gets past its first page, as if it had no end."""

    def __init__(self, monkeypatch):
        self.is_slow = False
        self.delayed = 0
        selection = BulkReads.selection

        async def read(reads, parts, on_failure=None):
            chunk, done, after = await selection(reads, parts, on_failure)
            if self.is_slow and parts[0].after:
                self.delayed += 1
                return chunk | {"images": []}, 0, parts[0].after
            return chunk, done, after

        monkeypatch.setattr(BulkReads, "selection", read)
        monkeypatch.setattr(bulk, "PAGE_IMAGES_MAX", 2)
        monkeypatch.setattr(learning, "ROUND_PAGES", 1)
        monkeypatch.setattr(own_restriction, "ROUND_ROWS", 1)


@pytest.fixture
def pages(monkeypatch):
    return Pages(monkeypatch)


class LaggingPeers:
    """Serves each change of the changefeed as some lagging peer could: filtered by a list from that change or later.

    `choose(lists, revision)` picks among those lists, oldest first. While `is_held`, the feed has only heartbeats.
    """

    def __init__(self, monkeypatch, client, choose):
        self.is_held = False
        self._client = client
        self._decisions = [(0, None)]
        chunk = Feed.chunk

        def serve(feed, after, *, wanted, **options):
            if self.is_held:
                return b"", after
            feed._limits = replace(feed._limits, feed_chunk_rows=1)
            earlier = [old for (_, old), (end, _) in itertools.pairwise(self._decisions) if end > after + 1]
            return chunk(
                feed,
                after,
                wanted=replace(wanted, restricted=choose([*earlier, wanted.restricted], after + 1)),
                **options,
            )

        monkeypatch.setattr(Feed, "chunk", serve)

    async def restrict(self, *projects):
        revision = await restrict(self._client, *projects)
        self._decisions.append((revision, RestrictedZone.of("fra", list(projects) or None)))


async def test_start_resync_and_changes_of_the_list_read_no_foreign_image(cluster, client, tmp_path, work):
    await restrict(client, "demo")
    await register_many(client, 3 * queries.SCAN_ROWS_MAX, "foreign")
    await register_many(client, 5, "demo")
    await register_many(client, 3, "added")
    await register(client, "public", "foreign", "public")
    own = ["demo"] * 5 + ["public"]
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        assert await held(zone.gateway) == own
        assert work.take() in (({"selection"}, 6), ({"bootstrap", "selection"}, 6))

        await restrict(client, "demo", "added")
        assert await held(zone.gateway) == ["added"] * 3 + own
        assert work.take() == ({"selection"}, 3)

        await restrict(client, "added")
        assert await held(zone.gateway) == ["added"] * 3 + ["public"]
        assert work.take() == (set(), 0)

    await register(client, "later", "added")
    await register_many(client, 2, "foreign")
    await client.compact(age_s=0)
    async with running(tmp_path / "fra", registry=cluster, tenants=["added"], **QUICK) as zone:
        assert await held(zone.gateway) == ["added"] * 3 + ["later", "public"]
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:  # more tenants
        assert await held(zone.gateway) == ["added"] * 3 + ["later", "public"]
    assert work.take() == ({"selection"}, 5)


async def test_a_new_zone_finds_every_kind_of_image_that_it_may_read(cluster, client, tmp_path, pages):
    await restrict(client, "demo")
    for visibility in ("public", "community", "shared", "private"):
        await register(client, visibility, "x", visibility)
    await register(client, "own", "demo", home_zone="fra")
    await register(client, "at home", "x", home_zone="fra")
    await register(client, "unowned", None)
    shared = await register(client, "member", "x", "shared")
    await client.update_image(shared["uuid"], set_members={"demo": {}})
    await client.register_zone("ams", all_projects=True)
    await client.set_rule("in", {"tags": ["sent"], "to_zones": ["fra"]})
    location = {"zone": "ams", "store": "default", "key": "a" * 32, "size": 3, "sha512": "ab" * 64}
    attributes = {"name": "replica", "owner": "x", "status": "active", "size": 3}
    await client.create_image(attributes=attributes, tags=["sent"], locations=[location], home_zone="ams")
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        assert await held(zone.gateway) == ["community", "member", "own", "public", "replica"]


async def test_the_feed_goes_on_but_the_zone_is_not_up_to_date_until_an_added_project_is_complete(
    cluster, client, tmp_path, pages
):
    await restrict(client, "demo")
    await register_many(client, 5, "added")
    async with running(tmp_path / "fra", registry=cluster, revision_wait_max_s=0.2, **QUICK) as zone:
        assert await held(zone.gateway) == []
        state = zone.gateway.db.feed_state
        pages.is_slow = True
        revision = await restrict(client, "demo", "added")
        decided_s = zone.gateway.sync.feed._clock()
        await until(lambda: pages.delayed, "the second page")
        cursor = zone.gateway.status.cursor()
        assert int(cursor.removeprefix("1.")) < revision
        await restrict(client, "demo", "added", "third")
        new = await register(client, "new", "demo")
        await zone.seen(new)
        after_new = {"X-Zonegw-Revision": f"1.{new['revision']}"}
        assert await zone.status("GET", new["self"], headers=after_new) == 503
        async with zone.ask("GET", new["self"]) as response:
            assert (response.status, response.headers["X-Zonegw-State"]) == (200, "catching-up")
            assert response.headers["X-Zonegw-Revision"] == cursor
        assert state.complete_to < decided_s

        pages.is_slow = False
        assert await held(zone.gateway) == ["added"] * 5 + ["new"]
        await zone.gateway.sync.feed.wait_for_position((1, new["revision"]))
        assert await zone.status("GET", new["self"], headers=after_new) == 200
        assert zone.gateway.status.state == "online"


async def test_a_zone_is_not_up_to_date_between_the_announcement_of_a_list_and_its_confirmation(
    cluster, client, tmp_path, monkeypatch
):
    async def refresh_late(zones):
        await may_refresh.wait()
        await refresh(zones)

    async def check_not_up_to_date(zone):
        await zone.seen(await register(client, "new", "demo"))
        await zone.gateway.uplink.position()
        await asyncio.sleep(0.6)  # a heartbeat of the changefeed
        assert zone.gateway.status.state == "catching-up"
        assert (zone.gateway.db.feed_state.complete_to or 0) < decided_s

    may_refresh = asyncio.Event()
    may_refresh.set()
    refresh = Zones.refresh
    monkeypatch.setattr(Zones, "refresh", refresh_late)
    await restrict(client, "demo")
    await register(client, "added", "added")
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        await zone.drained()
        may_refresh.clear()
        await restrict(client, "demo", "added")
        decided_s = zone.gateway.sync.feed._clock()
        await check_not_up_to_date(zone)
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:  # the feed won't repeat the announcement
        await check_not_up_to_date(zone)
        may_refresh.set()
        assert await held(zone.gateway) == ["added", "new", "new"]


@pytest.mark.parametrize(
    ("lists", "expected"),
    [
        ([], ["added"] * 5 + ["kept"]),
        ([["demo"]], ["kept"]),
        ([["demo", "added", "third"]], ["added"] * 5 + ["kept", "third"]),
        ([["added"], ["demo", "added"]], ["added"] * 5 + ["kept"]),
        ([[]], ["added"] * 5 + ["kept", "third"]),
    ],
)
async def test_a_change_survives_a_restart_and_further_changes(cluster, client, tmp_path, pages, lists, expected):
    await restrict(client, "demo")
    await register_many(client, 5, "added")
    await register(client, "third", "third")
    await register(client, "kept", "demo")
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        await zone.drained()
        pages.is_slow = True
        await restrict(client, "demo", "added")
        await until(lambda: "added" in names_in(zone.gateway), "the first page")
    pages.is_slow = False
    for projects in lists:
        await restrict(client, *projects)
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        assert await held(zone.gateway) == expected


async def test_changes_are_not_missed_while_a_project_is_briefly_off_the_list(cluster, client, tmp_path, monkeypatch):
    peers = LaggingPeers(monkeypatch, client, lambda lists, _: lists[0])
    await peers.restrict("demo", "other")
    deleted = await register(client, "deleted", "other")
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        assert await held(zone.gateway) == ["deleted"]
        peers.is_held = True
        await peers.restrict("demo")
        await client.delete_image(deleted["uuid"])
        await register(client, "created", "other")
        await peers.restrict("demo", "other")
        peers.is_held = False
        assert await held(zone.gateway) == ["created"]


async def test_a_lagging_peer_leaves_no_deleted_image_of_an_added_project(cluster, client, tmp_path, monkeypatch):
    deleted = {"revision": None}
    # Only the create comes from a peer that has the new list.
    peers = LaggingPeers(
        monkeypatch, client, lambda lists, revision: lists[-1 if revision == deleted["revision"] else 0]
    )
    await peers.restrict("demo")
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        await zone.drained()
        await zone.gateway.sync.feed.wait_for_position(await zone.gateway.uplink.confirmed_position())
        peers.is_held = True
        deleted = await register(client, "deleted", "added")
        await client.delete_image(deleted["uuid"])
        await peers.restrict("demo", "added")
        zone.gateway.sync.zones.refresh_soon()
        await until(lambda: "added" in zone.gateway.uplink.restricted.projects, "the new list")
        await asyncio.sleep(0.3)  # the feed is opened again
        peers.is_held = False
        assert await held(zone.gateway) == []


async def test_a_removed_project_leaves_with_the_acks_and_markers_of_its_images(cluster, client, tmp_path, monkeypatch):
    peers = LaggingPeers(monkeypatch, client, lambda lists, _: lists[-1])
    await peers.restrict("demo", "other")
    renamed, deleted = [await register(client, "of bob", "other") for _ in range(2)]
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        await zone.drained()
        store = zone.gateway.store
        peers.is_held = True
        await register(client, "kept", "demo")  # the acks can't be applied before this change
        created = await zone.create(user="bob", name="of bob")
        assert await zone.rename(renamed, "renamed", user="bob") == 200
        assert await zone.status("DELETE", deleted["self"], user="bob") == 204
        await until(lambda: not zone.gateway.db.queue.depth(store.committed()), "the acks")
        await peers.restrict("demo")
        peers.is_held = False
        assert await held(zone.gateway) == ["kept"]
        read = store.committed()
        assert [read.count(table) for table in (schema.CATALOGUE, schema.OVERLAY, schema.OUTSIDE)] == [1, 0, 0]
        assert not any(markers.find(read, uuid) for uuid in (created["id"], renamed["uuid"], deleted["uuid"]))


async def test_the_next_leader_of_a_group_completes_a_change(cluster, client, tmp_path, pages):
    await restrict(client, "demo", "removed")
    await register_many(client, 5, "added")
    await register(client, "removed", "removed")
    async with group(tmp_path / "fra", registry=cluster) as peers:
        assert await held(peers.gateway("a").roles.current) == ["removed"]
        await until(lambda: peers.gateway("c").status.state == "online", "the leader's report")
        pages.is_slow = True
        revision = await restrict(client, "demo", "added")
        await until(lambda: "added" in names_in(peers.gateway("c").roles.current), "the first page")
        assert "online" not in [peers.gateway(name).status.state for name in "abc"]
        await peers.crash("a")
        await peers.elect("b")
        await peers.leader()
        follower = peers.gateway("c").roles.current
        waiting = asyncio.ensure_future(follower.sync.feed.wait_for_position((1, revision)))
        await register(client, "new", "demo")
        await until(lambda: "new" in names_in(follower), "the new image")
        assert not waiting.done()
        pages.is_slow = False
        await waiting
        assert names_in(follower) == ["added"] * 5 + ["new"]


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(2, 9))])
async def test_random_lists_changes_and_restarts_leave_exactly_the_readable_images(
    cluster, client, tmp_path, monkeypatch, pages, seed
):
    chance = random.Random(seed)
    projects = ["demo", "p", "q", "r"]
    peers = LaggingPeers(monkeypatch, client, lambda lists, revision: random.Random(revision).choice(lists))
    live = []

    async def change_image():
        action = chance.choice(["create", "create", "delete", "give", "share", "publish"]) if live else "create"
        if action == "create":
            live.append((await register(client, "image", chance.choice(projects), "shared"))["uuid"])
        elif action == "delete":
            await client.delete_image(live.pop(chance.randrange(len(live))))
        elif action == "share":
            await client.update_image(chance.choice(live), set={"visibility": "shared"})
            with contextlib.suppress(errors.RegistryError):
                await client.update_image(chance.choice(live), set_members={chance.choice(projects): {}})
        elif action == "give":
            await client.update_image(chance.choice(live), set={"owner": chance.choice(projects)})
        else:
            await client.update_image(chance.choice(live), set={"visibility": chance.choice(["public", "private"])})

    async def check(role):
        await role.sync.feed.wait_until_current()
        read = role.store.committed()
        allowed = RestrictedZone.of("fra", listed or None)
        images = queries.state_chunk(cluster.peers["a"].store.view(), 0, 1000)[0]
        expected = {image["uuid"]: image["version"] for image in images if not allowed or allowed.may_read(image)}
        assert {image["uuid"]: image["version"] for image in role.db.catalogue.all(read)} == expected
        assert restrictions.of_catalogue(read)["projects"] == (sorted(listed) or None)

    listed = ["demo"]
    await peers.restrict(*listed)
    for _ in range(4):
        async with running(tmp_path / "fra", registry=cluster, list_chunk_rows=10, **QUICK) as zone:
            for step in range(1, 46):
                draw = chance.random()
                if draw < 0.15:
                    project = chance.choice(projects)
                    for _ in range(chance.choice([1, 1, 2])):  # the second time undoes the first
                        listed = sorted({*listed} ^ {project})
                        await peers.restrict(*listed)
                        for _ in range(3):
                            await change_image()
                elif draw < 0.25:
                    peers.is_held = not peers.is_held
                    zone.gateway.sync.zones.refresh_soon()
                elif draw < 0.35:
                    await asyncio.sleep(chance.choice([0.01, 0.1, 0.5]))
                else:
                    await change_image()
                if step % 18 == 0:
                    peers.is_held = False
                    await check(zone.gateway)
    peers.is_held = False
    async with running(tmp_path / "fra", registry=cluster, **QUICK) as zone:
        await check(zone.gateway)
