"""A write for which the registry has no room in the image is refused at once; what adds nothing is never too large."""

from pathlib import Path
from typing import Any

import pytest

from raftreg.client.client import Client
from raftreg.state import limits
from raftreg.state.validators.image_rules import (
    IMAGE_RULES,
    LOCATIONS_MAX,
    MEMBER_CHARS_MAX,
    NAME_CHARS_MAX,
)
from tests.harness.gateway import FORMATS, Zone, queued_commands, running, settings
from tests.harness.images_api.imports import stage
from tests.harness.images_api.protections import rules
from tests.harness.state.validation import valid_for_the_registry
from zonegw.access.identity import ACTOR_ROLES_MAX, Identity
from zonegw.config.limits import ITEMS_MAX, NAME_MAX_CHARS, WIDE_ITEMS_MAX
from zonegw.database.store import pack
from zonegw.errors import BodyTooLarge, ConfigError
from zonegw.images import sizes
from zonegw.images.writes import Changes, Request

pytestmark = pytest.mark.slow

WIDE = "\N{GRINNING FACE}"  # four bytes
ALICE = Request(Identity("alice", "demo", frozenset({"member", "reader"})))


def append(zone: Zone, image: dict[str, Any], changes: Changes, **options: Any) -> None:
    """Queue an update as uploads and imports do, without the checks of a request."""
    with zone.gateway.store.transaction() as txn:
        found: Any = zone.gateway.db.catalogue.get(txn, image["id"])
        zone.gateway.images.append_update(txn, ALICE, found, changes, **options)


def location(number: int, store: str = "local") -> dict[str, Any]:
    digests = {"md5": "0" * 32, "sha512": "0" * 128}
    return {"zone": "fra", "store": store, "key": f"{number:032x}", "size": 2**40, **digests, "status": "active"}


async def share(zone: Zone, image: dict[str, Any], project: str) -> int:
    return await zone.status("POST", f"{image['self']}/members", json={"member": project})


def test_the_bounds_are_those_of_the_registry() -> None:
    assert LOCATIONS_MAX == ITEMS_MAX
    assert {NAME_CHARS_MAX, MEMBER_CHARS_MAX} == {NAME_MAX_CHARS}
    assert IMAGE_RULES.image_bytes_max == sizes.ROW_MAX_BYTES
    assert limits.ACTOR_ROLES_MAX == ACTOR_ROLES_MAX


@pytest.mark.parametrize(
    "name", ["name_max_chars", "tag_max_chars", "tags_max", "members_max", "properties_max", "metadata_max_bytes"]
)
def test_a_limit_above_that_of_the_registry_is_an_error(tmp_path: Path, name: str) -> None:
    most = {"chars": NAME_MAX_CHARS, "max": IMAGE_RULES.items_max, "bytes": IMAGE_RULES.metadata_bytes_max}
    highest = most[name.rpartition("_")[2]]
    limits: dict[str, Any] = {name: highest}
    assert getattr(settings(tmp_path, **limits).limits, name) == highest
    limits[name] += 1
    with pytest.raises(ConfigError, match=f"limits.{name} must be a whole number from 1 to {highest}"):
        settings(tmp_path, **limits)


async def test_tags_are_refused_before_the_registry_would_refuse_them(fra: Zone) -> None:
    large = {f"p{number}": "v" * 65_400 for number in range(4)}
    image = await fra.create(**large, **FORMATS)
    statuses = [await fra.status("PUT", f"{image['self']}/tags/{letter * 200}") for letter in "abcd"]
    assert statuses == [204, 204, 413, 413]
    await fra.upload(image, b"data")
    await fra.drained_but_parked()
    assert fra.parked() == []


