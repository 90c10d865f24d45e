"""Finds the images that still use an object, adopted from another service, that is about to be deleted.

Data that a gateway has written have one key, which belongs to one image. But several keys can refer to one adopted
object: keys of several images, and keys of several zones whose stores are the same storage.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol

from zonegw.blobs import keys
from zonegw.blobs.places import Places
from zonegw.database import restrictions, schema
from zonegw.database.catalogue import key_of
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn, pages, uuid_text
from zonegw.database.subsystem import Database
from zonegw.database.table import StoredTable, UuidKey
from zonegw.records import CopyRef, CopyStanding, Image
from zonegw.stores.interface import NAME_PATTERN, split_place

_NAMES = re.compile(rf"\.(?:owned|borrowed)\.({NAME_PATTERN})".encode())
_is_uuid = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}").fullmatch


class ImageLookupLink(Protocol):
    @property
    def up(self) -> bool: ...

    async def image(self, uuid: str) -> Image | None: ...

    async def standings(self, copies: list[CopyRef]) -> list[CopyStanding]: ...


class User(NamedTuple):
    """Another image whose location has the same object name as data that are about to be deleted.

    `is_certain` is False if it is not known whether both stores are the same storage.
    """

    uuid: str
    zone: str
    store: str
    is_certain: bool


class OtherUsers:
    """Finds other images that use an object adopted from Glance, so that garbage collection doesn't delete it.

    It asks the registry for the image whose UUID is the object's name. Other users can only come from an import. They
    are found by one scan of the catalogue, and then indexed as they arrive.
    """

    def __init__(self, db: Database, places: Places, registry: ImageLookupLink) -> None:
        self._zone = db.config.zone
        self._store = db.store
        self._catalogue = db.catalogue
        self._places = places
        self._registry = registry
        self._by_name: defaultdict[str, set[str]] = defaultdict(set)
        self._resyncs = 0
        self._searched = -1

    def image_arrived(self, txn: Txn, uuid: str) -> None:
        self._index_row(key_of(uuid), txn.get(schema.CATALOGUE, key_of(uuid)) or b"")

    def image_deleted(self, image: Image) -> None:
        """Remove an image whose tombstone has arrived from the index of adopted objects."""
        for name in {_name(location["key"]) for location in image["locations"] if keys.is_adopted(location["key"])}:
            self._by_name[name].discard(image["uuid"])
            if not self._by_name[name]:
                del self._by_name[name]

    def resynced(self) -> None:
        self._resyncs += 1

    def _index_row(self, key: bytes, row: bytes) -> None:
        """Index a catalogue row's image under the names of the adopted objects that it mentions, without decoding the
        row.
        """
        for name in _names_in(row):
            uuid = uuid_text(key)
            if name.lower() != uuid:
                self._by_name[name].add(uuid)

    async def find(self, stores: dict[str, str]) -> dict[str, User]:
        """Return, for each data key whose object another image may use, one such image.

        `stores` maps the keys to their store names. Raises RegistryAway or RegistryRefused if a request fails; none is
        sent while the registry link is down.
        """
        names = {_name(key) for key in stores}
        images = await self._images_using(names) if names else {}
        if self._registry.up:
            images |= {uuid: await self._registry.image(uuid) for uuid in filter(_is_uuid, map(str.lower, names))}
        named: list[tuple[str, str, str, str]] = []
        for image in filter(None, images.values()):
            for location in image["locations"]:
                if not (location["zone"] and keys.is_adopted(location["key"])):
                    continue
                same_name = [key for key in stores if key != location["key"] and _name(key) == _name(location["key"])]
                named += [(key, image["uuid"], location["zone"], location["store"]) for key in same_name]
        if named and self._registry.up:
            await self._places.exchange({zone for _, _, zone, _ in named})
        users = await self._hidden_users(stores, images)
        for key, uuid, zone, store in named:
            is_same = self._places.is_same(stores[key], zone, store)
            if is_same or (is_same is None and key not in users):
                users[key] = User(uuid, zone, store, bool(is_same))
        return users

    async def _hidden_users(self, stores: dict[str, str], images: dict[str, Image | None]) -> dict[str, User]:
        """Return, by data key, a live image that may use the key's object, and that this zone's restriction hides."""
        users: dict[str, User] = {}
        if not self._registry.up or not restrictions.restricted_zone(self._store.read(), self._zone):
            return users
        for key, store in stores.items():
            for uuid in self._candidates(_name(key)):
                if (
                    images.get(uuid) is None
                    and (await self._registry.standings([{"uuid": uuid}]))[0]["standing"] == "live"
                ):
                    users[key] = User(uuid, self._zone, store, is_certain=False)
        return users

    def _candidates(self, name: str) -> list[str]:
        """Return the UUIDs of the images that may use the adopted object `name`."""
        return [*self._by_name.get(name, ()), *filter(_is_uuid, [name.lower()])]

    async def _index_table(self, table: StoredTable[UuidKey, Any]) -> None:
        for rows in pages(self._store.read, table, self._store.limits.list_chunk_rows):
            for key, row in rows:
                self._index_row(key, row)
            await self._store.pause()

    async def _images_using(self, names: set[str]) -> dict[str, Image | None]:
        resyncs = self._resyncs
        if self._searched != resyncs:
            await self._index_table(schema.CATALOGUE)
            await self._index_table(schema.UNSEEN)
        self._searched = resyncs
        images: dict[str, Image | None] = {}
        for name in names:
            for uuid in self._candidates(name):
                with skip_bad_record(f"image {uuid}"):
                    images[uuid] = self._catalogue.registered(self._store.read(), uuid)
        return images


def _names_in(row: bytes) -> Iterator[str]:
    return (name.partition(b"..")[0].decode() for name in _NAMES.findall(row))


def _name(key: str) -> str:
    """Return the key's object name without its directory or container suffix, which may differ in another zone."""
    return split_place(keys.name_of(key))[0]
