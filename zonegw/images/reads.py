"""Looks up single images in the catalogue, and presents them as a client may see them. Lists are in `pages`."""

import re
from collections.abc import Iterable

from zonegw.access import server_records, visibility
from zonegw.access.identity import Identity
from zonegw.blobs.ledger import trash
from zonegw.blobs.predecessors import Predecessors
from zonegw.database import withdrawals
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.errors import NotFound, Unavailable
from zonegw.images.activity import Activity
from zonegw.records import (
    Image,
)

is_uuid = re.compile("[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}").fullmatch


class ImageReads:
    """The part of `Images` that reads single images, subject to visibility, policy and property protections."""

    def __init__(self, db: Database, activity: Activity, predecessors: Predecessors) -> None:
        config = db.config
        self.store = db.store
        self.catalogue = db.catalogue
        self.zone = config.zone
        self.limits = config.limits
        self.projects = config.projects
        self.certificate_ids = config.certificate_ids
        self.policy = config.policy
        self.protections = config.protections
        self.activity = activity
        self.predecessors = predecessors

    def show(self, who: Identity, uuid: str) -> Image:
        """Return the image as the client `who` sees it. Raises Forbidden, or NotFound if it is missing or invisible."""
        try:
            image = self.find_bootable(who, uuid)
        except NotFound:
            # The server of a lost zone boots from its last copy without an operator, and without the registry.
            last = trash.readable(self.store.committed(), uuid, self.catalogue.now_us()) if is_uuid(uuid) else None
            if last is None or not visibility.may_see(who, last):
                raise
            image = withdrawals.applied(self.store.committed(), last)
        self.policy.require("get_image", who, image)
        return self.readable(who, image)

    def show_numbered(self, who: Identity, number: int) -> Image:
        """Return the image with this image number as `who` sees it. Raises NotFound if it is missing or invisible."""
        txn = self.store.committed()
        image = self.catalogue.by_number(txn, number)
        if image is None:
            self.require_catalogue(txn)
        if image is None or not self.may_list(who, image):
            raise NotFound(f"No image found with ID {number}")
        return self.show(who, image["uuid"])

    def show_written(self, who: Identity, written: Image) -> Image:
        """Return the image for a write's response: its current state, or `written` if it is deleted or invisible.

        An error response would wrongly suggest that the write had failed.
        """
        try:
            return self.show(who, written["uuid"])
        except (NotFound, Unavailable):
            return self.readable(who, self.present(written))

    def find(self, txn: Txn, who: Identity, uuid: str) -> Image:
        """Return the image for a write by `who`, including the properties that `who` may not read.

        Raises NotFound, or Unavailable if this zone has not received the catalogue yet.
        """
        return self.activity.present(txn, self._find_visible(txn, who, uuid))

    def find_committed(self, who: Identity, uuid: str) -> Image:
        """Return the image from the committed view, with all its properties, for a use case that only reads.

        Raises NotFound, or Unavailable if this zone has not received the catalogue yet.
        """
        return self.present(self._find_visible(self.store.committed(), who, uuid))

    def find_bootable(self, who: Identity, uuid: str) -> Image:
        """Return the committed image with this UUID, under its former name if it is served in place of a new build.

        An earlier build of a public image stands in until the new build's data arrive in this zone. If it does so for
        `who`, the result is marked as a stand-in.
        """
        predecessor = self.predecessors.find(who, uuid.lower()) if is_uuid(uuid) else None
        return predecessor or self.find_committed(who, uuid)

    def _find_visible(self, txn: Txn, who: Identity, uuid: str) -> Image:
        image = self.catalogue.get_cached(txn, uuid) if is_uuid(uuid) else None
        if image is None:
            self.require_catalogue(txn)
        if image is None or not visibility.may_see(who, image):
            raise NotFound(f"No image found with ID {uuid}")
        return image

    def require_catalogue(self, txn: Txn) -> None:
        """Raise Unavailable if this zone has not received the catalogue yet. Clients would treat NotFound as final."""
        if self.catalogue.position(txn) is None:
            raise Unavailable("this zone has not received the images from the registry yet")

    def may_list(self, who: Identity, image: Image) -> bool:
        """Return whether visibility and policy allow the image to appear in lists for `who`."""
        return visibility.may_see(who, image) and self.policy.allows("get_image", who, image)

    def readable(self, who: Identity, image: Image) -> Image:
        """Return the image without the properties that protections or `server_records` hide from `who`."""
        properties = self.protections.readable(who, server_records.readable(who, image))
        return image if properties is image["properties"] else image | {"properties": properties}

    def present(self, image: Image) -> Image:
        """Return the image with the status and attributes of its upload or import.

        `image` must just have been read from the committed view.
        """
        return self.activity.present_committed(image)

    def with_local_ids(self, image: Image) -> Image:
        """Return the image with the IDs that this zone's Keystone and Barbican have for its owner and certificate."""
        return self.certificate_ids.to_local(self.projects.to_local(image))

    def catalogue_query(self, pairs: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
        """Translate the local project and certificate IDs in a client's list filters to the catalogue's IDs."""
        return self.certificate_ids.query(self.projects.query(pairs))
