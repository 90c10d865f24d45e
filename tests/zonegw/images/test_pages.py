"""Lists of a gateway against a model: every image that may be seen and fits, in order, each once over all pages."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.gateway import running
from tests.harness.lists import opened
from zonegw import records
from zonegw.access.identity import Identity
from zonegw.api import v1_query
from zonegw.config.limits import Limits
from zonegw.database import access_caps, overlay, schema, withdrawals
from zonegw.database.catalogue import key_of
from zonegw.database.listing import SORT_CODES
from zonegw.identity.static_tokens import with_implied
from zonegw.images import pages, plans
from zonegw.images.attributes import DEFAULTS
from zonegw.images.images import Images
from zonegw.images.query import parse_query

Image = dict[str, Any]

# Small, so that a few images meet every one of them: pages end early and lists go on in chunks.
LIMITS = Limits(list_scan_max=7, list_group_max=3, store_map_size_bytes=1 << 26)
PROJECTS = ("mine", "yours", "theirs")
ME, ADMIN = Identity("u", "mine", with_implied(["member"])), Identity("a", "ops", with_implied(["admin"]))
STATUSES = ("pending", "accepted", "rejected")
NAMES = (None, "", "a", "b", "ab", "ä")


@pytest.fixture(autouse=True)
def pauses_after_each_row(monkeypatch):
    monkeypatch.setattr("raftreg.listeners.time_slices.is_over", lambda: True)


@st.composite
def catalogues(draw: st.DrawFn) -> list[Image]:
    images = []
    uuids = draw(st.lists(st.integers(1, 99), max_size=14, unique=True))
    for number, low in enumerate(uuids, 1):
        members = draw(st.dictionaries(st.sampled_from(PROJECTS), st.sampled_from(STATUSES), max_size=2))
        images.append(
            {
                **DEFAULTS, "number": number, "uuid": str(UUID(int=low << 64, version=4)),
                "version": 1, "revision": number, "home_zone": draw(st.sampled_from((None, "fra", "ams"))),
                "owner": draw(st.sampled_from(PROJECTS)), "name": draw(st.sampled_from(NAMES)),
                "visibility": draw(st.sampled_from(("public", "community", "shared", "private"))),
                "status": draw(st.sampled_from(("queued", "active"))), "size": draw(st.sampled_from((None, 1, 2, 300))),
                "disk_format": draw(st.sampled_from((None, "raw", "iso"))), "os_hidden": draw(st.booleans()),
                "min_ram": draw(st.integers(0, 1)), "protected": draw(st.booleans()),
                "created_at": draw(st.integers(1, 3)) * 1_000_000,
                "updated_at": draw(st.integers(3, 5)) * 1_000_000,
                "tags": draw(st.lists(st.sampled_from("xy"), unique=True)),
                "properties": draw(st.dictionaries(st.just("k"), st.sampled_from("12"))), "locations": [],
                "members": {p: {"status": s, "can_share": False} for p, s in members.items()},
                "virtual_size": draw(st.sampled_from((None, 1, 2))), "checksum": None, "os_hash_algo": None,
                "os_hash_value": None,
                "attribute_versions": {},
            }
        )  # fmt: skip
    return images


FILTERS: dict[str, st.SearchStrategy[str]] = {
    "visibility": st.sampled_from(("public", "community", "shared", "private", "all")),
    "member_status": st.sampled_from((*STATUSES, "all")),
    "owner": st.sampled_from(PROJECTS),
    "name": st.sampled_from(("a", "ab", "in:a,ab", 'in:"a","ab"', "zz")),
    "status": st.sampled_from(("active", "in:active,queued")),
    "disk_format": st.just("raw"),
    "size_min": st.sampled_from("12"),
    "size_max": st.sampled_from("12"),
    "size": st.sampled_from(("1", "300")),
    "virtual_size": st.sampled_from(("1", "2")),
    "protected": st.sampled_from(("True", "false")),
    "min_ram": st.just("1"),
    "os_hidden": st.sampled_from(("true", "false")),
    "tag": st.sampled_from("xy"),
    "k": st.sampled_from("12"),
    "created_at": st.sampled_from(("gt:1970-01-01T00:00:01Z", "lte:1970-01-01T00:00:02Z", "neq:1970-01-01T00:00:02Z")),
    "os_glance_home_zone": st.just("fra"),
    "os_glance_v1_id": st.sampled_from("135"),
}
ASKED = st.fixed_dictionaries({}, optional=FILTERS)
SORTS = st.lists(
    st.tuples(st.sampled_from(sorted(SORT_CODES)), st.sampled_from(("asc", "desc"))),
    max_size=3, unique_by=lambda pair: pair[0],
)  # fmt: skip


def listed(image: Image, who: Identity, asked: dict[str, str]) -> bool:
    """Whether the image belongs into the list; written from the API's description, not from the code."""
    if "fra" not in image.get("listed_in", ["fra"]) and "os_glance_zones" not in asked:
        return False
    wanted = asked.get("visibility")
    answer = image["members"].get(who.project, {}).get("status") if image["visibility"] == "shared" else None
    wished = asked.get("member_status", "accepted")
    shared = answer is not None and wished in (answer, "all")
    default = image["visibility"] == "public" or (image["visibility"] == "community" and wanted in ("community", "all"))
    if not (who is ADMIN or image["owner"] == who.project or shared or default):
        return False
    if image["visibility"] == "community" and image["owner"] != who.project and wanted is None:
        return False
    return all(_fits(image, name, value) for name, value in ({"os_hidden": "false"} | asked).items())


