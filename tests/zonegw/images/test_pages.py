"""Lists of a gateway against a model: every image that may be seen and fits, in order, each once over all pages."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.gateway import running
from zonegw import records
from zonegw.access.identity import Identity
from zonegw.config.gateway import Auth, Config
from zonegw.config.limits import Limits
from zonegw.database.catalogue import key_of
from zonegw.database.listing import SORT_CODES
from zonegw.gateway.machine import Machine, open_store
from zonegw.gateway.role import Role
from zonegw.identity.static_tokens import with_implied
from zonegw.images import pages
from zonegw.images.attributes import DEFAULTS
from zonegw.images.images import Images
from zonegw.images.query import parse_query
from zonegw.sync.uplink import Uplink

Image = dict[str, Any]

# Small, so that a few images meet every one of them: pages end early and lists go on in chunks.
LIMITS = Limits(list_turn_max_s=1e-9, list_scan_max=7, list_group_max=3, store_map_size_bytes=1 << 26)
PROJECTS = ("mine", "yours", "theirs")
ME, ADMIN = Identity("u", "mine", with_implied(["member"])), Identity("a", "ops", with_implied(["admin"]))
STATUSES = ("pending", "accepted", "rejected")
NAMES = (None, "", "a", "b", "ab", "ä")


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
    seconds = image["created_at"] // 1_000_000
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
        "tag": value in image["tags"],
        "k": image["properties"].get("k") == value,
        "created_at": {"gt": seconds > 1, "lte": seconds <= 2, "neq": seconds != 2}.get(value.partition(":")[0], False),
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
    config = Config(
        zone="fra", gateway="fra-1", data_dir=tmp_path_factory.mktemp("lists"), listen=("127.0.0.1", 0),
        endpoints=("http://127.0.0.1:1",), auth=Auth(("none",)), limits=LIMITS,
    )  # fmt: skip
    role = Role(config, Uplink(config), Machine(config, open_store(config, sync=False)))
    yield role.images
    role.machine.store.close()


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
