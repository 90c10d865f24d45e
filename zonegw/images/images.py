"""Use cases on image metadata: create, show, update, delete.

A write to an image of this zone is acknowledged once it is in the write-ahead queue, on the disk. A write to an image
of another zone is acknowledged by the registry, and refused while the uplink is down.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, cast
from uuid import uuid4

from raftreg.service import recovery_points, server_disks
from zonegw.access import visibility
from zonegw.access.identity import Identity
from zonegw.access.ownership import require_owner
from zonegw.blobs.ledger import owners, trash
from zonegw.blobs.predecessors import Predecessors
from zonegw.config.limits import WIDE_LEVEL
from zonegw.database import level, overlay, prefetched, replicas, rotation, withdrawals
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.errors import BadRequest, BodyTooLarge, Conflict, Degraded, Forbidden, NotFound, OutcomeUnknown, Unavailable
from zonegw.images.activity import Activity
from zonegw.images.attributes import (
    CONTAINER_FORMATS,
    DEFAULTS,
    DISK_FORMATS,
    OR_RAISE,
    check_narrow,
    check_within,
    narrowed,
)
from zonegw.images.events import Events
from zonegw.images.quotas import Quotas
from zonegw.images.sizes import check_growth
from zonegw.images.turns import Turns
from zonegw.records import (
    Access,
    Actor,
    Attributes,
    Command,
    CreateImage,
    CreatePatch,
    DeleteImage,
    Image,
    ImageReference,
    Location,
    MemberChange,
    Patch,
    PatchState,
    Undeleted,
    UpdateImage,
    UpdatePatch,
    Visibility,
)

is_uuid = re.compile("[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}").fullmatch


class Registry(Protocol):
    """The part of the registry link that writes to images need."""

    def available(self) -> bool: ...

    async def verdict(self, position: int, wait_s: float) -> None: ...

    def wake(self) -> None: ...


class DataLifecycle(Protocol):
    """The hooks that keep image data consistent with this zone's writes. Each runs in the transaction of the write."""

    def delete_acknowledged(self, txn: Txn, uuid: str) -> None: ...

    def data_named(self, txn: Txn, keys: list[str]) -> None: ...

    def withdrawn(self, txn: Txn, image: Image) -> None: ...

    def prefetched_changed(self, txn: Txn, image: Image, location: Location | None) -> None: ...


@dataclass(frozen=True, slots=True)
class Request:
    """The context of a client's request: the client's identity, the request ID, and whether to wait for the registry.

    With `wait_s`, a write waits at most that long for the registry's response. Without it, the zone itself acknowledges
    writes to its own images.
    """

    who: Identity
    request_id: str | None = None
    wait_s: float | None = None


@dataclass(frozen=True, slots=True)
class Changes:
    """The changes that one update makes to an image.

    `set` and `unset` name attributes, `tags` and `properties.NAME`. Members are identified by their project ID.
    """

    set: dict[str, Any] = field(default_factory=dict)
    unset: list[str] = field(default_factory=list)
    set_members: dict[str, MemberChange] = field(default_factory=dict)
    remove_members: list[str] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.set or self.unset or self.set_members or self.remove_members)