def _fits(image: Image, name: str, value: str) -> bool:
    if name in ("created_at", "updated_at"):
        seconds, given = image[name] // 1_000_000, int(value[-3:-1])
        is_past = seconds > given
        results = {"gt": is_past, "lte": not is_past, "lt": seconds < given, "gte": seconds >= given}
        return (results | {"eq": seconds == given, "neq": seconds != given})[value.partition(":")[0]]
    if name in ("k", "instance_uuid", "image_type"):
        return bool(image["properties"].get(name) == value)
    if name == "os_glance_zones":
        return True
    if name in ("visibility", "member_status"):
        return name == "member_status" or value in (image["visibility"], "all")
    if name in ("name", "status", "disk_format"):
        return image[name] in value.removeprefix("in:").replace('"', "").split(",")
    fits: dict[str, bool] = {
        "owner": image["owner"] == value,
        "size_min": image["size"] is not None and image["size"] >= int(value if value.isdigit() else 0),
        "size_max": image["size"] is not None and image["size"] <= int(value if value.isdigit() else 0),
        "size": str(image["size"]) == value,
        "virtual_size": str(image["virtual_size"]) == value,
        "min_ram": image["min_ram"] == 1,
        "protected": image["protected"] == (value == "True"),
        "os_hidden": image["os_hidden"] == (value == "true"),
        "tag": value.strip() in image["tags"],
        "checksum": image["checksum"] == value,
        "os_glance_home_zone": image["home_zone"] == value,
        "os_glance_v1_id": str(image["number"]) == value,
    }
    return fits[name]


def ordered(images: list[Image], sort: list[tuple[str, str]]) -> list[str]:
    """Equals by creation and ID, in the direction of the last key that was asked for."""
    keys = sort or [("created_at", "desc")]
    rest = keys[-1][1]
    keys = [*keys, *((key, rest) for key in ("created_at", "id") if key not in dict(keys))]
    for key, direction in reversed(keys):
        images = sorted(images, key=lambda image: _value(image, key), reverse=direction == "desc")
    return [image["uuid"] for image in images]


def _value(image: Image, key: str) -> tuple[bool, Any]:
    value = image["uuid" if key == "id" else key]
    return (value is not None, (value.encode() if isinstance(value, str) else value) if value is not None else 0)


