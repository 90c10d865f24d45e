"""Images from the registry that this gateway can't process: they are set aside, and everything else goes on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftreg.wan.paths import Paths
from tests.harness.gateway import running, settings, until
from zonegw.access.identity import Identity
from zonegw.access.visibility import may_see
from zonegw.api.schema import present
from zonegw.config.gateway import Config
from zonegw.gateway.machine import Machine, open_store
from zonegw.gateway.role import Role
from zonegw.records import Image
from zonegw.sync import registry_images
from zonegw.sync.uplink import Uplink
from zonegw.sync.zones import Zones

ALICE, BOB = Identity("alice", "demo", frozenset({"member"})), Identity("bob", "other", frozenset({"member"}))
ROOT = Identity("root", "admin", frozenset({"admin"}))
LOCATION: dict[str, Any] = {
    "zone": "fra", "store": "default", "key": "a" * 32, "size": 5, "md5": None, "sha512": None, "status": "active",
}  # fmt: skip
MEMBER = {"status": "accepted", "can_share": False, "created_at": 1, "updated_at": 1}


def image(**attributes: Any) -> dict[str, Any]:
    return {
        "number": 7, "uuid": str(uuid4()), "version": 1, "revision": 5, "home_zone": "ams", "owner": "demo",
        "name": "base", "status": "active", "visibility": "public", "disk_format": "raw", "container_format": "bare",
        "min_disk": 0, "min_ram": 0, "size": 5, "virtual_size": None, "checksum": None, "os_hash_algo": None,
        "os_hash_value": None, "protected": False, "os_hidden": False, "created_at": 1, "updated_at": 1, "tags": ["t"],
        "properties": {"a": "b"}, "locations": [LOCATION], "members": {"other": MEMBER}, "attribute_versions": {},
    } | attributes  # fmt: skip


# Everything that msgpack can carry.
numbers = st.integers(-(2**63), 2**64 - 1) | st.floats()
scalars = st.none() | st.booleans() | numbers | st.text(max_size=600) | st.binary()
values = st.recursive(scalars, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=5)


@st.composite
def damaged(draw: st.DrawFn) -> Any:
    """A second version of `image()`: narrower visibility perhaps, and some fields lost or replaced."""
    made = image(version=2, visibility=draw(st.sampled_from(("private", "shared", "public"))))
    for name in draw(st.lists(st.sampled_from(sorted(made)), max_size=4, unique=True)):
        if draw(st.booleans()):
            del made[name]
        else:
            made[name] = draw(values)
    for part in ("locations", "members"):
        if draw(st.booleans()) and made.get(part) in ([LOCATION], {"other": MEMBER}):
            inner = dict(LOCATION if part == "locations" else MEMBER)
            inner[draw(st.sampled_from(sorted(inner)))] = draw(values)
            made[part] = [inner] if part == "locations" else {"other": inner}
    return draw(st.just(made) | st.just(made) | values)


class Feed:
    """Sends changes to a gateway without a registry link, by hand."""

    def __init__(self, role: Role) -> None:
        self.role, self.store = role, role.store
        with role.store.transaction() as txn:
            role.db.catalogue.advance(txn, (1, 1))
        self.revision = 1

    def change(self, uuid: str, made: Any, **fields: Any) -> None:
        self.revision += 1
        position = (1, self.revision)
        message: Any = {
            "type": "change", "kind": "image", "uuid": uuid, "revision": self.revision, "position": position,
            "number": 7, "version": 1, "time": 1, "changed": ["name", "locations"], "image": made, **fields,
        }  # fmt: skip
        self.role.sync.feed._take(message)
        assert self.role.db.catalogue.position(self.role.store.read()) == position

    def bootstrap(self, *images: Any) -> None:
        self.role.sync.intake.store_images(list(images), self.revision)

    def shown(self, uuid: str) -> Image | None:
        found = self.role.db.catalogue.get(self.role.store.read(), uuid)
        if found is not None:
            present(found)
        return found

    def set_aside(self) -> int:
        return self.role.db.quarantine.count(self.role.store.read())


def config(directory: Path) -> Config:
    return settings(directory, quarantine_records_max=50)


@pytest.fixture
async def feed(tmp_path: Path) -> AsyncIterator[Feed]:
    chosen = config(tmp_path)
    role = Role(chosen, Uplink(chosen), Machine(chosen, open_store(chosen, sync=False)))
    yield Feed(role)
    await role.uplink.close()
    await role.machine.close()


@pytest.mark.slow
async def test_no_record_stops_the_feed_or_shows_an_image_to_more_projects(feed: Feed) -> None:
    @given(damaged(), st.booleans(), st.booleans())
    def each(bad: Any, by_bootstrap: bool, is_known: bool) -> None:
        known, other = image(), image(name="other")
        uuid = known["uuid"]
        if isinstance(bad, dict) and "uuid" in bad and isinstance(bad["uuid"], str) and len(bad["uuid"]) == 36:
            bad = bad | {"uuid": uuid}
        if is_known:
            feed.change(uuid, known)
        if by_bootstrap:
            feed.bootstrap(bad, other)
        else:
            feed.change(uuid, bad)
            feed.change(other["uuid"], other)
        assert feed.shown(other["uuid"]) is not None
        for one in feed.role.db.catalogue.all(feed.role.store.read()):
            present(one)
        shown = feed.shown(uuid)
        if shown is not None and isinstance(bad, dict) and bad.get("uuid") == uuid and may_see(BOB, shown):
            assert bad["visibility"] == "public" or "other" in bad["members"]
        feed.change(uuid, image(uuid=uuid, version=3, name="mended"))
        mended = feed.shown(uuid)
        if not (isinstance(bad, dict) and isinstance(bad.get("version"), int) and bad["version"] > 3):
            assert mended is not None
            assert mended["name"] == "mended"
        for one in (uuid, other["uuid"]):
            feed.change(one, None, deleted=True)
            assert feed.shown(one) is None
        assert b"deleted" not in b"".join(
            row["data"] or b"" for row in feed.role.db.quarantine.listed(feed.store.read())
        )

    each()


@pytest.mark.parametrize("key", ["\N{ROCKET}" * 255, "no key", " ", ""])
async def test_an_image_whose_location_is_no_data_key_can_change_and_go(feed: Feed, key: str) -> None:
    """The registry accepts any string of 255 characters from operators; an LMDB key has at most 511 bytes."""
    made = image(locations=[LOCATION | {"key": key}, LOCATION | {"key": key[1:] + "x", "zone": "ams"}])
    feed.change(made["uuid"], made)
    for newer in (made | {"version": 2, "locations": [LOCATION]}, made | {"version": 3}):
        feed.change(made["uuid"], newer)
        assert feed.set_aside() == 0
    feed.change(made["uuid"], None, deleted=True)
    assert feed.shown(made["uuid"]) is None
    assert feed.set_aside() == 0
    assert feed.store.read().count("confirmations") + feed.store.read().count("garbage") > 0


async def test_the_last_good_version_stays_with_the_new_rights(feed: Feed) -> None:
    known = image()
    uuid = known["uuid"]
    feed.change(uuid, known)
    feed.change(uuid, known | {"version": 2, "name": "new", "created_at": "yesterday", "visibility": "private"})
    shown = feed.shown(uuid)
    assert shown is not None
    assert (shown["name"], shown["status"], shown["version"]) == ("base", "active", 2)
    assert [may_see(who, shown) for who in (ALICE, BOB, ROOT)] == [True, False, True]
    feed.change(uuid, known | {"version": 3, "visibility": "secret", "status": "deactivated"})
    shown = feed.shown(uuid)
    assert shown is not None
    assert shown["status"] == "deactivated"
    assert [may_see(who, shown) for who in (ALICE, BOB, ROOT)] == [False, False, True]
    assert feed.set_aside() == 1


async def test_a_good_version_a_delete_or_a_retry_ends_the_quarantine(feed: Feed) -> None:
    made = [image(version=2, size=-1) for _ in range(3)]
    for one in made:
        feed.change(one["uuid"], one)
    assert feed.set_aside() == 3
    feed.change(made[0]["uuid"], made[0] | {"version": 3, "size": 1})
    feed.change(made[1]["uuid"], None, deleted=True)
    assert feed.set_aside() == 1
    assert feed.role.sync.intake.retry() == 0
    # An upgrade can process what the release before could not.
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(registry_images, "check", lambda image: None)
        patched.setitem(made[2], "size", 0)
        row = feed.role.db.quarantine.listed(feed.role.store.read())[0]
        with feed.role.store.transaction() as txn:
            record = {"image": made[2]}
            feed.role.db.quarantine.put(txn, row["source"], row["key"], msgspec.msgpack.encode(record), ValueError("x"))
        assert feed.role.sync.intake.retry() == 1
    assert feed.set_aside() == 0
    assert feed.shown(made[2]["uuid"]) is not None


async def test_the_quarantine_is_bounded_and_counts_what_it_could_not_keep(feed: Feed) -> None:
    for _ in range(60):
        feed.change((made := image(size=-1))["uuid"], made)
    read = feed.role.store.read()
    assert (read.count("quarantine"), feed.set_aside()) == (50, 60)


def test_the_checked_form_has_every_field_of_an_image() -> None:
    fields = {field.name for field in msgspec.structs.fields(registry_images._Image)}
    for_readers = {"parked", "unregistered", "os_glance_importing_to_stores", "os_glance_failed_import"}
    assert fields == set(Image.__annotations__) - for_readers - {"os_glance_predecessor_of"}
    registry_images.check(image())


class Registry:
    """Sends one image that this gateway can't process, and one that it can."""

    restricted = None
    slack_s = 0
    paths = Paths()

    def __init__(self) -> None:
        self.bad, self.good = image(name="bad", created_at="2026-12-17"), image(name="good")

    def feed_progress(self) -> None:
        return None

    async def wait_for_level(self) -> None:
        return None

    async def bootstrap(self, on_failure: Any) -> AsyncIterator[Any]:
        yield {"start": (1, 4), "images": [self.bad]}

    async def metadefs(self) -> list[Any]:
        return []

    async def changes(self, position: Any, widened_from: Any = None, **_: Any) -> AsyncIterator[Any]:
        for revision, made in ((5, self.bad), (6, self.good)):
            if (1, revision) > tuple(position):
                yield {
                    "type": "change", "kind": "image", "uuid": made["uuid"], "revision": revision, "image": made,
                    "changed": ["name"], "position": (1, revision),
                }  # fmt: skip
        await asyncio.Event().wait()