class Images:
    """Metadata use cases of one gateway."""

    def __init__(
        self,
        db: Database,
        registry: Registry,
        data: DataLifecycle,
        activity: Activity,
        quotas: Quotas,
        events: Events | None,
        predecessors: Predecessors,
    ) -> None:
        config = db.config
        self.predecessors = predecessors
        self.store = db.store
        self.queue = db.queue
        self.ids = db.ids
        self.catalogue = db.catalogue
        self.zone = config.zone
        self.gateway = config.gateway
        self.limits = config.limits
        self.projects = config.projects
        self.certificate_ids = config.certificate_ids
        self.policy = config.policy
        self.protections = config.protections
        self._registry = registry
        self._data = data
        self.activity = activity
        self.quotas = quotas
        self.events = events
        self._disk_formats = config.disk_formats
        self._list_new_here = config.list_new == "here"
        self._formats = {
            "disk_format": tuple(config.disk_formats or DISK_FORMATS),
            "container_format": tuple(config.container_formats or CONTAINER_FORMATS),
        }
        self._position_at_start = db.queue.highest_position(db.store.read())
        self._narrow_limits = narrowed(config.limits)
        self.turns = Turns(config.limits)

    # Reads.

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

    def find_bootable(self, who: Identity, uuid: str) -> Image:
        """Return the image from the committed view, preferring its form as a predecessor if it is one.

        A predecessor is an earlier build of a public image that stands in until the new build's data arrive. It is
        marked as such, and is found even after its deletion.
        """
        predecessor = self.predecessors.find(who, uuid.lower()) if is_uuid(uuid) else None
        return predecessor or self.find_committed(who, uuid)

    def lists(self, who: Identity, image: Image) -> bool:
        """Return whether visibility and policy allow the image to appear in lists for `who`."""
        return visibility.may_see(who, image) and self.policy.allows("get_image", who, image)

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

    def _find_visible(self, txn: Txn, who: Identity, uuid: str) -> Image:
        image = self.catalogue.shared(txn, uuid) if is_uuid(uuid) else None
        if image is None:
            self.require_catalogue(txn)
        if image is None or not visibility.may_see(who, image):
            raise NotFound(f"No image found with ID {uuid}")
        return image

    def require_catalogue(self, txn: Txn) -> None:
        """Raise Unavailable before the first contact with the registry: clients take NotFound as final."""
        if self.catalogue.position(txn) is None:
            raise Unavailable("this zone has not received the images from the registry yet")

    def show_numbered(self, who: Identity, number: int) -> Image:
        """Return the image with this image number as `who` sees it. Raises the same errors as `show`."""
        txn = self.store.committed()
        image = self.catalogue.by_number(txn, number) or self.predecessors.by_number(who, number)
        if image is None:
            self.require_catalogue(txn)
        if image is None or not self.lists(who, image):
            raise NotFound(f"No image found with ID {number}")
        return self.show(who, image["uuid"])

    def readable(self, who: Identity, image: Image) -> Image:
        """Return the image without the properties that `who` may not read."""
        properties = self.protections.readable(who, image["properties"])
        return image if properties is image["properties"] else image | {"properties": properties}

    def with_local_ids(self, image: Image) -> Image:
        """Return the image with the IDs that this zone's Keystone and Barbican have for its owner and certificate."""
        return self.certificate_ids.shown(self.projects.shown(image))

    def catalogue_query(self, pairs: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
        """Translate the local project and certificate IDs in a client's list filters to the catalogue's IDs."""
        return self.certificate_ids.query(self.projects.query(pairs))

    def present(self, image: Image) -> Image:
        """Return the image with the status and attributes of its upload or import.

        `image` must just have been read from the committed view.
        """
        return self.activity.present_committed(image)

    # Create.

    async def create(
        self,
        request: Request,
        uuid: str | None,
        attributes: dict[str, Any],
        properties: dict[str, str],
        tags: list[str],
        *,
        numbered: bool = False,
    ) -> Image:
        """Create an image. With `numbered`, raises Unavailable while this zone has no free image number."""
        checked = self.check_create(request.who, attributes, properties, tags)
        with self.store.transaction(grows=True) as txn:
            image = self.append_create(txn, request, uuid or str(uuid4()), checked, properties, tags, numbered=numbered)
            position = self.queue.highest_position(txn)
        await self.settle(image, position, request)
        return image if request.wait_s is None else self.show_written(request.who, image)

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

    def check_disk_format(self, name: str | None) -> None:
        """Check that this zone accepts new data in the disk format `name`. Raises BadRequest."""
        if name is not None and self._disk_formats and name not in self._disk_formats:
            raise BadRequest(f"Invalid value {name!r:.80} for disk_format: use one of {', '.join(self._disk_formats)}")

    def append_create(
        self,
        txn: Txn,
        request: Request,
        uuid: str,
        attributes: Attributes,
        properties: dict[str, str],
        tags: list[str],
        *,
        numbered: bool = False,
        like: Image | None = None,
    ) -> Image:
        """Queue the creation of an image whose metadata are already validated, and return the image.

        `like` is an image that the new one replaces. The new image keeps its creation time.
        """
        if self.catalogue.is_used(txn, uuid):
            raise Conflict(f"Image ID {uuid} already exists!")
        self.quotas.check_create(txn, attributes["owner"])
        self.queue.check_share(txn, request.who.project)
        self.queue.check_bytes_share(txn, request.who.project, self.store.room_bytes)
        command: CreateImage = {
            "op": "create_image",
            "actor": self._actor(request),
            "uuid": uuid,
            "attributes": attributes,
            "properties": properties,
            "tags": tags,
            "home_zone": self.zone,
            "created_at": self.catalogue.now_us() if like is None else max(1, like["created_at"]),
        }
        if like is None:
            own = server_disks.without_inherited(properties, attributes["name"])
            command["properties"] = rotation.in_order(txn, own, command["created_at"])
        is_listed_here_only = self._list_new_here if like is None else "listed_in" in like
        if is_listed_here_only:
            if not level.in_force(txn):
                raise Unavailable("this zone has not reached the registry yet")
            if not self.is_wide(txn):
                raise Conflict(f'images.list_new = "here" needs feature level {WIDE_LEVEL}: run `raftreg level raise`')
            command["listed_in"] = [self.zone]
        if numbered:
            self.check_numbers(txn)
        number = self.ids.take(txn)
        if number is not None:
            command["number"] = number
        position = self.queue.append(txn, uuid, command)
        txn.after_commit(self._registry.wake)
        patch = cast("CreatePatch", overlay.patch_of(position, command["created_at"], command))
        image = self.catalogue.add_create(txn, patch)
        if like is None:
            rotation.created(txn, image)
        if self.events:
            self.events.image_changed(txn, None, image, 0 if request.wait_s is None else position)
        self._data.delete_acknowledged(txn, uuid)  # staged data of an earlier image that left without a tombstone
        return image

    def check_numbers(self, txn: Txn) -> None:
        """Check that this zone has a free image number. Raises Unavailable."""
        if not self.ids.on_hand(txn):
            raise Unavailable("this zone has no image numbers left: try again when it has reached the registry")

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
            raise Forbidden(f"This zone takes no images of project {image['owner']}: create it in another zone")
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
        refused = self.protections.refused(who, present, written, removed)
        if refused:
            raise Forbidden(f"Property '{refused}' is protected")

    # Update and delete.

    async def update(self, request: Request, uuid: str, changes: Changes) -> Image:
        """Validate and apply `changes`, and return the updated image. Empty changes write nothing."""
        image = self.writable(self.store.read(), request.who, uuid)
        if not changes:
            await self.store.durable()
            return self.readable(request.who, image)
        self.check_update(request.who, image, changes)
        return self.show_written(request.who, await self.change(request, uuid, changes, "modify_image"))

    async def change(self, request: Request, uuid: str, changes: Changes, action: str) -> Image:
        """Apply already validated changes if the client may perform `action`, and return the image as it was
        written.
        """
        with self.store.transaction(grows=True) as txn:
            image = self.writable(txn, request.who, uuid, action)
            position = self.append_update(txn, request, image, changes)
            written = self.written(txn, image)
        await self.settle(image, position, request)
        return written

    def written(self, txn: Txn, image: Image) -> Image:
        """Return the image with the changes made in `txn`, or `image` itself if the catalogue no longer has it."""
        return self.catalogue.get(txn, image["uuid"]) or image

    def show_written(self, who: Identity, written: Image) -> Image:
        """Return the image for the response to a write: its current state, or `written` if it is now deleted or
        invisible.

        An error response would wrongly suggest that the write had failed.
        """
        try:
            return self.show(who, written["uuid"])
        except (NotFound, Unavailable):
            return self.readable(who, self.present(written))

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
        self._check_attributes(who, after, properties, values.get("tags", image["tags"]), self.readable(who, image))
        return after

    def _check_attributes(
        self,
        who: Identity,
        attributes: Mapping[str, Any],
        properties: dict[str, str],
        tags: list[str],
        before: Image | None = None,
    ) -> None:
        """Validate the metadata that `who` can see and set against the limits of the zone and of the feature level.

        Part of the limits is reserved for properties that are hidden from this client, so that errors don't reveal
        their number and size. Metadata that exceeded a limit `before` an update may stay, but must not grow.
        """
        hides = not self.protections.reads_all(who)
        check_within(self.limits, attributes, properties, tags, before, self._formats, hides=hides)
        if not self.is_wide(self.store.read()):
            check_narrow(attributes, properties, tags)
            try:
                check_within(self._narrow_limits, attributes, properties, tags, before, self._formats, hides=hides)
            except BodyTooLarge as error:
                raise BodyTooLarge(f"{error.message}: remove some, {OR_RAISE}") from None

    @staticmethod
    def is_wide(txn: Txn) -> bool:
        """Return whether the feature level allows the larger and less restricted metadata of `WIDE_LEVEL`."""
        return level.in_force(txn) >= WIDE_LEVEL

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
            return await self.store.durable()
        if image["status"] != required:
            raise Forbidden(f"Image status transition from {image['status']} to {wanted} is not allowed")
        await self.change(request, uuid, Changes({"status": wanted}), action)
        return None

    async def add_tag(self, request: Request, uuid: str, tag: str) -> None:
        """Add a tag, unless the image has it."""
        image = self.writable(self.store.read(), request.who, uuid)
        if tag in image["tags"]:
            return await self.store.durable()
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

    def append_update(
        self,
        txn: Txn,
        request: Request,
        image: Image,
        changes: Changes,
        *,
        add_locations: Sequence[Location] = (),
        remove_locations: Sequence[str] = (),
        conditional: bool = True,
        undeleted: Undeleted | None = None,
    ) -> int:
        """Queue an update of the image, and return its position in the write queue.

        With `conditional`, the registry refuses the update if another client has changed the same attributes.
        `remove_locations` holds data keys. A change of only this zone's prefetched copy bypasses the queue, and returns
        0. Raises BodyTooLarge if the image would grow larger than the registry accepts.
        """
        own = prefetched.in_zone(image, self.zone) if remove_locations else None
        if any("prefetched" in location for location in add_locations) or (own and own["key"] in remove_locations):
            self._data.prefetched_changed(txn, image, next(iter(add_locations), None))
            remove_locations = [key for key in remove_locations if not own or key != own["key"]]
            if add_locations or not remove_locations:
                return 0
        command: UpdateImage = {
            "op": "update_image",
            "actor": self._actor(request),
            "image": self._reference(image),
            "set": changes.set,
            "unset": changes.unset,
            "add_locations": [*add_locations],
            "remove_locations": [*remove_locations],
        }
        if changes.set_members or changes.remove_members:
            command["set_members"] = changes.set_members
            command["remove_members"] = changes.remove_members
        if conditional:
            command["base_version"] = image["version"]
        if undeleted is not None:
            command["undeleted"] = undeleted
        after = overlay.patched(image, cast("UpdatePatch", overlay.patch_of(0, 0, command)))
        check_growth(image, after, is_wide=self.is_wide(txn))
        if self.catalogue.undecided(txn, image["uuid"]) >= self.limits.image_writes_max:
            raise Unavailable(
                f"image {image['uuid']} has {self.limits.image_writes_max} changes that the registry has yet to decide "
                "on (limits.image_writes_max): try again later"
            )
        # Changes of locations are small. Like deletes, they must work even if the database is full.
        if not add_locations and not remove_locations:
            self.queue.check_bytes_share(txn, request.who.project, self.store.room_bytes)
        owners.record(txn, image["uuid"], (location for location in add_locations if location["zone"] == self.zone))
        if add_locations:
            self._data.data_named(txn, [location["key"] for location in add_locations])
        return self._append(txn, request, image["uuid"], command)

    def append_hashes(self, txn: Txn, image: Image, measured: Location) -> None:
        """Queue an update that adds the hashes in `measured` to that location, and to the image if it lacks them.

        This update never conflicts with another zone's write.
        """
        self._check_own_create(txn, image)
        request = Request(Identity("zonegw", "", frozenset()))
        values = {} if image["checksum"] else {"checksum": measured["md5"]}
        if not image["os_hash_value"]:
            values |= {"os_hash_algo": "sha512", "os_hash_value": measured["sha512"]}
        command: UpdateImage = {
            "op": "update_image",
            "actor": self._actor(request),
            "image": self._reference(image),
            "set": values,
            "unset": [],
            "add_locations": [measured],
            "remove_locations": [],
            "late_hashes": True,
        }
        self._append(txn, request, image["uuid"], command, image["updated_at"])

    async def delete(self, request: Request, uuid: str) -> None:
        """Delete the image. Its data are removed only after the registry has confirmed, because it may refuse.

        If the registry is unreachable and has never received the image, the image's pending writes are withdrawn from
        the queue instead, and its data need no confirmation.
        """
        with self.store.transaction() as txn:
            image = self.writable(txn, request.who, uuid, "delete_image")
            if image["protected"]:
                raise Forbidden(f"Image {uuid} is protected and cannot be deleted.")
            is_rotated = rotation.deleted(txn, self.catalogue, image)
            has_servers = level.in_force(txn) >= replicas.SERVERS_LEVEL
            # The registry must learn that a server's last backup was deleted on purpose, or its last copy would stay.
            ends_server = (
                has_servers and not is_rotated and image["status"] == "active" and recovery_points.names_server(image)
            )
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
                if is_rotated and has_servers:
                    command["rotated"] = True
                position = self._append(txn, request, image["uuid"], command)
            self._data.delete_acknowledged(txn, image["uuid"])
        if withdrawn:
            await self.store.durable()
        else:
            await self.settle(image, position, request)

    def _withdraw(self, txn: Txn, uuid: str) -> bool:
        """Remove all pending writes of a new image from the queue if none was ever sent, and return whether that was
        done.

        Only writes of this process are certain to be unsent, because the database may have been restored from an older
        copy.
        """
        create = self.catalogue.pending_create(txn, uuid)
        if (
            create is None
            or create["position"] <= self._position_at_start
            or self.catalogue.registered(txn, uuid) is not None
        ):
            return False
        batch_max = self.limits.park_batch_max
        positions = self.catalogue.pending_positions(txn, uuid, 0, batch_max + 1)
        # The registry must learn of an undeleted copy, so that it gives the copy its retention period.
        for position in positions:
            write = self.queue.get(txn, position)
            if write and "undeleted" in write.command:
                return False
        if len(positions) > batch_max or not self.queue.withdraw(txn, positions):
            return False
        self.catalogue.withdraw(txn, uuid)
        self.catalogue.remember_deleted(txn, uuid, self.limits.deleted_uuids_max)
        return True

    @property
    def is_connected(self) -> bool:
        """Whether the registry link is up, so that writes that need the registry's response can be tried."""
        return self._registry.available()

    def writable(self, txn: Txn, who: Identity, uuid: str, action: str = "modify_image") -> Image:
        """Return the image after checking that `who` may perform `action` on it and that this zone can change it now.

        Raises NotFound, Forbidden, Conflict or Degraded.
        """
        image = self.find(txn, who, uuid)
        self.policy.require(action, who, image)
        require_owner(action, who, image)
        self.check_changeable(txn, image)
        return image

    def check_changeable(self, txn: Txn, image: Image) -> None:
        """Check that this zone can change the image now, regardless of the client. Raises Conflict or Degraded."""
        self._check_own_create(txn, image)
        if "unregistered" in image:
            raise Degraded("the registry was restored, and has yet to learn of this image: until then it is read-only")
        if image["home_zone"] != self.zone and not self._registry.available():
            home = f"zone {image['home_zone']}" if image["home_zone"] else "the registry"
            raise Degraded(f"the image belongs to {home}, and this zone can't reach the registry now: try again later")

    @staticmethod
    def check_same(before: Image, image: Image) -> None:
        """Raise Conflict if a different image has taken over the UUID since the upload to image `before` began."""
        if not overlay.same_create(before, image):
            raise Conflict(f"image {image['uuid']} is another one than at the beginning of the upload")

    def _check_own_create(self, txn: Txn, image: Image) -> None:
        """Raise Conflict if this zone still holds the create of a different image with the same UUID.

        Queued writes depend on their image's create, and must not be attached to that of the other image.
        """
        if self.catalogue.has_namesake(txn, image["uuid"]):
            raise Conflict(
                f"another image with ID {image['uuid']} was created in this zone and refused by the registry: its "
                "operator must first retry or discard that one (`zonegw parked list`)"
            )

    def _append(self, txn: Txn, request: Request, uuid: str, command: Command, time_us: int = 0) -> int:
        """Queue a write to an existing image, and return its position. If the image's create is parked, park the write
        too.
        """
        create = self.catalogue.pending_create(txn, uuid)
        is_parked = create is not None and create["state"] == "parked"
        if create is not None and is_parked:
            if request.wait_s is not None:
                raise Conflict(f"image {uuid} is parked: omit `wait`, since the registry can't confirm writes to it")
            position = self.queue.park_new(txn, uuid, command, create["position"])
        else:
            self.queue.check_share(txn, request.who.project)
            position = self.queue.append(
                txn, uuid, command, create["position"] if create else None, epoch=self.catalogue.epoch(txn)
            )
            txn.after_commit(self._registry.wake)
        state: PatchState = "parked" if is_parked else "pending"
        patch = overlay.patch_of(position, time_us or self.catalogue.now_us(), command, state)
        self._add_patch(txn, request, uuid, patch)
        return position

    def _add_patch(self, txn: Txn, request: Request, uuid: str, patch: Patch) -> None:
        before = self.catalogue.get(txn, uuid) if self.events else None
        after = self.catalogue.add_patch(txn, uuid, patch)
        if self.events:
            awaits = request.wait_s is not None or (before is not None and before["home_zone"] != self.zone)
            self.events.image_changed(txn, before, after, self.queue.highest_position(txn) if awaits else 0)

    async def settle(self, image: Image, position: int, request: Request | None = None) -> None:
        """Wait until the write at queue position `position` can be acknowledged to the client.

        The write must be on this zone's disk. If the image belongs to another zone or the request has `wait_s`, the
        registry must have accepted it too; a refusal is raised.
        """
        await self.store.durable()
        wait_s = None if request is None else request.wait_s
        if position and (wait_s is not None or image["home_zone"] != self.zone):
            await self._registry.verdict(position, self.limits.registry_wait_max_s if wait_s is None else wait_s)
            await self.store.durable()

    async def settle_again(self, image: Image, position: int, keys: list[str], request: Request | None = None) -> None:
        """Wait until the write of a retried step, which adds the locations with these `keys`, can be acknowledged.

        An earlier leader may have received the registry's refusal and dropped the write. So this raises OutcomeUnknown
        if the registry had to confirm the write and the image lacks any of the keys.
        """
        await self.settle(image, position, request)
        current = self.catalogue.get(self.store.read(), image["uuid"])
        is_decided = image["home_zone"] != self.zone or (request is not None and request.wait_s is not None)
        if is_decided and (
            current is None or not {location["key"] for location in current["locations"]}.issuperset(keys)
        ):
            raise OutcomeUnknown(
                "the image lacks these data: the registry has refused them, or they were deleted since"
            )

    def _actor(self, request: Request) -> Actor:
        return request.who.actor(self.zone, self.gateway, request.request_id)

    @staticmethod
    def _reference(image: Image) -> ImageReference:
        return {"number": image["number"], "uuid": image["uuid"]}


def _check_formats_kept(image: Image, after: Image) -> None:
    """Raise Forbidden if an update changes a format of an image whose status is not `queued` or `uploading`.

    The data were inspected for the formats that the image had when they were uploaded.
    """
    for name in ("disk_format", "container_format"):
        if after[name] != image[name] and image["status"] not in ("queued", "uploading"):
            raise Forbidden(f"Attribute '{name}' can be changed only while the image is queued")