async def all_pages(
    images: Images, who: Identity, query: list[tuple[str, str]], *, deleting: bool = False
) -> list[str]:
    """UUIDs over all pages, following the markers as a client follows `next`."""
    found: list[str] = []
    marker: str | None = None
    while True:
        pairs = [*query, *([("marker", marker)] if marker else [])]
        page = await pages.read_page(images, who, parse_query(pairs, LIMITS))
        found += [image["uuid"] for image in page.images]
        if page.next_marker is None:
            return found
        assert page.next_marker != marker, "a page that does not move on"
        assert page.images, "an empty page, which openstacksdk takes for the end"
        marker = page.next_marker
        with images.store.transaction() as txn:
            for image in page.images if deleting else ():
                images.catalogue.forget(txn, key_of(image["uuid"]))


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Images]:
    """One store for all examples: each leaves it empty, and what one left in an index would show in the next."""
    with opened(tmp_path_factory.mktemp("lists"), LIMITS) as images:
        yield images


def test_a_community_image_of_others_is_found_by_its_number_only_among_community_images(images: Images) -> None:
    query = ("os_glance_v1_id", "1")
    image = {
        **DEFAULTS, "number": 1, "uuid": str(UUID(int=1 << 64, version=4)), "version": 1, "revision": 1,
        "home_zone": None, "owner": "yours", "name": "a", "visibility": "community", "status": "active", "size": 1,
        "disk_format": None, "created_at": 1, "updated_at": 1, "tags": [], "properties": {}, "locations": [],
        "members": {}, "checksum": None, "virtual_size": None, "os_hash_algo": None, "os_hash_value": None,
        "attribute_versions": {},
    }  # fmt: skip
    with images.store.transaction() as txn:
        images.catalogue.advance(txn, (1, 0))
        images.catalogue.put_bootstrapped(txn, cast("records.Image", image))
    try:
        assert asyncio.run(all_pages(images, ME, [query])) == []
        assert asyncio.run(all_pages(images, ME, [query, ("visibility", "community")])) == [image["uuid"]]
    finally:
        with images.store.transaction() as txn:
            images.catalogue.forget(txn, key_of(str(image["uuid"])))


@pytest.mark.slow
@settings(deadline=None, max_examples=100)
@given(catalogue=catalogues(), asked=ASKED, sort=SORTS, limit=st.integers(1, 5), admin=st.booleans())
def test_pages_contain_each_matching_image_once_and_in_order(
    images: Images, catalogue: list[Image], asked: dict[str, str], sort: list[tuple[str, str]], limit: int, admin: bool
) -> None:
    who = ADMIN if admin else ME
    query = [*asked.items(), *([("sort", ",".join(":".join(pair) for pair in sort))] if sort else [])]
    with images.store.transaction() as txn:
        images.catalogue.advance(txn, (1, 0))
        for image in catalogue:
            images.catalogue.put_bootstrapped(txn, cast("records.Image", image))
    try:
        found = asyncio.run(all_pages(images, who, [*query, ("limit", str(limit))]))
    finally:
        with images.store.transaction() as txn:
            for image in catalogue:
                images.catalogue.forget(txn, key_of(image["uuid"]))
    assert found == ordered([image for image in catalogue if listed(image, who, asked)], sort)


@pytest.mark.release
@settings(deadline=None, max_examples=40, derandomize=True)
@given(catalogue=catalogues(), sort=SORTS.filter(bool), limit=st.integers(1, 3), who=st.sampled_from((ADMIN, ME)))
def test_a_client_that_deletes_each_page_gets_all_images_in_order(images, catalogue, sort, limit, who):
    catalogue = [image | {"os_hidden": False} for image in catalogue]
    query = [("sort", ",".join(":".join(pair) for pair in sort)), ("limit", str(limit))]
    with images.store.transaction() as txn:
        images.catalogue.advance(txn, (1, 0))
        for image in catalogue:
            images.catalogue.put_bootstrapped(txn, image)
    try:
        found = [asyncio.run(all_pages(images, who, query, deleting=deleting)) for deleting in (False, True)]
    finally:
        with images.store.transaction() as txn:
            for image in catalogue:
                images.catalogue.forget(txn, key_of(image["uuid"]))
    assert found == 2 * [ordered([image for image in catalogue if listed(image, who, {})], sort)]


