"""The gateway's part of a migration from Glance: it finds Glance's data in its stores, and updates the registry."""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import msgspec

from zonegw.blobs import keys
from zonegw.blobs.in_place import InPlace, MustCopy, locate, readable_size, zone_with
from zonegw.blobs.ledger import owners
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.blobs.places import Places
from zonegw.blobs.stores import OwnStores
from zonegw.config.gateway import Config
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store
from zonegw.errors import NotFound, RegistryRefused
from zonegw.records import Location
from zonegw.sync.takeover import Result as Answer
from zonegw.sync.uplink import Uplink
from zonegw.takeover import copies, findings
from zonegw.takeover.documents import HASHES, OF_DATA, TIMES, WITH_DATA, Document, definition_of, mark_of, unhashed

Item = TypeVar("Item")
Found = TypeVar("Found")
Files = dict[str, dict[str, int | None]]
"""File sizes by store and file name. One lookup for a whole batch is much faster than one for each file."""

# The number of concurrent lookups in the stores, which also serve clients.
_LOOKUPS_MAX = 16
_HIDDEN = "no store of this zone has an object of that name, size and beginning, and Glance shows no locations"
_DEFAULT_REMEDY = "fix that and repeat the command, or give the image up with --waive"
_IN_TRASH = (
    "it was deleted here and its data are kept, so it alone is not finished: finish again when they have expired or "
    "after `zonegw data deleted purge`, with --force if Glance is gone by then"
)
_REMEDIES = {
    "changed_here": findings.CHOOSE,
    "image_deleted": "upload Glance's image under a new UUID, or give it up with --waive",
}


class Offer(msgspec.Struct):
    """An image of Glance that the import command offers to the gateway, with one of these hints to locate its data:

    - `urls`: its locations, with Glance's names of their stores. They cost one request to Glance for each image.
    - `stores`: this zone's stores that match the image's stores in Glance, as the URLs of other images have shown.
    - `hidden`: Glance shows no URLs. An object with the image's UUID and size is used if an earlier import found it, or
      if its first bytes match `head`, the length and SHA-256 hash of the first bytes in Glance.
    - `copy`: the location of data that were copied from Glance.

    With `replace`, Glance's version overrides changes made here. With `accept_data`, Glance's hashes are wrong and are
    left out.
    """

    record: Document
    urls: list[tuple[str, str | None]] | None = None
    stores: list[str] = []
    hidden: bool = False
    head: tuple[int, str] | None = None
    copy: Document | None = None
    replace: bool = False
    accept_data: bool = False


class Exported(msgspec.Struct):
    """Glance's record of an exported image, which the gateway passes to the registry.

    `lend` means that Glance may use the same stored objects, so deleting the image here must not remove them.
    """

    record: Document
    lend: bool


class Ending(msgspec.Struct):
    """An image whose import from Glance is to be finished. `is_lent` means that another image uses its object too."""

    uuid: str
    state: str
    locations: list[Document]
    is_lent: bool


@dataclass
class Result:
    """The gateway's result for one image or namespace of a migration request.

    The outcome `unplaced` means that the command must supply URLs or data, and `refused` is a problem. `stores` maps
    Glance's store names to this zone's, as far as the URLs have revealed them.
    """

    outcome: str = ""
    notes: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    in_place_bytes: int = 0
    stores: dict[str, str] = field(default_factory=dict)
    is_accepted: bool = False

    def take(self, response: Answer) -> "Result":
        if "error" in response:
            names = ", ".join(response["error"].get("attributes", ()))
            reason = response["error"]["message"] + (f" ({names})" if names else "")
            self.notes = [f"{reason}; {_REMEDIES.get(response['error']['code'], _DEFAULT_REMEDY)}"]
            self.outcome = "refused"
            return self
        self.outcome = response["ok"]["outcome"]
        if names := ", ".join(name for name in response["ok"]["differs"] if name not in (*TIMES, *OF_DATA)):
            self.notes.append(f"the catalogue has this image already, and keeps its own {names}")
        return self


async def for_each(work: Callable[[Item], Awaitable[Found]], items: Sequence[Item]) -> list[Found]:
    results: list[Found] = []
    for start in range(0, len(items), _LOOKUPS_MAX):
        results += await asyncio.gather(*map(work, items[start : start + _LOOKUPS_MAX]))
    return results


def namesake(key: str) -> str:
    """Return the name of the object behind a data key, in lower case and without any suffix that starts with `..`.

    For objects of Glance and Nova, this is the UUID of the image for which they were created.
    """
    return keys.name_of(key).partition("..")[0].lower()