async def test_operators_see_what_is_set_aside(tmp_path: Path) -> None:
    async with running(tmp_path) as zone:
        source = Registry()
        zone.gateway.sync.feed._source = source  # type: ignore[assignment]
        zone.gateway.sync.feed._session = type("Session", (), {"may_enter": lambda *_: True, "wake": lambda *_: None})()
        await until(lambda: zone.known({"id": source.good["uuid"]}) is not None, "the good image")
        assert await zone.names(user="root") == ["good"]
        status = await zone.get("/zonegw/v1/status")
        assert status["quarantined"] == 1
        assert "created_at" in status["errors"]["quarantine"]
        async with zone.ask("GET", "/metrics") as answer:
            assert "zonegw_quarantined 1.0" in await answer.text()


async def test_a_zone_of_another_form_hides_no_other_zone(feed: Feed) -> None:
    class Source:
        async def directory(self, _known: str | None) -> Any:
            good = {"gateways": {"ams-1": {"endpoint": "https://ams"}, "ams-2": {"endpoint": None}}}
            return None, {"bad": 7, "worse": {"gateways": ["x"]}, "ams": good}

    zones = Zones(feed.store, Source(), feed.role.config.limits)
    await zones.refresh()
    assert zones.with_endpoints() == ["ams"]


@pytest.mark.parametrize(
    "endpoint",
    [
        "http://169.254.169.254", "https://ams/registry/v1/zones?", "https://ams#", "https://ams\n", "https://a..b",
        f"https://{'a' * 64}", "https://user:€@ams", "https://a%3Ab:c@ams", "ams:9293",
    ],
)  # fmt: skip
async def test_of_another_zone_only_endpoints_with_tls_host_and_port_are_used(feed: Feed, endpoint: str) -> None:
    """Any gateway can register any string. It must not choose what others request, or what their HTTP client raises."""
    good = ["https://ams-1.example:9293", "https://192.0.2.1:9293/", "https://[2001:db8::1]:9293"]

    class Source:
        async def directory(self, _known: str | None) -> Any:
            return None, {
                "ams": {"gateways": {f"ams-{n}": {"endpoint": url} for n, url in enumerate([endpoint, *good])}}
            }

    zones = Zones(feed.store, Source(), feed.role.config.limits)
    await zones.refresh()
    assert zones.endpoints("ams") == good