TIMES = [f"{operator}:1970-01-01T00:00:0{second}Z" for operator in ("gt", "gte", "lt", "lte", "eq") for second in "258"]
INDEXED = {
    "visibility": ("public", "community", "shared", "private", "all"),
    "owner": PROJECTS,
    "name": ("a", "in:a,ab,zz", "zz"),
    "status": ("active", "deactivated", "in:deactivated,queued"),
    "disk_format": ("raw", "in:raw,iso"),
    "size_min": ("2", "300"),
    "size_max": ("1", "2"),
    "size": ("1", "300"),
    "os_hidden": ("true",),
    "tag": ("x", " y", "z"),
    "checksum": ("1", "2"),
    "instance_uuid": ("1", "2", "9"),
    "image_type": ("1",),
    "created_at": TIMES,
    "updated_at": TIMES,
    "k": ("1",),
    "member_status": ("all", "pending"),
    "os_glance_zones": ("all",),
}


def random_attributes(rng: random.Random) -> Image:
    return {
        "name": rng.choice(NAMES), "size": rng.choice((None, 1, 2, 300)), "checksum": rng.choice((None, *"1234")),
        "status": rng.choice(("queued", "active", "active", "deactivated")), "os_hidden": rng.random() < 0.2,
        "disk_format": rng.choice((None, "raw", "iso", "vmdk")), "tags": rng.sample("xyw", rng.randrange(3)),
        "updated_at": rng.randrange(10) * 1_000_000 + rng.choice((0, 999_999)),
        "properties": {name: rng.choice("123") for name in rng.sample(("k", "instance_uuid", "image_type"), 2)},
    }  # fmt: skip


def random_image(rng: random.Random, number: int) -> Image:
    members = {project: rng.choice(STATUSES) for project in rng.sample(PROJECTS, rng.randrange(3))}
    return {
        **DEFAULTS, **random_attributes(rng), "number": number, "uuid": str(UUID(int=rng.getrandbits(128))),
        "version": 1, "revision": number, "home_zone": None, "owner": rng.choice(PROJECTS), "locations": [],
        "visibility": rng.choice(("public", "community", "shared", "private", "private")),
        "created_at": rng.randrange(10) * 1_000_000 + rng.choice((0, 999_999)), "virtual_size": None,
        "members": {project: {"status": status, "can_share": False} for project, status in members.items()},
        "os_hash_algo": None, "os_hash_value": None, "attribute_versions": {},
        **({"listed_in": ["ams"]} if rng.random() < 0.1 else {}),
    }  # fmt: skip


async def fill_at_random(images: Images, rng: random.Random) -> list[Image]:
    """Store images, some with a later version, a pending write or a withdrawal. Return them as clients see them."""
    shown = []
    with images.store.transaction() as txn:
        images.catalogue.advance(txn, (1, 0))
        for number in range(1, 91):
            image: Any = random_image(rng, number)
            images.catalogue.put_bootstrapped(txn, image)
            name, value = rng.choice(list(random_attributes(rng).items()))
            if number % 3 == 0:
                image = image | {name: value, "version": 2}
                images.catalogue.put_bootstrapped(txn, image)
            elif number % 3 == 1:
                command: Any = {"op": "update_image", "unset": [], "add_locations": [], "remove_locations": []}
                command["set"] = {"tags": ["z"], "properties.instance_uuid": "9"}
                image = images.catalogue.add_patch(txn, image["uuid"], overlay.patch_of(number, 9_000_000, command))
                assert (image["tags"], image["properties"]["instance_uuid"]) == (["z"], "9")
            if number % 7 == 0:
                withdrawals.add(txn, image["uuid"])
            shown.append(withdrawals.applied(txn, image) | {"stored": image})
    await images.store.durable()
    return shown


