"""Finds the images that still use an adopted object which is about to be deleted.

The key of data that a gateway has written is their name, and belongs to one image. But several keys can name one
adopted object: those of several images, and those of several zones whose stores are one place.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple, Protocol

from zonegw.blobs import keys
from zonegw.blobs.places import Places
from zonegw.database.catalogue import key_of
from zonegw.database.quarantine import skipped
from zonegw.database.store import Txn, uuid_text
from zonegw.database.subsystem import Database
from zonegw.records import Image
from zonegw.stores.interface import NAME_PATTERN, split_place

_NAMES = re.compile(rf"\.(?:owned|borrowed)\.({NAME_PATTERN})".encode())
_is_uuid = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}").fullmatch


class Registry(Protocol):
    @property
    def up(self) -> bool: ...

    async def image(self, uuid: str) -> Image | None: ...


class User(NamedTuple):
    """An image that has an object of that name. Unless it `is_certain`, the object may be in another place."""

    uuid: str
    zone: str
    store: str
    is_certain: bool


class OtherUsers:
    """Asks the registry for the image after which an object is named, and knows the others of the catalogue.

    Only an import makes those. They are searched for once, and then noted as they arrive.
    """

    def __init__(self, db: Database, places: Places, registry: Registry) -> None:
        self._store = db.store
        self._catalogue = db.catalogue
        self._places = places
        self._registry = registry
        self._by_name: defaultdict[str, set[str]] = defaultdict(set)
        self._resyncs = 0
        self._searched = -1

    def image_arrived(self, txn: Txn, uuid: str) -> None:
        self._note(key_of(uuid), txn.get("catalogue", key_of(uuid)) or b"")

    def resynced(self) -> None:
        self._resyncs += 1

    def _note(self, key: bytes, row: bytes) -> None:
        """The row is not decoded."""
        for name in _names_in(row):
            if name.lower() != (uuid := uuid_text(key)):
                self._by_name[name].add(uuid)

    async def of(self, stores: dict[str, str]) -> dict[str, User]:
        """The user of each object that has one. `stores` has the store of each key. Raises RegistryAway,
        RegistryRefused while the link is up."""
        names = {_name(key) for key in stores}
        images = await self._naming(names) if names else {}
        if self._registry.up:
            images |= {uuid: await self._registry.image(uuid) for uuid in filter(_is_uuid, map(str.lower, names))}
        named = [
            (key, image["uuid"], at["zone"], at["store"])
            for image in images.values()
            if image is not None
            for at in image["locations"]
            if at["zone"] and keys.is_adopted(at["key"])
            for key in stores
            if key != at["key"] and _name(key) == _name(at["key"])
        ]
        if named and self._registry.up:
            await self._places.exchange({zone for _, _, zone, _ in named})
        found: dict[str, User] = {}
        for key, uuid, zone, store in named:
            is_same = self._places.is_same(stores[key], zone, store)
            if is_same or (is_same is None and key not in found):
                found[key] = User(uuid, zone, store, bool(is_same))
        return found

    async def _naming(self, names: set[str]) -> dict[str, Image | None]:
        after = b""
        resyncs = self._resyncs
        most = self._store.limits.list_chunk_rows
        while self._searched != resyncs and (rows := list(islice(self._store.read().scan("catalogue", after), most))):
            for key, row in rows:
                self._note(key, row)
            after = rows[-1][0] + b"\x00"
            await self._store.pause()
        self._searched = resyncs
        images: dict[str, Image | None] = {}
        for name in names:
            for uuid in (*self._by_name.get(name, ()), *filter(_is_uuid, [name.lower()])):
                with skipped(f"image {uuid}"):
                    images[uuid] = self._catalogue.registered(self._store.read(), uuid)
        return images


def _names_in(row: bytes) -> Iterator[str]:
    return (name.partition(b"..")[0].decode() for name in _NAMES.findall(row))


def _name(key: str) -> str:
    """Without the directory or container, which another zone may number in another way."""
    return split_place(keys.name_of(key))[0]
