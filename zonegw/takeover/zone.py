"""The gateway's part of a take-over: it finds Glance's data in its stores, and talks to the registry."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import msgspec

from zonegw.blobs import keys
from zonegw.blobs.in_place import InPlace, MustCopy, locate, readable_size, zone_with
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.blobs.places import Places
from zonegw.blobs.stores import OwnStores
from zonegw.config.gateway import Config
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store
from zonegw.errors import RegistryRefused
from zonegw.sync.takeover import Result as Answer
from zonegw.sync.uplink import Uplink
from zonegw.takeover import copies
from zonegw.takeover.documents import OF_DATA, TIMES, WITH_DATA, Document, definition_of, mark_of

Item = TypeVar("Item")
Found = TypeVar("Found")
Files = dict[str, dict[str, int | None]]
"""Sizes by store and name. One look for a whole batch takes a fraction of the time of one for each file."""

# Questions to the stores at a time, which also serve clients.
_LOOKUPS_MAX = 16
_HIDDEN = "no store of this zone has an object of that name and size, and Glance shows no locations"


class Offer(msgspec.Struct):
    """An image of Glance. `urls` are those of its data, with Glance's names of their stores. They cost a request for
    each image, so without them the stores are searched for objects with the image's UUID and size: `copies` of them, or
    any number if that is None. `copy` is the location of data that were copied for it."""

    record: Document
    urls: list[tuple[str, str | None]] | None
    copies: int | None
    copy: Document | None = None


class Ending(msgspec.Struct):
    """An unfinished import. `is_lent`: another image has an object that is named after this one."""

    uuid: str
    state: str
    locations: list[Document]
    is_lent: bool


@dataclass
class Result:
    """The outcome `unplaced` asks for URLs or data, and `refused` is a problem."""

    outcome: str = ""
    notes: list[str] = field(default_factory=list)
    in_place_bytes: int = 0

    def take(self, answer: Answer) -> "Result":
        if "error" in answer:
            names = ", ".join(answer["error"].get("attributes", ()))
            self.outcome, self.notes = "refused", [answer["error"]["message"] + (f" ({names})" if names else "")]
            return self
        self.outcome = answer["ok"]["outcome"]
        if names := ", ".join(name for name in answer["ok"]["differs"] if name not in (*TIMES, *OF_DATA)):
            self.notes.append(f"the catalogue has this image already, and keeps its own {names}")
        return self


async def for_each(work: Callable[[Item], Awaitable[Found]], items: Sequence[Item]) -> list[Found]:
    found: list[Found] = []
    for at in range(0, len(items), _LOOKUPS_MAX):
        found += await asyncio.gather(*map(work, items[at : at + _LOOKUPS_MAX]))
    return found


def namesake(key: str) -> str:
    """The UUID after which adopted data are named, if Glance or Nova has named them."""
    return keys.name_of(key).partition("..")[0].lower()


class Zone:
    """Each method can be repeated. All raise RegistryAway, RegistryRefused, and DataUnavailable if a store is down."""

    def __init__(
        self, config: Config, store: Store, catalogue: Catalogue, own: OwnStores, garbage: Garbage, uplink: Uplink,
        places: Places,
    ) -> None:  # fmt: skip
        self._places = places
        self._zone, self._projects = config.zone, config.projects
        self._store, self._catalogue, self._own, self._garbage, self._uplink = store, catalogue, own, garbage, uplink

    # Import.

    async def put(self, offers: list[Offer], *, dry_run: bool) -> list[Result]:
        await self._places.report()  # so that the registry knows the objects that another zone has imported already
        names = [offer.record["uuid"] for offer in offers if offer.urls is None]
        files = {store.name: await store.survey(names) for store in self._own.files() if names}
        prepared, registry = await for_each(partial(self._prepared, files), offers), self._uplink.takeover
        placed = [(item, result) for item, result in prepared if result.outcome != "unplaced"]
        answers = await registry.put([item for item, _ in placed], dry_run=dry_run)
        for (item, result), answer in zip(placed, answers, strict=True):
            if not _has_new_data(answer):
                result.take(answer)
                continue
            result.outcome = "updated"
            result.notes.append("it has other data in Glance now, and is imported anew")
            if not dry_run:
                await registry.withdraw([item["image"]["uuid"]])
                result.take(*await registry.put([item]))
        # No data are copied for an image that the registry won't take.
        unplaced = [(item, result) for item, result in prepared if result.outcome == "unplaced"]
        answers = await registry.put([item for item, _ in unplaced], dry_run=True)
        for (item, result), answer in zip(unplaced, answers, strict=True):
            if not self._needs_data(item["image"]["uuid"], answer):
                result.notes.clear()
                result.take(answer)
        return [result for _, result in prepared]

    def _needs_data(self, uuid: str, answer: Answer) -> bool:
        if "error" in answer:
            return _has_new_data(answer)
        image = self._catalogue.get(self._store.read(), uuid)
        is_detached = image is not None and image["home_zone"] == self._zone and "changed_here" in image
        return answer["ok"]["outcome"] != "exists" and not is_detached

    async def _prepared(self, files: Files, offer: Offer) -> tuple[Document, Result]:
        """The item for the registry, and what is known of its result."""
        given, inward, result = offer.record, self._projects.inward, Result()
        members = {inward(project): member for project, member in given["members"].items()}
        record = given | {"owner": inward(given["owner"]), "members": members, "locations": []}
        if record["status"] in WITH_DATA:
            record["locations"] = found = [offer.copy] if offer.copy else await self._locations(files, offer, result)
            if found and found[0]["size"] != record["size"]:
                result.notes.append(f"its size is {record['size']} in Glance; it gets that of its data")
                record["size"] = found[0]["size"]
        return {"image": record, "mark": mark_of(given)}, result

    async def _locations(self, files: Files, offer: Offer, result: Result) -> list[Document]:
        uuid, size = offer.record["uuid"], offer.record["size"]
        if offer.urls == []:
            result.notes.append(f"it is {offer.record['status']} without data, as in Glance")
            return []
        if offer.urls is None:
            places = [] if offer.copies == 0 else await self._by_name(files, uuid, size)
            if offer.copies is not None and not 0 < len(places) == offer.copies:
                result.outcome = "unplaced"
                return []
            reasons = [] if places else [_HIDDEN]
        else:
            places, reasons = await self._by_urls(offer.urls, size)
        if places:
            result.notes += [f"one of its copies is left out: {reason}" for reason in reasons]
            result.in_place_bytes = places[0].size
            return [self._borrowed(uuid, place) for place in places]
        if not (earlier := self._earlier_copies(offer.record)):
            if zone := await zone_with(self._own, uuid, size, [url for url, _ in offer.urls or ()]):
                result.notes.append(f"its data are in a store of zone {zone}, whose import adds them")
            else:
                result.outcome, result.notes = "unplaced", reasons
        return earlier

    async def _by_name(self, files: Files, uuid: str, size: int | None) -> list[InPlace]:
        places = []
        for store in map(self._own.get, filter(self._own.is_shared, self._own.offered)):
            if size is not None and uuid in files.get(store.name, ()):
                if files[store.name][uuid] == size:
                    places.append(InPlace(store.name, uuid, size))
            elif size is not None and await readable_size(store, uuid) == size:
                places.append(InPlace(store.name, uuid, size))
        return places

    async def _by_urls(self, urls: list[tuple[str, str | None]], size: int | None) -> tuple[list[InPlace], list[str]]:
        """The objects, and why other URLs lead to none. Older releases left the size of instance snapshots at 0."""
        places, reasons = [], []
        for url, store in urls:
            place = await locate(self._own, url, store)
            if isinstance(place, MustCopy):
                reasons.append(place.reason)
            elif (size := size or place.size) != place.size:
                reasons.append(f"the object in store {place.store} has {place.size} bytes, not {size}")
            elif place not in places:
                places.append(place)
        return places, reasons

    def _borrowed(self, uuid: str, place: InPlace) -> Document:
        key = keys.adopted(place.name, is_borrowed=True, seed=f"{self._zone}/{place.store}/{uuid.lower()}")
        return {"zone": self._zone, "store": place.store, "key": key, "size": place.size}

    def _earlier_copies(self, record: Document) -> list[Document]:
        read = self._store.read()
        image = self._catalogue.registered(read, record["uuid"])
        here = [at for at in (image["locations"] if image else ()) if at["zone"] == self._zone]
        own = [at for at in here if not keys.is_borrowed(at["key"])] or copies.made_for(read, record["uuid"])
        return [
            {name: at.get(name) for name in ("zone", "store", "key", "size", "md5", "sha512")}
            for at in own
            if at["status"] == "active"
            and record["size"] in (None, 0, at["size"])
            and record["checksum"] in (None, at["md5"])
        ]

    async def put_metadef(self, name: str, given: Document, *, dry_run: bool, replace: bool) -> Result:
        """Namespaces are global, and another region may have brought this one."""
        definition = given | ({"owner": self._projects.inward(given["owner"])} if "owner" in given else {})
        try:
            before = await self._uplink.metadef(name)
            if before is not None and definition_of(before["definition"]) == definition:
                return Result("unchanged")
            if before is not None and not replace:
                return Result("kept", ["it differs here, and is kept; `import --replace-metadefs` takes Glance's"])
            if not dry_run:
                await self._uplink.set_metadef(name, definition, before["revision"] if before else 0)
        except RegistryRefused as refused:
            return Result("refused", [refused.message])
        return Result("replaced" if before else "created")

    # The end.

    async def withdraw(self, uuids: list[str], *, force: bool, dry_run: bool) -> list[Result]:
        if dry_run:
            return [Result("withdrawn") for _ in uuids]
        return [Result().take(answer) for answer in await self._uplink.takeover.withdraw(uuids, force=force)]

    async def finish(self, endings: list[Ending], *, dry_run: bool) -> list[Result]:
        """The data of deleted images are listed as garbage first: afterwards nothing names them."""
        results, dead = [], []
        items: list[tuple[dict[str, Any], Result]] = []
        for one in endings:
            results.append(result := Result("finished"))
            if one.state == "deleted" and self._catalogue.data_keys(self._store.read(), one.uuid):
                result.outcome, result.notes = "in_trash", ["it is in the trash: finish again when it has left it"]
                continue
            passing = _passing(one, result)
            dead += passing if one.state == "deleted" else []
            renamed: dict[str, Any] = {at["key"]: keys.owned(at["key"]) for at in passing}
            items.append(({"uuid": one.uuid, "keys": renamed}, result))
        if not dry_run:
            with self._store.transaction() as txn:
                for item, _ in items:
                    copies.forget(txn, item["uuid"])
                for at in dead:
                    self._garbage.add(txn, keys.owned(at["key"]), at["store"])
            await self._store.durable()
            answers = await self._uplink.takeover.finish([item for item, _ in items])
            for (_, result), answer in zip(items, answers, strict=True):
                result.take(answer)
        return results


def _has_new_data(answer: Answer) -> bool:
    return "error" in answer and answer["error"]["code"] == "data_already_there"


def _passing(ending: Ending, result: Result) -> list[Document]:
    """The locations whose objects become the image's own. The others get a note."""
    passing = []
    for at in ending.locations:
        if not keys.is_borrowed(at["key"]) or "placed_by" in at:
            continue
        what = f"object {keys.name_of(at['key'])} of store {at['store']}"
        if ending.is_lent or namesake(at["key"]) != ending.uuid.lower():
            result.notes.append(f"{what} may serve another image too, and will never be deleted")
            continue
        passing.append(at)
        if ending.state == "deleted":
            result.notes.append(f"it was deleted here, so {what} is deleted now")
    return passing