@pytest.mark.parametrize("seed", range(4))
async def test_every_plan_gives_the_result_of_filtering_and_sorting_all_images(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    with opened(tmp_path, LIMITS) as images:
        catalogue = await fill_at_random(images, rng)
        filled = 0
        for _ in range(150):
            monkeypatch.setattr(plans, "SAMPLE_KEYS_MIN", rng.choice((1, 3, 32)))
            who = rng.choice((ADMIN, ME))
            asked = {name: rng.choice(INDEXED[name]) for name in rng.sample(list(INDEXED), rng.randint(1, 3))}
            keys = rng.sample(list(SORT_CODES), rng.choice((0, 0, 1, 1, 2)))
            sort = [(key, rng.choice(("asc", "desc"))) for key in keys]
            query = [*asked.items(), *(("sort", ":".join(pair)) for pair in sort), ("limit", rng.choice(("3", "50")))]
            expected = ordered([image["stored"] for image in catalogue if listed(image, who, asked)], sort)
            assert await all_pages(images, who, query) == expected, (who.project, query)
            filled += bool(expected)
        assert filled > 75


@pytest.mark.parametrize("direction", ["asc", "desc"])
@pytest.mark.parametrize("asked", [{}, {"name": "a"}, {"disk_format": "raw", "size_min": "2"}, {"name": "zz"}])
async def test_v1_sorts_the_visible_images_by_number(tmp_path, monkeypatch, asked, direction):
    monkeypatch.setattr(plans, "SAMPLE_KEYS_MIN", 3)
    with opened(tmp_path, LIMITS) as images:
        catalogue = await fill_at_random(images, random.Random(1))
        expected = [image["number"] for image in catalogue if listed(image, ME, asked | {"member_status": "all"})]
        query = asked | {"sort_key": "id", "sort_dir": direction, "limit": "4"}
        found = []
        while page := await pages.read_full_page(images, ME, v1_query.parse(query.items(), ME, LIMITS)):
            found += [image["number"] for image in page]
            query["marker"] = str(found[-1])
        assert found == sorted(expected, reverse=direction == "desc")


@pytest.mark.parametrize("asked", [("visibility", "private"), ("owner", "yours"), ("status", "deactivated")])
async def test_an_image_is_found_by_the_values_of_its_access_cap(tmp_path, asked):
    image = random_image(random.Random(1), 1) | {"os_hidden": False, "members": {}, "listed_in": ["fra"]}
    image |= {"visibility": "public", "owner": "theirs", "status": "active"}
    with opened(tmp_path, LIMITS) as images:
        with images.store.transaction() as txn:
            images.catalogue.advance(txn, (1, 0))
            images.catalogue.put_bootstrapped(txn, image)
            cap = access_caps.cap_of(image | dict([asked]), 1) | {"epoch": {"epoch": 2}}
            txn.put_row(schema.ACCESS_CAPS, key_of(image["uuid"]), cap)
        await images.store.durable()
        assert await all_pages(images, ME if asked[0] == "owner" else ADMIN, [asked]) == [image["uuid"]]


async def test_images_are_found_by_the_status_that_they_show(tmp_path: Path) -> None:
    async with running(tmp_path) as zone:
        staged, _ = await zone.create(name="staged"), await zone.create(name="queued")
        headers = {"Content-Type": "application/octet-stream"}
        assert await zone.status("PUT", f"{staged['self']}/stage", data=b"x", headers=headers) == 204
        for order in ("created_at", "size"):  # by an index, and sorted in memory
            found = [
                await zone.names(f"?status={status}&sort={order}:asc,name:asc") for status in ("uploading", "queued")
            ]
            assert found == [["staged"], ["queued"]]
        assert await zone.names("?size_min=1") == ["staged"]
