"""Catalogue and overlay: what readers see while own writes and the registry's changes meet in any order."""

from collections.abc import Callable
from itertools import combinations, product
from typing import Any

import pytest

from tests.harness.database.catalogue import UUID, DrivenCatalogue, image, update
from zonegw.database import listing, overlay, schema
from zonegw.database.catalogue import key_of
from zonegw.database.store import Store, Txn
from zonegw.records import Image, Location, Patch

OTHER = "00000000-0000-4000-8000-00000000000b"


def create(position: int, made: Image) -> Patch:
    return {"position": position, "state": "pending", "time": 5, "kind": "create", "image": made}


@pytest.fixture
def side(store: Store) -> DrivenCatalogue:
    return DrivenCatalogue(store)


def test_a_pending_create_is_seen_until_the_feed_has_brought_it(side: DrivenCatalogue) -> None:
    side.add_patch(create(1, image(0, number=None)))
    assert side.seen() == image(0, number=None) | {"parked": False}
    side.ack(1, 10, image(1, number=70))
    assert (side.seen() or {})["number"] == 70
    assert side.overlaid()
    side.change(10, image(1, number=70))
    assert side.seen() == image(1, number=70)
    assert not side.overlaid()


def test_the_feed_may_be_faster_than_the_ack(side: DrivenCatalogue) -> None:
    side.add_patch(create(1, image(0)))
    side.change(10, image(1))
    side.change(12, image(2, name="other side"))
    side.ack(1, 10, image(1))
    assert (side.seen() or {})["name"] == "other side"
    assert not side.overlaid()


def test_pending_writes_still_apply_over_changes_of_others(side: DrivenCatalogue) -> None:
    side.change(1, image(1))
    side.add_patch(update(1, name="mine"))
    side.change(5, image(2, name="theirs", min_ram=3))
    assert ((side.seen() or {})["name"], (side.seen() or {})["min_ram"]) == ("mine", 3)


def test_an_acked_write_is_not_applied_over_a_later_one_of_another_side(side: DrivenCatalogue) -> None:
    side.change(1, image(1))
    side.add_patch(update(1, name="mine"))
    side.ack(1, 5, image(2, name="mine"))
    side.change(6, image(3, name="theirs"))
    assert (side.seen() or {})["name"] == "theirs"
    assert not side.overlaid()


def test_an_acked_write_stays_visible_while_the_feed_lags(side: DrivenCatalogue) -> None:
    side.change(1, image(1))
    side.add_patch(update(1, name="one"))
    side.add_patch(update(2, name="two"))
    side.ack(1, 8, image(2, name="one"))
    side.change(3, image(1))
    assert (side.seen() or {})["name"] == "two"
    side.ack(2, 9, image(3, name="two"))
    side.change(8, image(2, name="one"))
    assert (side.seen() or {})["name"] == "two"
    assert side.overlaid()
    side.change(9, image(3, name="two"))
    assert not side.overlaid()


def test_an_ack_without_its_image_holds_until_the_feed_has_it(side: DrivenCatalogue) -> None:
    side.change(1, image(1))
    side.add_patch(update(1, name="mine"))
    side.ack(1, 5, None)
    side.change(4, image(2, min_ram=1))
    assert (side.seen() or {})["name"] == "mine"
    side.change(5, image(3, name="mine", min_ram=1))
    assert not side.overlaid()


def test_a_deleted_image_stays_deleted_while_the_feed_lags(side: DrivenCatalogue) -> None:
    side.change(1, image(1))
    side.add_patch({"position": 1, "state": "pending", "time": 5, "kind": "delete"})
    assert side.seen() is None
    side.ack(1, 5, None)
    side.change(3, image(2, name="late news"))
    assert side.seen() is None
    side.change(5, None)
    assert side.seen() is None
    assert not side.overlaid()


