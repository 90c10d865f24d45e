"""Operator socket: orphaned data, the scrub, and the retained data of deleted images."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

from aiohttp import web

from raftreg.listeners.request_log import note_effect
from zonegw.access.identity import Identity
from zonegw.blobs import retention
from zonegw.blobs.audit import Orphan
from zonegw.blobs.ledger import trash, unregistered
from zonegw.blobs.retention import Evidence
from zonegw.blobs.subsystem import Blobs
from zonegw.blobs.unconfirmed_deletes import Held
from zonegw.data.store_names import store_name
from zonegw.data.subsystem import DataUseCases
from zonegw.data.undelete import PURGED
from zonegw.database import schema
from zonegw.database.store import uuid_text
from zonegw.errors import BadRequest, Conflict, NotFound, QuotaExceeded, RegistryAway, RegistryRefused
from zonegw.images.images import Images
from zonegw.images.reads import is_uuid
from zonegw.images.writes import Request
from zonegw.operators.app import BATCH_ROWS, Batch, encoded_rows, in_batches, json_object, json_response
from zonegw.records import Image, Location, TrashRow, UnseenRow
from zonegw.sync.uplink import Uplink


class DataHandlers:
    """Handlers with which `zonegw data` manages orphaned data, the trash, this zone's copies and the scrub."""

    def __init__(self, images: Images, blobs: Blobs, data: DataUseCases, registry: Uplink) -> None:
        self._images = images
        self._undelete = data.undelete
        self._trash = blobs.ledger.trash
        self._image_data = data.image_data
        self._registry = registry
        self._blobs = blobs
        self._orphans = blobs.orphans
        self._held = blobs.unconfirmed
        self._scrub = blobs.scrub

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/data/orphans", self.orphans),
            web.post("/data/orphans/delete", self.delete_orphans),
            web.get("/data/deleted", self.deleted),
            web.post("/data/deleted/{image}/undelete", self.undelete),
            web.post("/data/deleted/{image}/purge", self.purge),
            web.post("/data/deleted/release", self.release),
            web.post("/data/copies/{image}/remove", self.remove),
            web.post("/data/scrub", self.scrub),
        ]

    async def orphans(self, request: web.Request) -> web.Response:
        """List the stored data that no image owns. The query may set a minimum age with `older_than_h=HOURS`."""
        text = request.query.get("older_than_h")
        orphans, more = await self._orphans.find(None if text is None else _hours(text))
        return json_response({"orphans": [_orphan(orphan) for orphan in orphans], "more": more})

    async def delete_orphans(self, request: web.Request) -> web.Response:
        """Delete stored data that no image owns. The body has their "keys", and may set "older_than_h"."""
        body = await json_object(request)
        keys = body.get("keys")
        hours = body.get("older_than_h")
        if not isinstance(keys, list) or not all(isinstance(key, str) for key in keys):
            raise BadRequest("keys must be a list of strings")
        deleted = await self._orphans.delete(keys, None if hours is None else _hours(hours))
        note_effect(has_changed=bool(deleted))
        return json_response({"deleted": [_orphan(orphan) for orphan in deleted]})

    async def deleted(self, request: web.Request) -> web.Response:
        """List the deleted images, and the images that a restored registry has lost, whose data this zone retains.

        `images` is the trash, ordered by the end of the retention period. `held` has the deletions that the
        registry has yet to confirm, and `unregistered` the images that the registry has lost. The query may limit
        `images` to one, with `image=UUID`.
        """
        _, held = await self._held.release(None)
        if "image" in request.query:
            trashed = self._trash.get(self._images.store.read(), _uuid(request.query["image"]))
            rows: Iterable[TrashRow] = filter(None, [trashed])
        else:
            rows = self._all_trashed()
        document = {
            "images": await encoded_rows(self._row, rows),
            "held": await encoded_rows(_held, held),
            "unregistered": await encoded_rows(self._unregistered_row, in_batches(self._unseen_keys, b"")),
        }
        return json_response(document)

    def _all_trashed(self) -> Iterator[TrashRow]:
        """Yield each row of the trash once, in the order in which the retention periods end. The reader may pause."""

        def read(after: TrashRow | None) -> Batch[TrashRow | None, TrashRow]:
            return [(row, row) for row in islice(self._trash.all(self._images.store.read(), after), BATCH_ROWS)]

        seen = set()
        for trashed in in_batches(read, None):
            if trashed["image"]["uuid"] not in seen:  # its period may have changed during a pause
                seen.add(trashed["image"]["uuid"])
                yield trashed

    def _unseen_keys(self, after: bytes) -> Batch[bytes, bytes]:
        rows, _ = self._images.store.read().page(schema.UNSEEN, after, BATCH_ROWS)
        return [(key, key) for key, _ in rows]

    def _unregistered_row(self, key: bytes) -> dict[str, Any] | None:
        row = unregistered.row_of(self._images.store.read(), uuid_text(key))
        return _unregistered(row) if row else None

    async def release(self, request: web.Request) -> web.Response:
        """During a partition, free the data of deleted images without waiting for the registry to confirm the deletes.

        Data that may be an image's only copy, or that a rule or a retention period protects, are freed only with the
        body {"confirmed": true}.
        """
        confirmed = (await json_object(request)).get("confirmed") is True
        released, held = await self._held.release(retention.OF_OPERATOR if confirmed else [])
        note_effect(has_changed=bool(released))
        await self._images.store.durable()
        return json_response({"released": await encoded_rows(_held, released), "held": await encoded_rows(_held, held)})

    async def scrub(self, request: web.Request) -> web.Response:
        await self._scrub.begin()
        return json_response(self._scrub.document())

    async def undelete(self, request: web.Request) -> web.Response:
        deleted = _uuid(request.match_info["image"])
        if unregistered.row_of(self._images.store.read(), deleted):
            raise Conflict(
                f"image {deleted} is not deleted: the registry has lost it, and this zone serves it as before"
            )
        with suppress(RegistryAway, RegistryRefused):
            await self._check_quota(deleted)
        image = await self._undelete.undelete(deleted)
        return json_response({"image": image["uuid"], "number": image["number"], "undeleted_from": deleted})

    async def _check_quota(self, uuid: str) -> None:
        """Raise QuotaExceeded if undeleting the image would exceed its project's quota in the registry. Nothing is
        checked while the registry link is down.

        Without this check, the new image would replace the retained copy first, and the registry would refuse the image
        afterwards.
        """
        trashed = self._trash.get(self._images.store.read(), uuid)
        if trashed is None:
            return
        owner = trashed["image"]["owner"]
        if owner is None or not self._registry.up:
            return
        project = await self._registry.project(owner)
        images = project["images"] + 1
        size = project["bytes"] + (trashed["image"]["size"] or 0)
        usage = ((images, project["images_max"]), (size, project["bytes_max"]))
        if any(limit is not None and used > limit for used, limit in usage):
            raise QuotaExceeded(f"project {owner} has no quota left for the image: raise it with `raftreg project set`")

    async def purge(self, request: web.Request) -> web.Response:
        uuid = _uuid(request.match_info["image"])
        store = self._images.store
        deletions = self._blobs.deletions
        if (row := unregistered.row_of(store.read(), uuid)) is None:
            return json_response(self._row(await self._undelete.purge(uuid)))
        with store.transaction() as txn:
            self._blobs.ledger.unregistered.remove(txn, row)
            if trashed := self._trash.get(txn, uuid):
                self._trash.remove(txn, trashed)
            deletions.discard(txn, row["image"], deletions.unused(txn, uuid, row["image"]["locations"]), PURGED)
        await store.durable()
        self._blobs.unseen.wake()
        return json_response(_unregistered(row))

    async def remove(self, request: web.Request) -> web.Response:
        """Remove this zone's copies of an image that is not deleted, even if a replication rule requires them.

        If no zone with another copy responds, and the query lacks `accept_loss`, only respond with {"loss"}.
        """
        operator = Request(Identity("operator", "", frozenset({"admin"})))
        uuid = _uuid(request.match_info["image"])
        if self._trash.get(self._images.store.read(), uuid) is not None:
            raise NotFound(f"image {uuid} is deleted: `zonegw data deleted purge` removes its data")
        image = self._images.find_committed(operator.who, uuid)
        stores = sorted(
            {store_name(location) for location in image["locations"] if location["zone"] == self._images.zone}
        )
        if not stores:
            raise NotFound(f"this zone has no copy of image {uuid}")
        others = sorted({location["zone"] or "" for location in image["locations"]} - {self._images.zone, ""})
        is_asked = bool(others) and "accept_loss" not in request.query  # the only copy is refused anyway
        if is_asked and not await self._blobs.other_copies.is_in_reachable_zone(uuid):
            loss = f"This may be the last copy of image {uuid}: no copy in {', '.join(others)} can be reached."
            note_effect(has_changed=False)
            return json_response({"image": uuid, "loss": loss})
        for store in stores:
            await self._image_data.remove_copy(operator, uuid, store, by_operator=True)
        return json_response({"image": uuid, "stores": stores})

    def _row(self, trashed: TrashRow) -> dict[str, Any]:
        evidence = self._trash.evidence(trashed, is_confirmed=self._registry.up)
        times = {"deleted_us": trashed["since_us"], "left_s": evidence.left_s, "is_last": trash.is_last(trashed)}
        return _describe_image(trashed["image"], trashed["locations"]) | times | _reasons(evidence)


