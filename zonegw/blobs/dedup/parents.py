"""Parents: the stored images in which the chunks of a new one are looked for.

They are the project's own, or can be downloaded by every project. So neither the time nor the cost of an upload reveals
anything about the data of another project.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

from zonegw.blobs.ledger import manifests, owners
from zonegw.database import listing
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.store import Txn
from zonegw.records import Image
from zonegw.stores.interface import is_key

# Two of a server, since the last may be of another kind: a snapshot between backups, or another disk format.
_OF_SERVER, _RECENT = 2, 3
# The project's latest images that are searched, and how many in one loop iteration.
_SEARCHED_MAX, _AT_ONCE = 16_384, 128


async def parents_of(rows: Callable[[], Txn], zone: str, store: str, image: Mapping[str, Any]) -> list[str]:
    """The keys of the server's latest images in the store; without any, of its base image and the project's latest."""
    catalogue, owner, properties = Catalogue(), image.get("owner"), image.get("properties") or {}

    def stored(other: Image | None) -> list[str]:
        if other is None or other["status"] != "active":
            return []
        if other["visibility"] not in ("public", "community") and (owner is None or other["owner"] != owner):
            return []
        here = (at for at in other["locations"] if at["zone"] == zone and is_key(at["key"]))
        owned = (at["key"] for at in here if owners.owns(rows(), other, at))
        return [key for key in owned if manifests.is_written(rows(), store, key)]

    async def latest(count: int, server: str | None) -> list[str]:
        found: list[str] = []
        after: bytes | None = None
        for _ in range(0 if owner is None else _SEARCHED_MAX // _AT_ONCE):
            read, scopes = rows(), listing.of_all_zones([listing.owner_scope(str(owner))])
            page = list(islice(listing.walk(read, scopes, "created_at", reverse=True, after=after), _AT_ONCE))
            for _, uuid in page:
                is_likely = len(found) < count and _mentions(read, uuid, server or "active")
                other = catalogue.get(read, uuid) if is_likely else None
                if other is not None and server in (None, other["properties"].get("instance_uuid")):
                    found += stored(other)
            if len(found) >= count or len(page) < _AT_ONCE:
                break
            after = page[-1][0]
            await asyncio.sleep(0)
        return found

    if (server := properties.get("instance_uuid")) and (siblings := await latest(_OF_SERVER, server)):
        return siblings
    base: list[str] = []
    with suppress(ValueError):  # no UUID
        base = stored(catalogue.get(rows(), properties.get("base_image_ref") or ""))
    return list(dict.fromkeys(base + await latest(_RECENT, None)))


def _mentions(read: Txn, uuid: str, text: str) -> bool:
    """Far quicker than decoding the image."""
    rows = (read.get(table, key_of(uuid)) or b"" for table in ("catalogue", "overlay"))
    return any(text.encode() in row for row in rows)