class ZoneTakeover:
    """Carries out the gateway's side of the `zonegw glance` commands. Each method is safe to repeat.

    Methods can raise RegistryAway, RegistryRefused, or DataUnavailable if a data store is down.
    """

    def __init__(
        self,
        config: Config,
        store: Store,
        catalogue: Catalogue,
        own: OwnStores,
        garbage: Garbage,
        uplink: Uplink,
        places: Places,
    ) -> None:
        self._places = places
        self._zone = config.zone
        self._projects = config.projects
        self._certificate_ids = config.certificate_ids
        self._store = store
        self._catalogue = catalogue
        self._own = own
        self._garbage = garbage
        self._uplink = uplink

    # Import.

    async def put(self, offers: list[Offer], *, dry_run: bool) -> list[Result]:
        await self._places.report()  # so that the registry knows the objects that another zone has imported already
        names = [offer.record["uuid"] for offer in offers if offer.urls is None and (offer.stores or offer.hidden)]
        files = {store.name: await store.survey(names) for store in self._own.files() if names}
        prepared = await for_each(partial(self._prepare, files), offers)
        registry = self._uplink.takeover
        if not dry_run and (accepted := [offer.record for offer in offers if offer.accept_data]):
            with self._store.transaction() as txn:
                for record in accepted:
                    findings.accept(txn, record)
            await self._store.durable()
        stale = {offer.record["uuid"] for offer in offers if offer.accept_data and self._has_hashes_of(offer.record)}
        placed = [(item, result) for item, result in prepared if result.outcome != "unplaced"]
        responses = await registry.put([item for item, _ in placed], dry_run=dry_run)
        for (item, result), response in zip(placed, responses, strict=True):
            if _has_new_data(response) or (item["image"]["uuid"] in stale and "ok" in response):
                await self._put_anew(item, result, dry_run=dry_run)
            else:
                result.take(response)
        # No data are copied for an image that the registry won't take.
        unplaced = [(item, result) for item, result in prepared if result.outcome == "unplaced"]
        responses = await registry.put([item for item, _ in unplaced], dry_run=True)
        for (item, result), response in zip(unplaced, responses, strict=True):
            if not self._needs_data(item, response):
                result.notes.clear()
                result.take(response)
        return [result for _, result in prepared]

    def _has_hashes_of(self, record: Document) -> bool:
        image: Any = self._catalogue.registered(self._store.read(), record["uuid"])
        return any(image and record[name] and image[name] == record[name] for name in HASHES)

    async def _put_anew(self, item: Document, result: Result, *, dry_run: bool) -> None:
        """Withdraw an image and import it again, because the size and hashes of an existing image can't change."""
        registry = self._uplink.takeover
        result.outcome = "updated"
        result.notes.append("its data or their hashes have changed, so it is imported anew")
        if dry_run:
            return
        [response] = await registry.withdraw([item["image"]["uuid"]], force="replace" in item)
        if "ok" in response and response["ok"]["outcome"] == "withdrawn":
            result.take(*await registry.put([item]))
        else:
            result.outcome = "refused"
            result.notes = [f"it has other data or hashes here: {findings.CHOOSE}"]

    def _needs_data(self, item: Document, response: Answer) -> bool:
        if "error" in response or "replace" in item:
            return "ok" in response or _has_new_data(response)
        image = self._catalogue.get(self._store.read(), item["image"]["uuid"])
        is_detached = image is not None and image["home_zone"] == self._zone and "changed_here" in image
        return response["ok"]["outcome"] != "exists" and not is_detached

    def _with_catalogue_ids(self, given: Document) -> Document:
        inward = self._projects.inward
        members = {inward(project): member for project, member in given["members"].items()}
        properties = self._certificate_ids.to_catalogue(given["properties"])
        return given | {"owner": inward(given["owner"]), "properties": properties, "members": members, "locations": []}

    async def _prepare(self, files: Files, offer: Offer) -> tuple[Document, Result]:
        """Locate an offered image's data, and return the item to send to the registry and the result so far."""
        given = offer.record
        record = self._with_catalogue_ids(offer.record)
        result = Result()
        result.is_accepted = offer.accept_data or findings.is_accepted(self._store.read(), given)
        record = unhashed(record) if result.is_accepted else record
        if record["status"] in WITH_DATA:
            found = [offer.copy] if offer.copy else await self._locations(files, offer, record, result)
            record["locations"] = found
            if found and found[0]["size"] != record["size"]:
                result.notes.append(f"its size is {record['size']} in Glance; it gets the actual size of its data")
                record["size"] = found[0]["size"]
            damaged = [location for location in found if owners.is_damaged(self._store.read(), location["key"])]
            result.problems += [findings.wrong_hash(location["store"]) for location in damaged if not offer.accept_data]
        item: Document = {"image": record, "mark": mark_of(given)}
        if offer.replace:
            item["replace"] = True
        return item, result

    async def _locations(self, files: Files, offer: Offer, record: Document, result: Result) -> list[Document]:
        uuid = record["uuid"]
        size = record["size"]
        if offer.urls is not None:
            places, reasons = await self._by_urls(offer.urls, record, result)
        elif offer.hidden:
            named = await self._by_name(files, list(filter(self._own.is_shared, self._own.offered)), uuid, size)
            places = [place for place in named if await self._is_proven_match(offer, place)]
            reasons = [] if places else [_HIDDEN]
        else:
            places = await self._by_name(files, offer.stores, uuid, size)
            reasons = []
            if not 0 < len(places) == len(offer.stores):
                result.outcome = "unplaced"
                return []
        if places:
            result.notes += [f"one of its copies is left out: {reason}" for reason in reasons]
            result.in_place_bytes = places[0].size
            return [self._borrowed(uuid, place) for place in places]
        urls = [url for url, _ in offer.urls or ()]
        is_last_offer = offer.urls or offer.head
        earlier = self._earlier_copies(record)
        if earlier:
            return earlier
        if offer.urls == []:
            if not findings.is_empty(offer.record):
                result.problems.append(findings.NO_DATA)
        elif is_last_offer and (zone := await zone_with(self._own, uuid, size, urls)):
            result.notes.append(f"its data are in a store of zone {zone}, whose import adds them")
        else:
            result.outcome = "unplaced"
            result.notes = reasons
        return []

    async def _by_name(self, files: Files, stores: list[str], uuid: str, size: int | None) -> list[InPlace]:
        places = []
        for store in map(self._own.get, stores):
            if size is not None and uuid in files.get(store.name, ()):
                if files[store.name][uuid] == size:
                    places.append(InPlace(store.name, uuid, size))
            elif size is not None and await readable_size(store, uuid) == size:
                places.append(InPlace(store.name, uuid, size))
        return places

    async def _is_proven_match(self, offer: Offer, place: InPlace) -> bool:
        """Return whether an object with the right name and size is proven to hold the image's data.

        The proof is that its first bytes match Glance's or, without those, that an earlier import has used the object.
        """
        if offer.head is None:
            return not offer.replace and self._adopted_as(offer.record["uuid"], place) is not None
        length, wanted = offer.head
        digest = hashlib.sha256()
        try:
            async for piece in self._own.get(place.store).read(place.name, 0, min(length, place.size)):
                digest.update(piece)
        except NotFound:
            return False
        return digest.hexdigest() == wanted

    async def _by_urls(
        self, urls: list[tuple[str, str | None]], record: Document, result: Result
    ) -> tuple[list[InPlace], list[str]]:
        """Resolve Glance's location URLs to objects in this zone's stores.

        Return them, and why other URLs are unusable. A recorded size of 0 is ignored, because older OpenStack releases
        left the size of instance snapshots at 0.
        """
        places = []
        reasons = []
        size = record["size"]
        for url, store in urls:
            place = await locate(self._own, url, store)
            if isinstance(place, MustCopy):
                reasons.append(place.reason)
                continue
            size = size or place.size
            if size != place.size:
                reasons.append(f"the object in store {place.store} has {place.size} bytes, not {size}")
            elif place not in places:
                places.append(place)
                if store and place.name == record["uuid"]:
                    result.stores[store] = place.store
        return places, reasons

    def _own_locations(self, uuid: str) -> list[Location]:
        image = self._catalogue.registered(self._store.read(), uuid)
        return [location for location in (image["locations"] if image else ()) if location["zone"] == self._zone]

    def _adopted_as(self, uuid: str, place: InPlace) -> str | None:
        """Return the data key under which the image already uses this object, if it does."""
        in_store = (
            location["key"]
            for location in self._own_locations(uuid)
            if location["store"] == place.store and keys.is_adopted(location["key"])
        )
        return next((key for key in in_store if keys.name_of(key) == place.name), None)

    def _borrowed(self, uuid: str, place: InPlace) -> Document:
        key = keys.adopted(place.name, is_borrowed=True, seed=f"{self._zone}/{place.store}/{uuid.lower()}")
        key = keys.borrowed(self._adopted_as(uuid, place) or key)
        return {"zone": self._zone, "store": place.store, "key": key, "size": place.size}

    def _earlier_copies(self, record: Document) -> list[Document]:
        read = self._store.read()
        here = self._own_locations(record["uuid"])
        own = [location for location in here if not keys.is_borrowed(location["key"])] or copies.made_for(
            read, record["uuid"]
        )
        return [
            {name: location.get(name) for name in ("zone", "store", "key", "size", "md5", "sha512")}
            for location in own
            if location["status"] == "active"
            and record["size"] in (None, 0, location["size"])
            and record["checksum"] in (None, location["md5"])
        ]

    async def put_metadef(self, name: str, given: Document, *, dry_run: bool, replace: bool) -> Result:
        """Import one namespace of metadata definitions from Glance, and return the outcome.

        Namespaces are global, so another zone may have imported it already. A namespace that differs is overwritten
        only with `replace`, or if it is unchanged since this zone imported it.
        """
        definition = given | ({"owner": self._projects.inward(given["owner"])} if "owner" in given else {})
        try:
            before = await self._uplink.metadef(name)
            had = definition_of(before["definition"]) if before else None
            follows = had is not None and findings.is_imported_namespace(self._store.read(), name, had)
            if had not in (None, definition) and not (replace or follows):
                return Result("kept", ["it differs here, and is kept; `import --replace-metadefs` takes Glance's"])
            if had != definition and not dry_run:
                await self._uplink.set_metadef(name, definition, before["revision"] if before else 0)
                with self._store.transaction() as txn:
                    findings.note_namespace(txn, name, definition)
                await self._store.durable()
        except RegistryRefused as refused:
            return Result("refused", [refused.message])
        if had == definition:
            return Result("unchanged")
        return Result("replaced" if before else "created")

    # Export.

    async def record_exports(self, images: list[Exported]) -> list[Result]:
        items = []
        for image in images:
            record = self._with_catalogue_ids(image.record)
            record["locations"] = [
                {"zone": self._zone, "store": location["store"], "key": keys.borrowed(location["key"])}
                for location in self._own_locations(record["uuid"])
                if image.lend and keys.is_adopted(location["key"])
            ]
            items.append({"image": record, "mark": mark_of(image.record), "exported": True})
        return [Result().take(response) for response in await self._uplink.takeover.put(items)]

    # The end.

    async def withdraw(self, uuids: list[str], *, force: bool, dry_run: bool) -> list[Result]:
        if dry_run:
            return [Result("withdrawn") for _ in uuids]
        return [Result().take(response) for response in await self._uplink.takeover.withdraw(uuids, force=force)]

    async def finish(self, endings: list[Ending], *, dry_run: bool) -> list[Result]:
        """Finish the import of these images, so that this zone owns the objects that they have borrowed from Glance.

        The data of deleted images are listed as garbage first, because nothing refers to them afterwards.
        """
        results = []
        garbage = []
        items: list[tuple[dict[str, Any], Result]] = []
        for ending in endings:
            result = Result("finished")
            results.append(result)
            if (
                ending.state == "deleted"
                and ending.locations
                and self._catalogue.data_keys(self._store.read(), ending.uuid)
            ):
                result.outcome = "in_trash"
                result.problems = [_IN_TRASH]
                continue
            passing = _locations_to_own(ending, result)
            if ending.state == "deleted":
                garbage += passing
            renamed: dict[str, Any] = {location["key"]: keys.owned(location["key"]) for location in passing}
            items.append(({"uuid": ending.uuid, "keys": renamed}, result))
        if not dry_run:
            with self._store.transaction() as txn:
                for item, _ in items:
                    copies.forget(txn, item["uuid"])
                for location in garbage:
                    self._garbage.add(txn, keys.owned(location["key"]), location["store"])
            await self._store.durable()
            responses = await self._uplink.takeover.finish([item for item, _ in items])
            for (_, result), response in zip(items, responses, strict=True):
                result.take(response)
        return results


def _has_new_data(response: Answer) -> bool:
    return "error" in response and response["error"]["code"] == "data_already_there"


def _locations_to_own(ending: Ending, result: Result) -> list[Document]:
    """Return the locations whose objects pass from Glance's ownership to the image's.

    An object that another image may use too stays borrowed, and gets a note in `result`.
    """
    passing = []
    for location in ending.locations:
        if not keys.is_borrowed(location["key"]) or "placed_by" in location:
            continue
        what = f"object {keys.name_of(location['key'])} of store {location['store']}"
        if ending.is_lent or namesake(location["key"]) != ending.uuid.lower():
            result.notes.append(f"{what} may serve another image too, and will never be deleted")
            continue
        passing.append(location)
        if ending.state == "deleted":
            result.notes.append(f"it was deleted here, so {what} is deleted now")
    return passing
