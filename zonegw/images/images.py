"""The use cases with which clients create, update and delete images, and the checks of their requests.

They build on `reads`, which looks images up, and on `writes`, which queues commands for the registry.
"""

import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, cast

from raftreg.model import holds, recovery_points, server_disks
from zonegw.access.identity import Identity
from zonegw.blobs.predecessors import Predecessors
from zonegw.database import rotation, withdrawals
from zonegw.database.subsystem import Database
from zonegw.errors import BadRequest, Conflict, Forbidden, NotFound, OutcomeUnknown
from zonegw.images.activity import Activity
from zonegw.images.attributes import (
    CONTAINER_FORMATS,
    DEFAULTS,
    DISK_FORMATS,
    check_within,
)
from zonegw.images.events import Events
from zonegw.images.quotas import Quotas
from zonegw.images.writes import Changes, DataLifecycle, ImageWrites, Request, WriteSender, uuid_taken
from zonegw.records import Access, Attributes, DeleteImage, Image, Visibility
from zonegw.sync.used_uuids import UsedUuids


class Images(ImageWrites):
    """The gateway's interface to image metadata: it reads images, and validates, authorizes and queues writes."""

    def __init__(
        self,
        db: Database,
        registry: WriteSender,
        data: DataLifecycle,
        activity: Activity,
        quotas: Quotas,
        events: Events | None,
        predecessors: Predecessors,
        used_uuids: UsedUuids,
    ) -> None:
        super().__init__(db, registry, data, activity, quotas, events, predecessors)
        config = db.config
        self._used_uuids = used_uuids
        self._disk_formats = config.disk_formats
        self._formats = {
            "disk_format": tuple(config.disk_formats or DISK_FORMATS),
            "container_format": tuple(config.container_formats or CONTAINER_FORMATS),
        }

    # Use cases.

    async def create(
        self,
        request: Request,
        uuid: str | None,
        attributes: dict[str, Any],
        properties: dict[str, str],
        tags: list[str],
        *,
        numbered: bool = False,
        is_random: bool = False,
    ) -> Image:
        """Create an image. With `numbered`, raises Unavailable while this zone has no free image number.

        Another image may have the `uuid` that a client has chosen. So a connected zone waits briefly for the registry,
        and raises Conflict in that case. `is_random` means that the caller has drawn `uuid`, which needs no check.
        """
        checked = self.check_create(request.who, attributes, properties, tags)
        chosen = None if is_random else uuid
        decision_s = await self._check_unused(chosen) if chosen and request.wait_s is None else None
        # The notifications of a create that the registry may refuse must wait for its decision too.
        queued = request if decision_s is None else replace(request, wait_s=decision_s)
        with self.store.transaction(grows=True) as txn:
            image = self.append_create(
                txn, queued, uuid, checked, properties, tags, numbered=numbered, is_chosen=bool(chosen)
            )
            position = self.queue.highest_position(txn)
        await self.settle(image, position, request)
        if decision_s is not None:
            # Another zone may be creating the same UUID. Without a decision in time, this zone acknowledges alone.
            with suppress(OutcomeUnknown):
                await self._registry.wait_for_result(position, decision_s)
            await self.store.durable()
        return image if request.wait_s is None else self.show_written(request.who, image)

    async def _check_unused(self, uuid: str) -> float | None:
        """Raise Conflict if this zone or the registry knows an image with the UUID.

        Returns how long the create may still wait for the registry's decision, or None if the registry is unreachable.
        That decision alone would be late while other writes fill the queue.
        """
        deadline = time.monotonic() + self._used_uuids.wait_max_s()
        is_used = self.catalogue.is_used(self.store.read(), uuid) or await self._used_uuids.is_used(uuid)
        if is_used:
            raise uuid_taken(uuid)
        return None if is_used is None else max(0.0, deadline - time.monotonic())

    async def update(self, request: Request, uuid: str, changes: Changes) -> Image:
        """Validate and apply `changes`, and return the updated image. Empty changes write nothing."""
        image = self.writable(self.store.read(), request.who, uuid)
        if not changes:
            await self.settle_unchanged()
            return self.readable(request.who, image)
        self.check_update(request.who, image, changes)
        return self.show_written(request.who, await self.change(request, uuid, changes, "modify_image"))

    async def change(self, request: Request, uuid: str, changes: Changes, action: str) -> Image:
        """Apply validated changes if the client may perform `action`, and return the image as it was written."""
        with self.store.transaction(grows=True) as txn:
            image = self.writable(txn, request.who, uuid, action)
            if not request.who.is_admin:
                _check_not_held(image)
            position = self.append_update(txn, request, image, changes)
            written = self.written(txn, image)
        await self.settle(image, position, request)
        return written

    async def activate(self, request: Request, uuid: str, *, active: bool) -> None:
        """Reactivate or deactivate the image. Only administrators can download the data of a deactivated one."""
        action = "reactivate" if active else "deactivate"
        wanted = "active" if active else "deactivated"
        required = "deactivated" if active else "active"
        image = self.writable(self.store.read(), request.who, uuid, action)
        if active and withdrawals.has(self.store.read(), image["uuid"]):
            raise Conflict(
                f"image {uuid} is withdrawn in this zone: an operator must run `zonegw data withdraw --undo`"
            )
        if image["status"] == wanted:
            return await self.settle_unchanged()
        if image["status"] != required:
            raise Forbidden(f"Image status transition from {image['status']} to {wanted} is not allowed")
        await self.change(request, uuid, Changes({"status": wanted}), action)
        return None

    async def add_tag(self, request: Request, uuid: str, tag: str) -> None:
        """Add a tag, unless the image has it."""
        image = self.writable(self.store.read(), request.who, uuid)
        if tag in image["tags"]:
            return await self.settle_unchanged()
        changes = Changes({"tags": [*image["tags"], tag]})
        self.check_update(request.who, image, changes)
        await self.change(request, uuid, changes, "modify_image")
        return None

    async def remove_tag(self, request: Request, uuid: str, tag: str) -> None:
        """Remove a tag. Raises NotFound if the image doesn't have it."""
        image = self.writable(self.store.read(), request.who, uuid)
        if tag not in image["tags"]:
            raise NotFound(f"Image {uuid} has no tag {tag!r}")
        await self.change(request, uuid, Changes({"tags": [t for t in image["tags"] if t != tag]}), "modify_image")

    async def delete(self, request: Request, uuid: str) -> None:
        """Delete the image. Its data are normally removed only after the registry has confirmed, because it may refuse.

        If the registry is unreachable and has certainly never received the image, the image's pending writes can
        usually be withdrawn from the queue instead. Its data then need no confirmation.
        """
        with self.store.transaction() as txn:
            image = self.writable(txn, request.who, uuid, "delete_image")
            self.check_restriction(txn, image, None)
            if image["protected"]:
                raise Forbidden(f"Image {uuid} is protected and cannot be deleted.")
            _check_not_held(image)
            is_rotated = rotation.record_deleted(txn, self.catalogue, image)
            # The registry must learn that a server's last backup was deleted on purpose, or its last copy would stay.
            ends_server = not is_rotated and image["status"] == "active" and recovery_points.names_server(image)
            withdrawn = False
            if not self._registry.available() and not ends_server:
                withdrawn = self._withdraw(txn, image["uuid"])
            if withdrawn:
                self._data.withdrawn(txn, image)
                if self.events:
                    self.events.image_changed(txn, image, None)
            else:
                command: DeleteImage = {
                    "op": "delete_image",
                    "actor": self._actor(request),
                    "image": self._reference(image),
                }
                if is_rotated:
                    command["rotated"] = True
                position = self._append(txn, request, image["uuid"], command)
            self._data.delete_acknowledged(txn, image["uuid"])
        if withdrawn:
            await self.store.durable()
        else:
            await self.settle(image, position, request)

    # Validation and authorization.

    def check_create(
        self, who: Identity, attributes: dict[str, Any], properties: dict[str, str], tags: list[str]
    ) -> Attributes:
        """Validate and authorize the creation of an image, and return its attributes with defaults filled in.

        Raises BadRequest, BodyTooLarge or Forbidden.
        """
        complete = {**DEFAULTS, "owner": who.project} | attributes
        self._check_attributes(who, complete, properties, tags)
        checked = cast("Attributes", complete)
        self._authorize_create(who, checked, properties, attributes.get("visibility", "private"))
        return checked

    def check_update(self, who: Identity, image: Image, changes: Changes) -> Image:
        """Validate and authorize an update, and return the image with its new attributes.

        Raises BadRequest, BodyTooLarge or Forbidden.
        """
        values = changes.set
        after = cast("Image", {**image, **{name: value for name, value in values.items() if name in DEFAULTS}})
        _check_formats_kept(image, after)
        if after["visibility"] != image["visibility"]:
            self._authorize_visibility(who, image, after["visibility"])
        if after["owner"] != image["owner"] and not who.is_admin:
            raise Forbidden("You are not permitted to modify 'owner' on this image")
        written = {n.removeprefix("properties."): v for n, v in values.items() if n.startswith("properties.")}
        removed = [name.removeprefix("properties.") for name in changes.unset]
        self._check_protected(who, image["properties"], written, removed)
        properties = {n: v for n, v in (image["properties"] | written).items() if n not in removed}
        has_data = image["status"] in ("active", "deactivated")
        if not has_data and server_disks.size_in(properties) != server_disks.size_in(image["properties"]):
            raise Forbidden(f"Property '{server_disks.DISK_BYTES}' can be changed only after the image has its data")
        properties = self.protections.readable(who, properties) | written
        before = image | {"properties": self.protections.readable(who, image["properties"])}
        self._check_attributes(who, after, properties, values.get("tags", image["tags"]), before)
        return after

    def check_disk_format(self, name: str | None) -> None:
        """Check that this zone accepts new data in the disk format `name`. Raises BadRequest."""
        if name is not None and self._disk_formats and name not in self._disk_formats:
            raise BadRequest(f"Invalid value {name!r:.80} for disk_format: use one of {', '.join(self._disk_formats)}")

    def _authorize_create(
        self, who: Identity, attributes: Attributes, properties: dict[str, str], requested: Visibility
    ) -> None:
        """Check that `who` may create an image with these attributes and properties. Raises Forbidden.

        `requested` is the visibility that the policy sees. As in Glance, it is `private` if the client gives none.
        """
        image: Access = {"owner": attributes["owner"], "visibility": attributes["visibility"], "members": {}}
        if image["owner"] != who.project and not who.is_admin:
            raise Forbidden(f"You are not permitted to create images owned by '{image['owner']}'")
        self.policy.require("add_image", who, image | {"visibility": requested})
        self._authorize_visibility(who, image, requested)
        if not self.catalogue.shows(image):
            self.check_restriction(self.store.read(), None, image)  # for its more helpful message
            raise Forbidden(f"This zone doesn't serve project {image['owner']}: create the image in another zone")
        self._check_protected(who, (), properties, ())

    def _authorize_visibility(self, who: Identity, image: Access, wanted: Visibility) -> None:
        """Raise Forbidden if `wanted` is `public` or `community` and the policy doesn't let `who` set it."""
        if wanted == "public":
            self.policy.require("publicize_image", who, image, "You are not authorized to publicize images")
        elif wanted == "community":
            self.policy.require("communitize_image", who, image, "You are not authorized to communitize images")

    def _check_protected(
        self, who: Identity, present: Iterable[str], written: Iterable[str], removed: Iterable[str]
    ) -> None:
        refused = self.protections.first_forbidden(who, present, written, removed)
        if refused:
            raise Forbidden(f"Property '{refused}' is protected")

    def _check_attributes(
        self,
        who: Identity,
        attributes: Mapping[str, Any],
        properties: dict[str, str],
        tags: list[str],
        before: Image | None = None,
    ) -> None:
        """Validate the metadata that `who` can see and set against the limits of the zone.

        Part of the limits is reserved for properties that are hidden from this client, so that errors don't reveal
        their number and size. Metadata that exceeded a limit `before` an update may stay, but must not grow.
        """
        hides = not self.protections.reads_all(who)
        check_within(self.limits, attributes, properties, tags, before, self._formats, hides=hides)


def _check_not_held(image: Image) -> None:
    if refusal := holds.refusal(image):
        raise Forbidden(refusal)


def _check_formats_kept(image: Image, after: Image) -> None:
    """Raise Forbidden if an update changes a format of an image whose status is not `queued` or `uploading`.

    The data were inspected for the formats that the image had when they were uploaded.
    """
    for name in ("disk_format", "container_format"):
        if after[name] != image[name] and image["status"] not in ("queued", "uploading"):
            raise Forbidden(f"Attribute '{name}' can be changed only while the image is queued")
