"""The leader's part of copying an image into a data store of this zone.

The leader admits one copy per image and store at a time, and adds the finished copy's location to the image.
"""

from typing import ClassVar, cast

import msgspec

from zonegw.access.identity import Identity
from zonegw.blobs.hashes import sha512_of
from zonegw.blobs.ingest import Grant
from zonegw.blobs.ledger.arrivals import Arrivals, Ticket
from zonegw.blobs.remote.expected import Expected
from zonegw.blobs.steps import FINISH_TIMEOUT_S, Handlers, Step
from zonegw.database import prefetched, restrictions, schema
from zonegw.database.store import Txn
from zonegw.errors import Conflict, CopyNotNeeded, Forbidden
from zonegw.images.images import Images
from zonegw.images.sizes import check_locations
from zonegw.images.writes import Changes, Request
from zonegw.records import Image, Location, StoredLocation, UploadRow

_GATEWAY = Request(Identity("zonegw", "", frozenset({"admin"})))


class Totals(msgspec.Struct):
    """Cumulative statistics of the copies from other zones into this zone.

    `image_bytes` is the total size of the images. `link_bytes` is what the successful attempts received over the
    network.
    """

    copies: int = 0
    image_bytes: int = 0
    link_bytes: int = 0


def totals(txn: Txn) -> Totals:
    return Totals(*txn.row(schema.COPY_TOTALS) or ())


class BeginCopy(Step[Grant]):
    """The step that requests permission to copy an image into `store`.

    It raises CopyNotNeeded if the store already has the image or is receiving it.
    """

    ticket: Ticket
    uuid: str
    store: str
    is_prefetched: bool = False


class FinishCopy(Step[None]):
    """The step that adds the location of a finished copy to its image.

    A copy for a client's `request` is bound by the quota. `link_bytes` is the number of bytes received from other
    zones, or None if the source was in this zone.
    """

    patience_s: ClassVar[float] = FINISH_TIMEOUT_S
    changes_image: ClassVar[bool] = True

    ticket: Ticket
    uuid: str
    placed: StoredLocation
    request: Request | None
    link_bytes: int | None


class MakePermanent(Step[None]):
    """The step that turns a prefetched copy into a permanent one at a client's request.

    The copy then counts towards the quota of the image's owner.
    """

    changes_image: ClassVar[bool] = True

    uuid: str
    request: Request


def in_store(image: Image, zone: str, store: str) -> list[Location]:
    return [location for location in image["locations"] if (location["zone"], location["store"]) == (zone, store)]


def has_copy(image: Image, zone: str, store: str) -> bool:
    """Return whether the image has an active (not lost) location in this store of `zone`."""
    return any(location["status"] == "active" for location in in_store(image, zone, store))


def check_copy(image: Image, placed: StoredLocation) -> None:
    """Check that a new copy has the image's size and its strongest known digest. Raises WrongData."""
    size = placed["size"] if image["size"] is None else image["size"]
    expected = Expected(image["uuid"], size, sha512_of(image), image["checksum"], ())
    expected.check(placed["size"], placed["sha512"], placed["md5"])


class CopySteps:
    """The leader's handlers for the steps that begin a copy, finish it, or make a prefetched copy permanent."""

    def __init__(self, images: Images, arrivals: Arrivals) -> None:
        self._images = images
        self._store = images.store
        self._arrivals = arrivals

    def handlers(self) -> Handlers:
        return {BeginCopy: self._begin, FinishCopy: self._finish, MakePermanent: self._make_permanent}

    async def _make_permanent(self, step: MakePermanent) -> None:
        images = self._images
        with self._store.transaction() as txn:
            image = images.find(txn, _GATEWAY.who, step.uuid)
            if (own := prefetched.in_zone(image, images.zone)) is None:
                return
            images.check_changeable(txn, image)
            images.quotas.check_size(txn, image["owner"], own["size"] or 0)
            location = cast("Location", {name: value for name, value in own.items() if name != "prefetched"})
            position = images.append_update(
                txn, step.request, image, Changes(), add_locations=[location], conditional=False
            )
        await images.settle(image, position)

    def _image_to_copy(self, txn: Txn, uuid: str, store: str, is_prefetched: bool) -> Image:
        """Return the image after checking that it needs a copy in `store` and can get one now."""
        images = self._images
        image = images.find(txn, _GATEWAY.who, uuid)
        if has_copy(image, images.zone, store):
            raise CopyNotNeeded(f"store {store} has the image already")
        if image["status"] not in ("active", "deactivated"):
            raise Conflict(f"image {uuid} is {image['status']}, and has no data to copy")
        if is_prefetched:
            return image
        if (restricted := restrictions.restricted_zone(txn, images.zone)) and not restricted.may_copy(image):
            raise Forbidden(restricted.refusal(f"copy image {uuid} until that has a sha512"))
        images.check_changeable(txn, image)
        check_locations(len(image["locations"]) - len(in_store(image, images.zone, store)) + 1)
        return image

    async def _begin(self, step: BeginCopy) -> Grant:
        target = self._images.zone, step.store
        with self._store.transaction(grows=True) as txn:
            self._arrivals.undo_begin(txn, step.ticket)
            image = self._image_to_copy(txn, step.uuid, step.store, step.is_prefetched)
            if self._arrivals.is_writing(txn, step.uuid, step.store):
                raise CopyNotNeeded(f"store {step.store} is already receiving a copy of the image")
            self._arrivals.begin(
                txn, step.ticket, target, UploadRow(uuid=step.uuid, is_copy=True, is_prefetched=step.is_prefetched)
            )
        return Grant(target, dict(image))

    async def _finish(self, step: FinishCopy) -> None:
        images = self._images
        placed = step.placed
        read = self._store.read()
        if (position := self._arrivals.receipt(read, placed["key"])) is not None:
            return await images.settle_again(images.find(read, _GATEWAY.who, step.uuid), position, [placed["key"]])
        with self._store.transaction() as txn:
            is_prefetched = self._arrivals.finish(txn, step.ticket).get("is_prefetched", False)
            image = self._image_to_copy(txn, step.uuid, placed["store"], is_prefetched)
            check_copy(image, placed)  # it may have got its digests since
            if step.request is not None:
                images.quotas.check_size(txn, image["owner"], placed["size"])
            lost = [location["key"] for location in in_store(image, images.zone, placed["store"])]
            new: Location = {**placed, "prefetched": True} if is_prefetched else placed
            position = images.append_update(
                txn,
                step.request or _GATEWAY,
                image,
                Changes(),
                add_locations=[new],
                remove_locations=lost,
                conditional=False,
            )
            self._arrivals.note_position(txn, step.ticket, position)
            if step.link_bytes is not None:
                old = totals(txn)
                sums = old.copies + 1, old.image_bytes + placed["size"], old.link_bytes + step.link_bytes
                txn.set_row(schema.COPY_TOTALS, sums)
        return await images.settle(image, position)
