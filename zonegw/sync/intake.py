"""Intake: stores images from the registry in the catalogue, and quarantines those that this gateway can't process.

If an image's new version is quarantined, its last good version stays, with the access rights of the new version
(`registry_images.restricted`). The next version that can be processed replaces both.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from zonegw.config.limits import Limits
from zonegw.database import access_caps, overlay
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.quarantine import REGISTRY, Quarantine, is_caused_by_record, packed
from zonegw.database.store import Store, Txn, unpack, uuid_text
from zonegw.database.table import UuidKey
from zonegw.records import Actor, Image, ImageChange, ImageGone, Location, Position
from zonegw.sync import registry_images

logger = logging.getLogger(__name__)

Step = Callable[[Txn], None]


class DataLifecycle(Protocol):
    """The hooks that keep image data in step with changes of the metadata. `zonegw.copies.lifecycle` implements
    them.
    """

    def image_deleted(self, txn: Txn, image: Image, by: Actor, *, has_namesake: bool) -> None: ...

    def import_undone(self, txn: Txn, image: Image) -> None: ...

    def image_arriving(self, txn: Txn, image: Image, *, in_new_epoch: bool = False) -> Image: ...

    def image_arrived(self, txn: Txn, uuid: str) -> None: ...

    def image_changed(self, txn: Txn, image: Image) -> None: ...

    def locations_removed(self, txn: Txn, image: Image, locations: list[Location]) -> None: ...

    def image_missing(self, txn: Txn, image: Image, *, in_new_epoch: bool = False) -> None: ...

    def resynced(self, *, in_new_epoch: bool) -> None: ...

    def own_delete_done(self, txn: Txn, image: Image) -> None: ...

    def delete_acknowledged(self, txn: Txn, uuid: str) -> None: ...

    def copy_refused(self, txn: Txn, uuid: str, locations: list[Location]) -> bool: ...

    def write_refused(self, txn: Txn, locations: list[Location]) -> None: ...


class Intake:
    """The writer of the registry's images and changes into the catalogue. It quarantines those that can't be
    processed.

    `exceeded_cap` is set when an image arrives that grants more access than its access cap.
    """

    def __init__(
        self, store: Store, catalogue: Catalogue, data: DataLifecycle, quarantine: Quarantine, limits: Limits
    ) -> None:
        self._store = store
        self._catalogue = catalogue
        self._data = data
        self.quarantine = quarantine
        self._limits = limits
        self.exceeded_cap = asyncio.Event()

    def apply_change(self, change: ImageChange, then: Step, *, refetchable: bool = False) -> None:
        """Apply or quarantine an image change. `then` runs in the same transaction, for example to advance the feed
        position. `refetchable` is that of `Store.transaction`.
        """

        def restrict(txn: Txn) -> None:
            if (image := self._restricted(txn, change["uuid"], change["image"], change["position"][1])) is not None:
                self._apply(txn, change | {"image": image, "changed": [], "revision": image["revision"]})

        apply = partial(self._apply, change=change)
        self._apply_or_quarantine(_field(change, "uuid"), change, apply, restrict, then, refetchable=refetchable)

    def apply_changes(self, changes: list[ImageChange], advance: Callable[[Txn, Position], None]) -> None:
        """Apply changes in one transaction, or each in its own if one of them can't be processed."""

        def taken(change: ImageChange) -> Step:
            return lambda txn: advance(txn, change["position"])

        try:
            self._run_in_transaction(*(partial(self._apply, change=change) for change in changes), taken(changes[-1]))
        except Exception as error:
            if not is_caused_by_record(error):
                raise
            for change in changes:
                self.apply_change(change, taken(change))

    def apply_own_change(self, txn: Txn, change: ImageChange, acked: int) -> None:
        """Apply a validated change from a write's response, and acknowledge that pending write, at queue position
        `acked`.
        """
        if change.get("deleted"):
            self._catalogue.acknowledge(txn, change["uuid"], acked, change["revision"], change["version"])
            self._apply(txn, change)
        else:
            self._apply(txn, change, acked)

    def apply_gone(self, message: ImageGone, missing: Callable[[Txn, list[Image]], None], then: Step) -> None:
        """Drop an image that the zone's tenants can no longer see, and pass it to `missing`.

        An image to which this zone has pending writes is dropped later. `then` runs in the same transaction.
        """
        uuid = message["uuid"]

        def leave(txn: Txn) -> None:
            revision = message["position"][1]
            if (last := self._catalogue.registered(txn, uuid)) is not None:
                access_caps.record_hidden(txn, key_of(uuid), last, revision, self._catalogue.shows)
            missing(txn, self._catalogue.leave_tenant_set(txn, uuid, revision))

        self._apply_or_quarantine(uuid, message, leave, lambda txn: self._catalogue.hide(txn, _key(uuid)), then)

    def store_images(self, images: list[Image], revision: int) -> None:
        """Store images of a bootstrap that began at `revision`, unless the catalogue has newer versions.

        All share one transaction. If one of them can't be processed, each gets its own.
        """
        try:
            self._run_in_transaction(*(partial(self._put, image=image) for image in images))
        except Exception as error:
            if not is_caused_by_record(error):
                raise
            for image in images:
                self._put_or_quarantine(image, revision)

    def _put_or_quarantine(self, image: Image, revision: int) -> None:

        def restrict(txn: Txn) -> None:
            if (known := self._restricted(txn, image["uuid"], image, revision)) is not None:
                self._catalogue.put_bootstrapped(txn, known)

        self._apply_or_quarantine(
            _field(image, "uuid"), {"image": image}, partial(self._put, image=image), restrict, lambda txn: None
        )

    def _put(self, txn: Txn, image: Image) -> None:
        registry_images.check(image)
        in_new_epoch = self._catalogue.is_of_another_epoch(txn, key_of(image["uuid"]))
        image = self._data.image_arriving(txn, image, in_new_epoch=in_new_epoch)
        self._remove_locations(txn, image)
        self._catalogue.put_bootstrapped(txn, image)
        self._data.image_arrived(txn, image["uuid"])
        self._compare_with_cap(txn, image)
        self.quarantine.resolve(txn, REGISTRY, key_of(image["uuid"]))

    def _compare_with_cap(self, txn: Txn, image: Image) -> None:
        if access_caps.record_arrival(txn, key_of(image["uuid"]), image):
            txn.after_commit(self.exceeded_cap.set)

    def restore(self, key: bytes, image: Image | None, position: Position) -> None:
        """Replace a quarantined image by the version just fetched from the registry.

        If `image` is None, because the registry has none, or is outside the configured tenants, only the quarantine
        entry is removed.
        """
        if image is None or (registry_images.is_valid(image) and not self._catalogue.shows(image)):
            self._run_in_transaction(lambda txn: self.quarantine.resolve(txn, REGISTRY, key))
            return
        change: ImageChange = {
            "type": "change",
            "kind": "image",
            "position": position,
            "uuid": uuid_text(key),
            "image": image,
            "number": _field(image, "number"),
            "version": _field(image, "version"),
            "revision": _field(image, "revision"),
            "changed": ["locations"],
        }
        self.apply_change(change, lambda txn: None)

    def retry(self) -> int:
        """Process the quarantined images again, for example after an upgrade, and return how many succeeded."""
        waiting = [row for row in self.quarantine.listed(self._store.read()) if row["source"] == REGISTRY]
        return sum(self._retry(unpack(row["data"])) for row in waiting if row["data"] is not None)

    def _retry(self, record: Any) -> bool:
        try:
            if "image" in record:
                image = record["image"]
                record = {"uuid": image["uuid"], "revision": image["revision"], "changed": ["locations"]} | record
            self._run_in_transaction(lambda txn: self._apply(txn, record))
        except Exception as error:
            if not is_caused_by_record(error):
                raise
            return False
        logger.info("image %s was processed and has left the quarantine", record["uuid"])
        return True

    # One image.

    def _apply_or_quarantine(
        self, uuid: Any, record: Any, apply: Step, restrict: Step, then: Step, *, refetchable: bool = False
    ) -> None:
        """Run `apply` for an image's record, and quarantine the record if it causes a failure.

        In that case `restrict` limits access to the last good version; if that fails too, the image is hidden. `then`
        runs in whichever transaction succeeds.
        """
        try:
            return self._run_in_transaction(apply, then, refetchable=refetchable)
        except Exception as error:
            if not is_caused_by_record(error):
                raise
            problem = error
        key = _key(uuid)

        def set_aside(txn: Txn) -> None:
            self.quarantine.put(txn, REGISTRY, key, packed(record), problem)
            then(txn)

        try:
            return self._run_in_transaction(restrict, set_aside)
        except Exception as error:
            if not is_caused_by_record(error):
                raise
        return self._run_in_transaction(lambda txn: self._catalogue.hide(txn, key), set_aside)

    def _run_in_transaction(self, *steps: Step, refetchable: bool = False) -> None:
        with self._store.transaction(reserved=True, refetchable=refetchable) as txn:
            for step in steps:
                step(txn)

    def _apply(self, txn: Txn, change: ImageChange, acked: int | None = None) -> None:
        is_deleted = change.get("deleted", False)
        if is_deleted and self._catalogue.has_successor(txn, change):
            return
        if change.get("withdrawn"):
            self._catalogue.forget_deleted(txn, change["uuid"])
        elif is_deleted:
            self._catalogue.remember_deleted(txn, change["uuid"], self._limits.deleted_uuids_max)
        else:
            if acked is None:
                registry_images.check(change["image"])
            change = change | {"image": self._data.image_arriving(txn, change["image"])}
            if "locations" in change["changed"]:
                self._remove_locations(txn, change["image"])
        deleted = self._catalogue.apply_change(txn, change, acked)
        if deleted is not None and change.get("withdrawn"):
            self._data.import_undone(txn, deleted)
        elif deleted is not None:
            access_caps.record_deleted(txn, key_of(change["uuid"]), deleted, change["revision"])
            create = self._catalogue.pending_create(txn, change["uuid"])
            has_namesake = create is not None and not overlay.same_create(create["image"], deleted)
            self._data.image_deleted(txn, deleted, change.get("actor") or {}, has_namesake=has_namesake)
        elif not is_deleted:
            if acked is None or change["image"]["locations"]:
                self._data.image_arrived(txn, change["uuid"])
            self._data.image_changed(txn, change["image"])
            self._compare_with_cap(txn, change["image"])
        self.quarantine.resolve(txn, REGISTRY, key_of(change["uuid"]))

    def _restricted(self, txn: Txn, uuid: str, record: Any, revision: int) -> Image | None:
        known = self._catalogue.registered(txn, uuid) or self._catalogue.get(txn, uuid)
        if known is None:
            return None
        if self._catalogue.is_of_another_epoch(txn, key_of(uuid)):
            known = known | {"version": 0}
        return registry_images.restricted(known, record, revision)

    def _remove_locations(self, txn: Txn, image: Image) -> None:
        """Report to the data lifecycle which stored locations the new version `image` lacks. Call this before storing
        it.
        """
        removed = self._catalogue.removed_locations(txn, image)
        if removed:
            self._data.locations_removed(txn, image, removed)


def _field(record: Any, name: str) -> Any:
    return record.get(name) if isinstance(record, dict) else None


def _key(uuid: Any) -> UuidKey:
    """Return the catalogue key for `uuid`, or the start of its `repr` if it is not a valid UUID."""
    try:
        return key_of(uuid)
    except (AttributeError, TypeError, ValueError):
        return UuidKey(repr(uuid).encode()[:64])