@pytest.mark.parametrize("ack_steps", list(combinations(range(6), 3)), ids=str)
@pytest.mark.parametrize("has_images", list(product([True, False], repeat=2)), ids=str)
def test_a_deleted_image_never_returns_in_any_order_of_acks_and_changes(side, ack_steps, has_images):
    """The response to a retry has no image if the image is deleted by then."""
    side.add_patch(create(1, image(0)))
    side.add_patch(update(2, name="renamed"))
    side.add_patch({"position": 3, "state": "pending", "time": 5, "kind": "delete"})
    versions = [image(1), image(2, name="renamed"), None]
    responses = [shown if has_image else None for shown, has_image in zip(versions, (*has_images, False), strict=True)]
    acks = enumerate(responses, start=1)
    changes = enumerate(versions, start=1)
    for step in range(6):
        if step in ack_steps:
            revision, shown = next(acks)
            side.ack(revision, revision, shown)
        else:
            side.change(*next(changes))
        assert side.seen() is None
    assert not side.overlaid()


def test_a_delete_by_another_client_wins_over_pending_updates(side: DrivenCatalogue) -> None:
    side.change(1, image(1))
    side.add_patch(update(1, name="mine"))
    side.change(5, None)
    assert side.seen() is None
    side.park(1)
    assert side.seen() is None
    assert not side.overlaid()


def test_after_an_update_is_parked_readers_see_the_registrys_image(side: DrivenCatalogue) -> None:
    side.change(1, image(1, name="theirs"))
    side.add_patch(update(1, name="mine"))
    side.park(1)
    assert (side.seen() or {})["name"] == "theirs"
    assert not side.overlaid()


def test_a_parked_create_stays_readable_with_its_updates_until_the_uuid_is_anothers(side: DrivenCatalogue) -> None:
    side.add_patch(create(1, image(0)))
    side.add_patch(update(2, name="later"))
    side.park(1)
    side.park(2)
    seen = side.seen() or {}
    assert (seen["parked"], seen["name"]) == (True, "later")
    side.change(9, image(1, number=99, name="theirs"))
    assert (side.seen() or {})["name"] == "theirs"


@pytest.mark.parametrize("feed_first", [True, False])
def test_a_parked_create_whose_image_is_registered_hides_nothing(side: DrivenCatalogue, feed_first: bool) -> None:
    side.add_patch(create(1, image(0)))
    side.add_patch(update(2, name="parked too"))
    if feed_first:
        side.change(9, image(1))
    side.park(1)
    side.park(2)
    if not feed_first:
        side.change(9, image(1))
    assert side.seen() == image(1)
    assert not side.overlaid()
    assert side.catalogue.pending_create(side.store.read(), UUID) is None


@pytest.mark.parametrize("feed_first", [True, False])
def test_a_number_leads_to_the_registered_image_if_a_pending_one_has_it_too(
    side: DrivenCatalogue, feed_first: bool
) -> None:
    """A copy of this gateway's database has used the number, and the registry takes it from the first that comes."""
    theirs = image(1, uuid=OTHER)
    steps: list[Callable[[Txn], object]] = [lambda txn: side.catalogue.put_bootstrapped(txn, theirs)]
    steps.insert(feed_first, lambda txn: side.catalogue.add_patch(txn, UUID, create(1, image(0))))
    steps += [
        lambda txn: side.catalogue.add_patch(txn, UUID, update(2, name="later")),
        lambda txn: side.catalogue.remove_patches(txn, UUID, [2]),
        lambda txn: side.catalogue.remove_patches(txn, UUID, [1]),
    ]
    for step in steps:
        with side.store.transaction() as txn:
            step(txn)
    assert side.seen() is None
    assert side.catalogue.by_number(side.store.read(), 7) == theirs


@pytest.mark.parametrize(
    ("ours", "registered", "same"),
    [
        ({"nonce": 1}, {"nonce": 1, "created_at": 5}, True),  # this gateway's clock is ahead
        ({"nonce": 1}, {"nonce": 2}, False),
        ({"nonce": 1, "number": 7}, {"nonce": 2, "number": 7}, False),  # the gateway was rolled back
        ({"nonce": 1, "number": 7}, {"number": 7, "created_at": 5}, False),
        ({"nonce": 1}, {}, True),  # a restored registry has lost the nonce
        ({"number": 7}, {"number": 7, "created_at": 5}, True),
        ({"number": 7}, {"number": 8}, False),
        ({}, {}, True),
        ({}, {"created_at": 999_999_999}, False),
        ({}, {"created_at": 1_000_000_001}, False),
        ({}, {"home_zone": "ams"}, False),
    ],
)
def test_a_create_is_recognized_by_its_nonce_its_number_or_its_zone_and_time(
    ours: dict[str, Any], registered: dict[str, Any], same: bool
) -> None:
    pending = image(0, **{"number": None, "created_at": 1_000_000_000} | ours)
    assert overlay.same_create(pending, image(1, **{"created_at": 1_000_000_000} | registered)) == same


