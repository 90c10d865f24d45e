"""Substitutes images in tenants' lists while the data of a new build of a public image have not reached this zone.

The list then shows the *predecessor*, which is the build that had the name before, in place of the new build.
"""

import heapq
from collections.abc import Callable, Iterator

from zonegw.access.identity import Identity
from zonegw.database import listing
from zonegw.database.store import Txn
from zonegw.images.images import Images
from zonegw.images.query import ListQuery
from zonegw.records import Image

Entries = Iterator[tuple[bytes, str]]


def substitutes_for(images: Images, who: Identity, query: ListQuery, scopes: list[bytes]) -> dict[str, Image | None]:
    """Return the list's substitutions by UUID: an earlier build to show, or None for a new build that it hides.

    An earlier build is substituted only if it matches the query. A query by UUID or number hides no image.
    """
    found: dict[str, Image | None] = {}
    if listing.PUBLIC not in scopes:
        return found
    for uuid, (image, replaces) in images.predecessors.stand_ins(who).items():
        if query.matches(image) and images.may_list(who, image):
            if query.uuids is None and query.number is None:
                found |= dict.fromkeys(replaces)
            found[uuid] = image
    return found


def read(images: Images, txn: Txn, query: ListQuery, uuid: str) -> Image | None:
    return query.substitutes[uuid] if uuid in query.substitutes else images.catalogue.get_cached(txn, uuid)


def merged(
    entries: Entries, query: ListQuery, place_of: Callable[[Image], bytes], *, reverse: bool, after: bytes | None
) -> Entries:
    """Merge into an index's entries the earlier builds that the list shows in place of new builds.

    They are sorted by the attributes that the client sees.
    """
    if not query.substitutes:
        return entries
    places = ((place_of(image), uuid) for uuid, image in query.substitutes.items() if image is not None)
    due = (entry for entry in places if after is None or (entry[0] < after if reverse else entry[0] > after))
    others = (entry for entry in entries if entry[1] not in query.substitutes)
    return iter(heapq.merge(others, sorted(due, reverse=reverse), reverse=reverse))
