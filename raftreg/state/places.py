"""Places: which data stores of the zones are one pool, bucket, container or directory.

Names and addresses don't tell that, so each zone reports IDs that it has read from its stores. Two stores are one place
if they have an ID in common. An empty ID stands for a part of a store that could not be identified.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import islice

from raftreg.service.recovery_points import zones_sharing_storage
from raftreg.state.queries import is_retired
from raftreg.state.schema import Image, Location, NewLocation, Place, Places
from raftreg.state.tables import SERVERS, View, prefix_end, unpack

LEVEL = 5
"""The feature level from which zones report their places."""
PLACES = SERVERS + b"p"  # zone: its places by store

_SHARERS_MAX = 256
_UNKNOWN: Place = {"ids": [""], "is_used": False}
_ADOPTED = re.compile(r"\.(?:owned|borrowed)\.(.+)")
_Copy = Location | NewLocation


def places_of(view: View, zone: str | None) -> Places:
    row = view.get(PLACES + zone.encode()) if zone else None
    return {} if row is None else unpack(row)


def unless_retired(view: View, zone: str) -> Places:
    """Return the places of a zone that can still be lost."""
    return places if (places := places_of(view, zone)) and not is_retired(view, zone) else {}


def updated(old: Places, reported: dict[str, list[str] | None], stores_max: int) -> Places:
    """Return a zone's places after a report, in which None stands for a store that does not answer. Stores that the
    zone no longer uses stay while there is room: locations may still name them."""
    new: Places = {
        store: {"ids": ids or old.get(store, _UNKNOWN)["ids"], "is_used": True} for store, ids in reported.items()
    }
    for store in [store for store in old if store not in new][: stores_max - len(new)]:
        new[store] = {"ids": old[store]["ids"], "is_used": False}
    return new


def sharers(view: View, zone: str, places: Iterable[Place]) -> Iterator[str]:
    """Yield the other zones that have, or had, one of these places."""
    ids = {one for place in places for one in place["ids"] if one}
    texts = [one.encode() for one in ids]
    for key, row in view.scan(PLACES, prefix_end(PLACES)):
        other = key.removeprefix(PLACES).decode()
        if other == zone or not any(text in row for text in texts) or is_retired(view, other):
            continue
        if any(ids.intersection(place["ids"]) for place in unpack(row).values()):
            yield other


def all_sharers(view: View) -> list[str]:
    """Return zones that share a place with any other. Sharing is a mistake, so they are few."""
    sharing = _sharing(tuple(view.scan(PLACES, prefix_end(PLACES))))
    return list(islice((zone for zone in sharing if not is_retired(view, zone)), _SHARERS_MAX))


@lru_cache(maxsize=1)
def _sharing(rows: tuple[tuple[bytes, bytes], ...]) -> list[str]:
    return zones_sharing_storage({key.removeprefix(PLACES).decode(): unpack(row) for key, row in rows})


def _place(view: View, at: _Copy) -> Place:
    return places_of(view, at["zone"]).get(at["store"], _UNKNOWN)


def _is_one(first: Place, second: Place) -> bool:
    return any(one and one in second["ids"] for one in first["ids"])


def _have_one_name(first: _Copy, second: _Copy) -> bool:
    """Whether both are adopted data, with the key DIGITS.KIND.NAME, and have the same NAME."""
    one, other = (_ADOPTED.match(at["key"].partition("..")[0], 32) for at in (first, second))
    return one is not None and other is not None and one[1] == other[1]


def is_same_object(view: View, first: _Copy, second: _Copy) -> bool:
    """Whether two locations are known to name one adopted object."""
    return _have_one_name(first, second) and _is_one(_place(view, first), _place(view, second))


def twin_of(view: View, new: _Copy, present: Iterable[_Copy]) -> _Copy | None:
    """Return the location in `present` by which another store, which is still in use, has the very same object."""
    others = (at for at in present if (at["zone"], at["store"]) != (new["zone"], new["store"]))
    return next((at for at in others if is_same_object(view, at, new) and _place(view, at)["is_used"]), None)


def without_twins(view: View, new: Iterable[NewLocation], present: list[Location]) -> list[NewLocation]:
    """Return the new locations whose objects neither those `present` nor earlier ones name."""
    kept: list[NewLocation] = []
    for at in new:
        kept += [] if twin_of(view, at, (*present, *kept)) else [at]
    return kept


def separate(view: View, image: Image, home: str | None) -> list[Location]:
    """Return the active locations that count as copies: in each place those of one zone, `home` before the others.
    Objects with one name count once also while the place of either is unknown."""
    found: list[Location] = []
    for at in sorted(image["locations"], key=lambda at: at["zone"] != home):
        if at["status"] != "active" or not at["zone"] or is_retired(view, at["zone"]):
            continue
        if not any(one["zone"] != at["zone"] and _may_be_one(view, one, at) for one in found):
            found.append(at)
    return found


def outside(view: View, image: Image, home: str | None) -> Iterator[Location]:
    """Yield the locations in other zones that are `separate` from those in `home`, whatever they share otherwise."""
    own = [at for at in image["locations"] if at["zone"] == home]
    for at in image["locations"]:
        if at not in own and at in separate(view, image | {"locations": [*own, at]}, home):
            yield at


def _may_be_one(view: View, first: Location, second: Location) -> bool:
    one = _place(view, first)
    other = _place(view, second)
    return _is_one(one, other) or ("" in (*one["ids"], *other["ids"]) and _have_one_name(first, second))


def is_beyond(view: View, image: Image, zone: str | None) -> bool:
    """Whether the image has data in a place that is none of this zone's."""
    own = [] if zone is None or is_retired(view, zone) else places_of(view, zone).values()
    return any(not any(one["is_used"] and _is_one(one, _place(view, at)) for one in own) for at in image["locations"])