def test_the_feed_position_never_goes_back(side: DrivenCatalogue) -> None:
    side.change(5, image(1))
    with pytest.raises(AssertionError, match="would decrease"), side.store.transaction() as txn:
        side.catalogue.advance(txn, (1, 4))
    assert side.catalogue.position(side.store.read()) == (1, 5)


def test_a_bootstrap_merges_by_version_and_drops_missing_images(side: DrivenCatalogue) -> None:
    other = "00000000-0000-4000-8000-00000000000b"
    side.change(5, image(3, name="new"))
    with side.store.transaction() as txn:
        side.catalogue.begin_bootstrap(txn)
        side.catalogue.put_bootstrapped(txn, image(2, name="old"))
        side.catalogue.put_bootstrapped(txn, image(1, uuid=other, number=8))
    assert (side.seen() or {})["name"] == "new"
    with side.store.transaction() as txn:
        assert side.catalogue.find_unseen(txn, b"", 100) == ([], None)
        side.catalogue.begin_bootstrap(txn)
        side.catalogue.put_bootstrapped(txn, image(3, name="new"))
        doomed, after = side.catalogue.find_unseen(txn, b"", 100)
        assert (len(doomed), after) == (1, None)
        for key in doomed:
            assert [image["uuid"] for image in side.catalogue.forget(txn, key)] == [other]
    side.check()


def test_a_repeated_answer_does_not_turn_versions_of_others_into_own_ones(side: DrivenCatalogue) -> None:
    """The answer to a retry shows the image as it is now, with what others did since our write."""
    side.add_patch(create(1, image(0)))
    side.add_patch(update(2, name="ours"))
    now = image(3, name="theirs", attribute_versions={"name": 3, "min_ram": 2})
    with side.store.transaction() as txn:
        side.catalogue.acknowledge(txn, UUID, 1, 1, 1, now)
    assert side.catalogue.base_for(side.store.read(), UUID, 0, ["name"]) == 0


def test_a_repeated_answer_does_not_turn_own_versions_into_those_of_others(side: DrivenCatalogue) -> None:
    """The image was changed elsewhere since: what we changed before must not look like somebody else's change."""
    side.add_patch(create(1, image(0)))
    side.add_patch(update(2, name="ours"))
    side.add_patch(update(3, name="ours again"))
    now = image(3, name="ours", attribute_versions={"name": 2, "min_ram": 3})
    with side.store.transaction() as txn:
        side.catalogue.acknowledge(txn, UUID, 1, 1, 1, now)
        side.catalogue.acknowledge(txn, UUID, 2, 2, 2, now)
    assert side.catalogue.base_for(side.store.read(), UUID, 0, ["name"]) == 3


@pytest.mark.parametrize(
    ("changed", "own", "base", "attributes", "expected"),
    [
        ({}, [], 3, ["name"], 9),
        ({"name": 3}, [], 3, ["name"], 9),
        ({"name": 5}, [], 3, ["name"], 3),
        ({"name": 5}, [5], 3, ["name"], 9),
        ({"name": 5, "tags": 6}, [5], 3, ["name", "tags"], 3),
        ({"name": 5, "tags": 6}, [5], 3, ["name"], 9),
        ({"name": 5, "tags": 6}, [5, 6], 0, ["name", "tags"], 9),
        ({"*": 5, "tags": 6}, [], 3, ["name"], 3),
        ({"*": 2, "tags": 6}, [], 3, ["name"], 9),
    ],
)
def test_the_base_version_advances_only_over_own_changes(
    changed: dict[str, int], own: list[int], base: int, attributes: list[str], expected: int
) -> None:
    registered = image(9, attribute_versions=changed)
    assert overlay.base_version(registered, own, base, attributes) == expected