async def test_an_image_with_everything_at_its_limit_fits_into_the_registry_and_takes_data(
    fra: Zone, client: Client
) -> None:
    """Names of properties and members count twice there."""
    image = await fra.create(name=WIDE * 255, **FORMATS)
    added = [{"op": "add", "path": f"/{n:03}{WIDE * 124}", "value": ""} for n in range(128)]
    assert await fra.patch(image, *added) == 200
    statuses = [await share(fra, image, f"{n:03}{WIDE * 252}") for n in range(40)]
    assert set(statuses) == {200, 413}
    await fra.upload(image, b"data")
    assert await fra.status("POST", f"{image['self']}/actions/deactivate") == 204
    await fra.drained_but_parked()
    assert fra.parked() == []
    registered: Any = await client.get_image(image["id"])
    assert len(pack(registered)) <= sizes.row_bytes(registered)


async def test_the_estimate_covers_members_and_locations_of_the_usual_kind(fra: Zone, client: Client) -> None:
    image = await fra.create(large="v" * 65_000)
    append(fra, image, Changes(set_members={f"{n:064}": {"status": "accepted"} for n in range(ITEMS_MAX - 1)}))
    assert await share(fra, image, "p" * 64) == 200
    append(fra, image, Changes(), add_locations=[location(n) for n in range(ITEMS_MAX)])
    await fra.drained_but_parked()
    assert fra.parked() == []
    registered: Any = await client.get_image(image["id"])
    assert len(pack(registered)) <= sizes.row_bytes(registered)


@pytest.mark.parametrize(
    ("changes", "locations"),
    [
        (Changes({"properties.more": "v" * 6000}), []),
        (Changes({f"properties.{n}": "" for n in range(WIDE_ITEMS_MAX)}), []),
        (Changes({"tags": [str(n) for n in range(WIDE_ITEMS_MAX + 1)]}), []),
        (Changes(set_members={str(n): {} for n in range(WIDE_ITEMS_MAX + 1)}), []),
        (Changes(set_members={f"{n}{WIDE * 250}": {} for n in range(130)}), []),
        (Changes(), [location(n) for n in range(ITEMS_MAX + 1)]),
        (
            Changes(set_members={f"{n}{WIDE * 250}": {} for n in range(70)}),
            [location(n, WIDE * 255) for n in range(ITEMS_MAX)],
        ),
    ],
)
async def test_every_update_is_checked_against_the_image_as_it_is_when_it_is_queued(
    zone: Zone, changes: Changes, locations: list[dict[str, Any]]
) -> None:
    """The image may have grown since an upload with new properties began, or have properties that are hidden."""
    image = await zone.create(**{f"large{number}": "v" * 65_000 for number in range(4)})
    with pytest.raises(BodyTooLarge):
        append(zone, image, changes, add_locations=locations)
    assert len(queued_commands(zone)) == 1


async def test_an_import_for_which_the_image_has_no_location_left_is_refused_at_once(zone: Zone) -> None:
    image = await zone.create(**FORMATS)
    await stage(zone, image, b"data")
    append(zone, image, Changes(), add_locations=[location(n, f"s{n}") for n in range(ITEMS_MAX)])
    assert await zone.status("POST", f"{image['self']}/import", json={"method": {"name": "glance-direct"}}) == 413


async def test_an_image_above_the_limits_of_a_client_can_be_reduced_and_deleted_but_not_grow(tmp_path: Path) -> None:
    async with running(tmp_path, more=rules()) as zone:
        properties: dict[str, Any] = {f"p{n}": "v" * 2000 for n in range(120)}
        image = await zone.create(user="root", owner="demo", protected=True, tags=["t"], **properties)
        assert await zone.status("PUT", f"{image['self']}/tags/more") == 413
        assert await zone.patch(image, {"op": "add", "path": "/more", "value": ""}) == 413
        assert await zone.patch(image, {"op": "remove", "path": "/p0"}) == 200
        assert await zone.status("DELETE", f"{image['self']}/tags/t") == 204
        assert await zone.patch(image, {"op": "replace", "path": "/protected", "value": False}) == 200
        assert await zone.status("DELETE", image["self"]) == 204


async def test_a_write_of_a_user_with_very_many_roles_is_valid_for_the_registry(zone: Zone) -> None:
    who = Identity("alice", "demo", ALICE.who.roles | {f"role{n}" for n in range(100)})
    await zone.gateway.images.create(Request(who), None, {}, {}, [])
    valid_for_the_registry(queued_commands(zone)[0])