def _unregistered(row: UnseenRow) -> dict[str, Any]:
    return _describe_image(row["image"], row["image"]["locations"]) | _reasons(Evidence("unknown"))


def _describe_image(image: Image, own: list[Location]) -> dict[str, Any]:
    named = {"image": image["uuid"], **{name: image[name] for name in ("number", "name", "owner", "size", "home_zone")}}
    made = {"server": image["properties"].get("instance_uuid"), "created_us": image["created_at"]}
    return named | made | {"has_data": any(location["status"] == "active" for location in own)}


def _reasons(evidence: Evidence) -> dict[str, Any]:
    reasons = retention.reasons(evidence)
    return {
        "reasons": [{"name": reason.name.lower(), "label": reason.label, "until": reason.until} for reason in reasons]
    }


def _held(held: Held) -> dict[str, Any]:
    named = {"image": held.image["uuid"], "name": held.image["name"], "owner": held.image["owner"]}
    return {**named, "size": held.size, "deleted_us": held.deleted_us, "safe": held.is_safe, **_reasons(held.evidence)}


def _orphan(orphan: Orphan) -> dict[str, Any]:
    image = orphan.image
    of_image = {
        "image": image["uuid"] if image else None,
        "number": image["number"] if image else None,
        "name": image["name"] if image else None,
    }
    return {"store": orphan.store, "key": orphan.key, "bytes": orphan.size, "age_s": orphan.age_s, **of_image}


def _hours(value: Any) -> float:
    try:
        return float(value)
    except (TypeError, ValueError):
        raise BadRequest(f"older_than_h must be a number of hours, not {value!r:.40}") from None


def _uuid(text: str) -> str:
    text = text.lower()
    if not is_uuid(text):
        raise NotFound(f"{text!r:.60} is not a UUID")
    return text