@pytest.mark.parametrize(
    ("revision", "epoch_version", "own_before", "own", "base", "expected"),
    [
        (20, None, [], [], 8, 9),  # not changed in the epoch: version 9 is all that there was
        (20, None, [], [], 3, 3),  # somebody changed it at 5, before the epoch, and was not seen
        (20, None, [5], [], 3, 9),  # it was the zone itself
        (40, 7, [], [], 8, 9),  # 8 counts what was lost; 7 was seen, and 5 with it
        (40, 4, [], [], 8, 4),  # the change at 5 is of this epoch: a conflict
        (40, 4, [], [5], 8, 9),  # unless it was a write that is offered again
        (40, 4, [5], [], 8, 4),  # own version 5 of the lost time line is not this 5
        (40, None, [], [], 8, 1),  # made in this epoch
    ],
)
def test_a_base_version_of_an_earlier_epoch_is_at_most_the_images_version_when_this_one_began(
    side: DrivenCatalogue,
    revision: int,
    epoch_version: int | None,
    own_before: list[int],
    own: list[int],
    base: int,
    expected: int,
) -> None:
    """The epoch began with revision 30; `name` was changed last at version 5, of 9."""
    noted = {} if epoch_version is None else {"epoch_version": epoch_version}
    registered = image(9, revision=revision, attribute_versions={"name": 5}, **noted)
    side.change(revision, registered)
    with side.store.transaction() as txn:
        row = overlay.empty() | {"own_before": own_before, "own_versions": own}
        txn.put_row("overlay", key_of(UUID), row)
        assert side.catalogue.base_for(txn, UUID, base, ["name"], older_than_revision=30) == expected
    assert side.catalogue.base_for(side.store.read(), OTHER, base, ["name"], older_than_revision=30) == 1


def test_own_versions_of_an_epoch_that_ended_are_remembered_as_such(side: DrivenCatalogue) -> None:
    for position in (1, 2):
        side.add_patch(update(position, name="ours"))
    with side.store.transaction() as txn:
        side.catalogue.acknowledge(txn, UUID, 1, 9, 3, image(3))
        side.catalogue.forget_epoch(txn, b"", 99)
        row = txn.row(schema.OVERLAY, key_of(UUID))
    assert (row["own_versions"], row["own_before"]) == ([], [3])


def test_a_restored_patch_comes_before_later_ones_and_adds_no_location_twice(side: DrivenCatalogue) -> None:
    place: Location = {
        "key": "k", "zone": "fra", "store": "default", "size": 1, "md5": None, "sha512": None, "status": "active",
    }  # fmt: skip
    side.change(1, image(1, name="old", locations=[place]))
    side.add_patch(update(7, name="later"))
    again = update(3, name="earlier") | {"time": 3, "add_locations": [place]}
    for _ in range(2):
        with side.store.transaction() as txn:
            side.catalogue.restore_patch(txn, UUID, again)
        side.check()
    seen = side.seen()
    assert seen is not None
    assert (seen["name"], seen["locations"]) == ("later", [place])
    assert side.catalogue.pending_positions(side.store.read(), UUID, 0, 9) == [3, 7]


def test_index_places_sort_as_their_values() -> None:
    names = [None, "", "a", "a\x01", "aa", "b", "ä"]
    places = [listing.sort_position(image(name=name), "name") for name in names]
    assert places == sorted(places)
    sizes = [None, 0, 1, 255, 256, 2**40]
    assert [listing.sort_position(image(size=s), "size") for s in sizes] == sorted(
        listing.sort_position(image(size=s), "size") for s in sizes
    )
    assert all(len(key) < 511 for key in listing.keys(image(name="ä" * 255, owner="x" * 255)))


# A catalogue by tenant set: of "p" alone.


@pytest.fixture
def narrow(side: DrivenCatalogue) -> DrivenCatalogue:
    return DrivenCatalogue(side.store, owners=("p",))


def test_an_image_that_leaves_the_tenant_set_goes_at_once_without_own_writes(narrow: DrivenCatalogue) -> None:
    narrow.change(1, image(1))
    assert narrow.leave(2) == [image(1)]
    assert (narrow.seen(), narrow.overlaid(), narrow.outside()) == (None, False, 0)


