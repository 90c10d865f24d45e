"""Detects data stores that share their storage. A *place* is one pool, bucket, container or directory.

Names and addresses don't reveal that, so each zone reports IDs that it has read from its data stores. Two data stores
are one place if they have an ID in common. An empty ID stands for a part of a store that could not be identified.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import islice

from raftreg.model.recovery_points import zones_sharing_storage
from raftreg.state.encoding.tables import SERVERS, View, prefix_end, unpack
from raftreg.state.queries import is_retired
from raftreg.state.schema import Image, Location, NewLocation, Place, Places

PLACES = SERVERS + b"p"  # zone: its places by store

_SHARERS_MAX = 256
_UNKNOWN: Place = {"ids": [""], "is_used": False}
_ADOPTED = re.compile(r"\.(?:owned|borrowed)\.(.+)")
_Copy = Location | NewLocation


def places_of(view: View, zone: str | None) -> Places:
    row = view.get(PLACES + zone.encode()) if zone else None
    return {} if row is None else unpack(row)


def places_unless_retired(view: View, zone: str) -> Places:
    """Return the storage IDs of each data store of a zone, or none if the zone is retired.

    Sharing storage with a retired zone is no risk, since that zone can't be lost any more.
    """
    places = places_of(view, zone)
    return places if places and not is_retired(view, zone) else {}


def merge_reported(old: Places, reported: dict[str, list[str] | None], stores_max: int) -> Places:
    """Merge the storage IDs that a zone has reported into its `old` ones, and return the result.

    In `reported`, None stands for a data store that does not respond. Stores that the zone no longer uses are kept up
    to `stores_max`, since locations may still name them.
    """
    new: Places = {
        store: {"ids": ids or old.get(store, _UNKNOWN)["ids"], "is_used": True} for store, ids in reported.items()
    }
    unused = [store for store in old if store not in new]
    for store in unused[: stores_max - len(new)]:
        new[store] = {"ids": old[store]["ids"], "is_used": False}
    return new


def sharers(view: View, zone: str, places: Iterable[Place]) -> Iterator[str]:
    """Yield the other unretired zones that have, or had, a data store in the same storage as one of `places`."""
    ids = {place_id for place in places for place_id in place["ids"] if place_id}
    encoded_ids = [place_id.encode() for place_id in ids]
    for key, row in view.scan(PLACES, prefix_end(PLACES)):
        other = key.removeprefix(PLACES).decode()
        if other == zone or not any(encoded in row for encoded in encoded_ids) or is_retired(view, other):
            continue
        if any(ids.intersection(place["ids"]) for place in unpack(row).values()):
            yield other


def all_sharers(view: View) -> list[str]:
    """Return up to `_SHARERS_MAX` unretired zones that share storage with another zone, which is a rare mistake."""
    sharing = _sharing(tuple(view.scan(PLACES, prefix_end(PLACES))))
    return list(islice((zone for zone in sharing if not is_retired(view, zone)), _SHARERS_MAX))


@lru_cache(maxsize=1)
def _sharing(rows: tuple[tuple[bytes, bytes], ...]) -> list[str]:
    return zones_sharing_storage({key.removeprefix(PLACES).decode(): unpack(row) for key, row in rows})


def _place(view: View, location: _Copy) -> Place:
    return places_of(view, location["zone"]).get(location["store"], _UNKNOWN)


def _is_same_place(first: Place, second: Place) -> bool:
    return any(place_id and place_id in second["ids"] for place_id in first["ids"])


def _have_same_name(first: _Copy, second: _Copy) -> bool:
    """Return whether two locations are imported objects with the same object name: NAME in the key `DIGITS.owned.NAME`
    or `DIGITS.borrowed.NAME`.
    """
    first_match, second_match = (_ADOPTED.match(copy["key"].partition("..")[0], 32) for copy in (first, second))
    return first_match is not None and second_match is not None and first_match[1] == second_match[1]


def is_same_object(view: View, first: _Copy, second: _Copy) -> bool:
    """Return whether two locations are known to refer to the same imported object in the same storage."""
    return _have_same_name(first, second) and _is_same_place(_place(view, first), _place(view, second))


def find_duplicate(view: View, new: _Copy, present: Iterable[_Copy]) -> _Copy | None:
    """Return the location in `present` that refers to the same stored object as `new`, or None.

    Only locations in another data store, which is still in use, are considered.
    """
    others = (copy for copy in present if (copy["zone"], copy["store"]) != (new["zone"], new["store"]))
    return next((copy for copy in others if is_same_object(view, copy, new) and _place(view, copy)["is_used"]), None)


def without_duplicates(view: View, new: Iterable[NewLocation], present: list[Location]) -> list[NewLocation]:
    """Return the `new` locations, except duplicates: objects that another data store in `present` or `new` already
    has.
    """
    kept: list[NewLocation] = []
    for location in new:
        if not find_duplicate(view, location, (*present, *kept)):
            kept.append(location)
    return kept


def independent_copies(view: View, image: Image, home: str | None) -> list[Location]:
    """Return the image's active locations in unretired zones, without those that share storage with another zone's
    copy.

    Among zones that share storage, one keeps its locations, preferably `home`. Imported objects with the same name are
    assumed to share storage while the storage of either is unknown.
    """
    independent: list[Location] = []
    for location in sorted(image["locations"], key=lambda location: location["zone"] != home):
        if location["status"] != "active" or not location["zone"] or is_retired(view, location["zone"]):
            continue
        if not any(
            other["zone"] != location["zone"] and _may_share_storage(view, other, location) for other in independent
        ):
            independent.append(location)
    return independent


def independent_remote_copies(view: View, image: Image, home: str | None) -> Iterator[Location]:
    """Yield the image's active copies in other, unretired zones that share no storage with its copies in `home`.

    Unlike in `independent_copies`, these copies may share storage with each other.
    """
    at_home = [location for location in image["locations"] if location["zone"] == home]
    for location in image["locations"]:
        if location not in at_home and location in independent_copies(
            view, image | {"locations": [*at_home, location]}, home
        ):
            yield location


def _may_share_storage(view: View, first: Location, second: Location) -> bool:
    place = _place(view, first)
    other = _place(view, second)
    return _is_same_place(place, other) or ("" in (*place["ids"], *other["ids"]) and _have_same_name(first, second))