def test_an_image_outside_the_tenant_set_stays_until_its_pending_write_is_answered(narrow: DrivenCatalogue) -> None:
    narrow.change(1, image(1))
    narrow.add_patch(update(1, name="mine"))
    assert narrow.leave(2) == []
    assert (narrow.seen() or {})["name"] == "mine"
    narrow.ack(1, 3, image(3, name="mine", owner="q"))
    assert (narrow.seen() or {})["owner"] == "q"
    assert narrow.heartbeat(3) == [image(3, name="mine", owner="q")]
    assert (narrow.seen(), narrow.overlaid(), narrow.outside()) == (None, False, 0)


def test_an_image_that_comes_back_into_the_set_stays(narrow: DrivenCatalogue) -> None:
    narrow.change(1, image(1))
    narrow.add_patch(update(1, owner="p"))
    narrow.leave(2)
    narrow.ack(1, 3, image(3))
    narrow.change(3, image(3))
    narrow.heartbeat(4)
    assert narrow.seen() == image(3)
    assert (narrow.overlaid(), narrow.outside()) == (False, 0)


def test_a_create_outside_the_tenant_set_is_dropped_once_the_feed_has_passed_its_ack(narrow: DrivenCatalogue) -> None:
    narrow.add_patch(create(1, image(0, owner="q")))
    narrow.ack(1, 10, image(1, owner="q"))
    narrow.heartbeat(9)
    assert narrow.seen() == image(1, owner="q")
    assert narrow.heartbeat(10) == [image(1, owner="q")]
    assert (narrow.seen(), narrow.overlaid(), narrow.outside()) == (None, False, 0)


def test_an_image_outside_the_tenant_set_is_dropped_even_if_the_feed_was_faster_than_the_ack(
    narrow: DrivenCatalogue,
) -> None:
    narrow.add_patch(create(1, image(0, owner="q")))
    narrow.heartbeat(10)
    narrow.ack(1, 10, image(1, owner="q"))
    assert narrow.heartbeat(11) == [image(1, owner="q")]
    assert (narrow.seen(), narrow.overlaid(), narrow.outside()) == (None, False, 0)


def test_a_repeated_answer_that_has_later_changes_stays_until_the_feed_has_them(side: DrivenCatalogue) -> None:
    side.change(90, image(1, revision=90, name="old"))
    side.add_patch(update(1, name="ours"))
    side.ack(1, 100, image(3, revision=120, name="theirs"))
    side.change(100, image(2, revision=100, name="ours"))
    shown = side.catalogue.get(side.store.read(), UUID)
    assert shown is not None
    assert shown["name"] == "theirs"


def test_parked_writes_do_not_keep_an_image_that_left_the_set_in_sight(narrow: DrivenCatalogue) -> None:
    narrow.change(1, image(1))
    narrow.add_patch(update(1, name="mine"))
    narrow.leave(2)
    narrow.park(1)
    narrow.heartbeat(3)
    assert (narrow.seen(), narrow.outside()) == (None, 0)


def test_a_narrower_tenant_set_drops_images_without_pending_writes(narrow: DrivenCatalogue) -> None:
    for owner, left in (("q", None), ("p", None)):
        narrow.change(1, image(1, owner=owner))
        with narrow.store.transaction() as txn:
            narrow.catalogue.forget(txn, key_of(UUID))
        assert narrow.seen() == left
    narrow.change(1, image(1, owner="q"))
    narrow.add_patch(update(1, name="mine"))
    with narrow.store.transaction() as txn:
        narrow.catalogue.forget(txn, key_of(UUID))
    assert (narrow.seen() or {})["name"] == "mine"


def test_a_deleted_uuid_is_remembered_also_if_it_is_the_lowest_or_highest(side: DrivenCatalogue) -> None:
    with side.store.transaction() as txn:
        for digit in "8970f1":
            uuid = f"{digit}0000000-0000-0000-0000-000000000000"
            side.catalogue.remember_deleted(txn, uuid, 2)
            assert side.catalogue.is_used(txn, uuid)
        assert txn.count("deleted") == 2
