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
    """What images need of the registry link."""

    def available(self) -> bool: ...

    async def verdict(self, position: int, wait_s: float) -> None: ...

    def wake(self) -> None: ...


class DataLifecycle(Protocol):
    """What happens to image data when their image is deleted; both are called in the transaction of the delete."""

    def delete_acknowledged(self, txn: Txn, uuid: str) -> None: ...

    def data_named(self, txn: Txn, keys: list[str]) -> None: ...

    def withdrawn(self, txn: Txn, image: Image) -> None: ...

    def prefetched_changed(self, txn: Txn, image: Image, location: Location | None) -> None: ...


@dataclass(frozen=True, slots=True)
class Request:
    """The client of a use case and its request ID. With `wait_s`, a write waits that long for the registry's answer;
    without it, one to an image of this zone is acknowledged by the zone."""

    who: Identity
    request_id: str | None = None
    wait_s: float | None = None


@dataclass(frozen=True, slots=True)
class Changes:
    """An update. `set` and `unset` name attributes, `tags` and `properties.NAME`; members are named by project."""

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
        self._earlier = db.queue.highest_position(db.store.read())
        self._narrow_limits = narrowed(config.limits)
        self.turns = Turns(config.limits)

    # Reads.

    def show(self, who: Identity, uuid: str) -> Image:
        """The image as `who` sees it. Raises NotFound, also if `who` may not see it, and Forbidden."""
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
        """As `find_committed`, but a predecessor is marked as such, and is found after its delete."""
        return (self.predecessors.find(who, uuid.lower()) if is_uuid(uuid) else None) or self.find_committed(who, uuid)

    def lists(self, who: Identity, image: Image) -> bool:
        """Whether lists for `who` contain the image."""
        return visibility.may_see(who, image) and self.policy.allows("get_image", who, image)

    def find(self, txn: Txn, who: Identity, uuid: str) -> Image:
        """The image with all of its properties, for a use case of `who`. Raises NotFound, and Unavailable as long as
        this zone knows no images."""
        return self.activity.present(txn, self._visible(txn, who, uuid))

    def find_committed(self, who: Identity, uuid: str) -> Image:
        """The same as clients see it, for a use case that only reads."""
        return self.present(self._visible(self.store.committed(), who, uuid))

    def _visible(self, txn: Txn, who: Identity, uuid: str) -> Image:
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
        """The image with this number. Raises what `show` does."""
        txn = self.store.committed()
        image = self.catalogue.by_number(txn, number) or self.predecessors.by_number(who, number)
        if image is None:
            self.require_catalogue(txn)
        if image is None or not self.lists(who, image):
            raise NotFound(f"No image found with ID {number}")
        return self.show(who, image["uuid"])

    def readable(self, who: Identity, image: Image) -> Image:
        """The image without the properties that `who` may not read."""
        properties = self.protections.readable(who, image["properties"])
        return image if properties is image["properties"] else image | {"properties": properties}

    def with_local_ids(self, image: Image) -> Image:
        """Return the image with the IDs that this zone's Keystone and Barbican have for its owner and certificate."""
        return self.certificate_ids.shown(self.projects.shown(image))

    def catalogue_query(self, pairs: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
        """Translate the local project and certificate IDs in a client's list filters to the catalogue's IDs."""
        return self.certificate_ids.query(self.projects.query(pairs))

    def present(self, image: Image) -> Image:
        """An image that was just read from the committed view, with the status and attributes of its upload or
        import."""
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
        """The attributes of a new image, with defaults for missing ones. Raises what a create of it would."""
        complete = {**DEFAULTS, "owner": who.project} | attributes
        self._check_attributes(who, complete, properties, tags)
        checked = cast("Attributes", complete)
        self._may_create(who, checked, properties, attributes.get("visibility", "private"))
        return checked

    def check_disk_format(self, name: str | None) -> None:
        """Raises BadRequest if this zone takes no new data of the format."""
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
        """Queue the create of an image that was checked; returns the image. `like` is the one that it replaces."""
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
        if self._list_new_here if like is None else "listed_in" in like:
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
        """Raises Unavailable while this zone has no free image number."""
        if not self.ids.on_hand(txn):
            raise Unavailable("this zone has no image numbers left: try again when it has reached the registry")

    def _may_create(self, who: Identity, attributes: Attributes, properties: dict[str, str], asked: Visibility) -> None:
        """`asked` is the visibility that the policy sees: in Glance, `private` if the client names none."""
        image: Access = {"owner": attributes["owner"], "visibility": attributes["visibility"], "members": {}}
        if image["owner"] != who.project and not who.is_admin:
            raise Forbidden(f"You are not permitted to create images owned by '{image['owner']}'")
        self.policy.require("add_image", who, image | {"visibility": asked})
        self._may_publish(who, image, asked)
        if not self.catalogue.shows(image):
            raise Forbidden(f"This zone takes no images of project {image['owner']}: create it in another zone")
        self._check_protected(who, (), properties, ())

    def _may_publish(self, who: Identity, image: Access, wanted: Visibility) -> None:
        """Whether `who` may give the image this visibility."""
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
        """Update the image; without changes this only reads it."""
        image = self.writable(self.store.read(), request.who, uuid)
        if not changes:
            await self.store.durable()
            return self.readable(request.who, image)
        self.check_update(request.who, image, changes)
        return self.show_written(request.who, await self.change(request, uuid, changes, "modify_image"))

    async def change(self, request: Request, uuid: str, changes: Changes, action: str) -> Image:
        """Apply changes that were checked, if the client may do `action` with the image; returns it as `written`."""
        with self.store.transaction(grows=True) as txn:
            image = self.writable(txn, request.who, uuid, action)
            position = self.append_update(txn, request, image, changes)
            written = self.written(txn, image)
        await self.settle(image, position, request)
        return written

    def written(self, txn: Txn, image: Image) -> Image:
        """The image as this transaction leaves it."""
        return self.catalogue.get(txn, image["uuid"]) or image

    def show_written(self, who: Identity, written: Image) -> Image:
        """The answer to a write: the image as it is now, or as it was `written` if it has been deleted or hidden since.
        A refusal would deny a write that has taken effect."""
        try:
            return self.show(who, written["uuid"])
        except (NotFound, Unavailable):
            return self.readable(who, self.present(written))

    def check_update(self, who: Identity, image: Image, changes: Changes) -> Image:
        """The image with its new attributes. Raises BadRequest, Forbidden if the client may not change it so."""
        values = changes.set
        after = cast("Image", {**image, **{name: value for name, value in values.items() if name in DEFAULTS}})
        _check_formats_kept(image, after)
        if after["visibility"] != image["visibility"]:
            self._may_publish(who, image, after["visibility"])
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
        """Check what `who` sees and sets of an image. Room is kept for properties that are hidden from this client:
        their number and size must not show in refusals. What was above a limit `before` an update must not grow."""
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
        return level.in_force(txn) >= WIDE_LEVEL

    async def activate(self, request: Request, uuid: str, *, active: bool) -> None:
        """Reactivate or deactivate the image. Only administrators can download the data of a deactivated one."""
        action, wanted, other = (
            ("reactivate", "active", "deactivated") if active else ("deactivate", "deactivated", "active")
        )
        image = self.writable(self.store.read(), request.who, uuid, action)
        if active and withdrawals.has(self.store.read(), image["uuid"]):
            raise Conflict(
                f"image {uuid} is withdrawn in this zone: an operator must run `zonegw data withdraw --undo`"
            )
        if image["status"] == wanted:
            return await self.store.durable()
        if image["status"] != other:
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
        """Queue an update and return its position. `conditional` has the registry refuse it if another client has
        changed the same attributes. `remove_locations` are keys. Raises BodyTooLarge if the image would outgrow what
        the registry accepts. This zone's prefetched copy changes without the queue, at position 0."""
        own = prefetched.in_zone(image, self.zone) if remove_locations else None
        if any("prefetched" in at for at in add_locations) or (own and own["key"] in remove_locations):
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
            command["set_members"], command["remove_members"] = changes.set_members, changes.remove_members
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
        if not add_locations and not remove_locations:  # these are small, and work in a full store, as deletes do
            self.queue.check_bytes_share(txn, request.who.project, self.store.room_bytes)
        owners.record(txn, image["uuid"], (location for location in add_locations if location["zone"] == self.zone))
        if add_locations:
            self._data.data_named(txn, [location["key"] for location in add_locations])
        return self._append(txn, request, image["uuid"], command)

    def append_hashes(self, txn: Txn, image: Image, measured: Location) -> None:
        """Queue the hashes that the image and one of its locations lack. That conflicts with no other zone's write."""
        self._check_own_create(txn, image)
        request = Request(Identity("zonegw", "", frozenset()))
        values = {} if image["checksum"] else {"checksum": measured["md5"]}
        values |= {} if image["os_hash_value"] else {"os_hash_algo": "sha512", "os_hash_value": measured["sha512"]}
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
        """Delete the image. Its data are removed once the registry has deleted it, since it may refuse to. While the
        registry is away, an image that it never had is withdrawn instead, and its data are removed at once."""
        with self.store.transaction() as txn:
            image = self.writable(txn, request.who, uuid, "delete_image")
            if image["protected"]:
                raise Forbidden(f"Image {uuid} is protected and cannot be deleted.")
            is_rotated = rotation.deleted(txn, self.catalogue, image)
            has_servers = level.in_force(txn) >= replicas.SERVERS_LEVEL
            # The registry must hear that a server's last backup is given up, or its last copy would stay.
            ends_server = (
                has_servers and not is_rotated and image["status"] == "active" and recovery_points.names_server(image)
            )
            withdrawn = not (self._registry.available() or ends_server) and self._withdraw(txn, image["uuid"])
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
        """Remove the create of an image and all later writes to it from the queue, if none of them was ever sent. That
        is certain only for writes of this process: the database may be an older copy."""
        create = self.catalogue.pending_create(txn, uuid)
        if create is None or create["position"] <= self._earlier or self.catalogue.registered(txn, uuid) is not None:
            return False
        most = self.limits.park_batch_max
        positions = self.catalogue.pending_positions(txn, uuid, 0, most + 1)
        # The registry must hear of an undeleted copy, to give it its delay.
        if any((write := self.queue.get(txn, at)) and "undeleted" in write.command for at in positions):
            return False
        if len(positions) > most or not self.queue.withdraw(txn, positions):
            return False
        self.catalogue.withdraw(txn, uuid)
        self.catalogue.remember_deleted(txn, uuid, self.limits.deleted_uuids_max)
        return True

    @property
    def is_connected(self) -> bool:
        """Whether writes that need the registry's answer can be tried."""
        return self._registry.available()

    def writable(self, txn: Txn, who: Identity, uuid: str, action: str = "modify_image") -> Image:
        """The image, if `who` may do `action` with it and this zone can change it now. Raises NotFound, Forbidden,
        Conflict, Degraded."""
        image = self.find(txn, who, uuid)
        self.policy.require(action, who, image)
        require_owner(action, who, image)
        self.check_changeable(txn, image)
        return image

    def check_changeable(self, txn: Txn, image: Image) -> None:
        """Raises Conflict or Degraded if this zone can't change the image now, whoever asks."""
        self._check_own_create(txn, image)
        if "unregistered" in image:
            raise Degraded("the registry was restored, and has yet to learn of this image: until then it is read-only")
        if image["home_zone"] != self.zone and not self._registry.available():
            home = f"zone {image['home_zone']}" if image["home_zone"] else "the registry"
            raise Degraded(f"the image belongs to {home}, and this zone can't reach the registry now: try again later")

    @staticmethod
    def check_same(before: Image, image: Image) -> None:
        """Raises Conflict if another image has got the UUID since the client began to send data."""
        if not overlay.same_create(before, image):
            raise Conflict(f"image {image['uuid']} is another one than at the beginning of the upload")

    def _check_own_create(self, txn: Txn, image: Image) -> None:
        """Writes to an image follow its create. They must not follow that of another image with the same UUID."""
        if self.catalogue.has_namesake(txn, image["uuid"]):
            raise Conflict(
                f"another image with ID {image['uuid']} was created in this zone and refused by the registry: its "
                "operator must first retry or discard that one (`zonegw parked list`)"
            )

    def _append(self, txn: Txn, request: Request, uuid: str, command: Command, time_us: int = 0) -> int:
        """Queue a write to an existing image; if the image's create is parked, park the write too."""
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
        """Wait until the write at `position` is acknowledged: by this zone's disk, or by the registry if the image
        belongs to another zone or the client waits for that. Raises the registry's refusal."""
        await self.store.durable()
        wait_s = None if request is None else request.wait_s
        if position and (wait_s is not None or image["home_zone"] != self.zone):
            await self._registry.verdict(position, self.limits.registry_wait_max_s if wait_s is None else wait_s)
            await self.store.durable()

    async def settle_again(self, image: Image, position: int, keys: list[str], request: Request | None = None) -> None:
        """The same for a repeated step, whose write adds locations with these `keys`. An earlier leader may have had
        the registry's refusal, and dropped the write."""
        await self.settle(image, position, request)
        now = self.catalogue.get(self.store.read(), image["uuid"])
        is_decided = image["home_zone"] != self.zone or (request is not None and request.wait_s is not None)
        if is_decided and (now is None or not {at["key"] for at in now["locations"]}.issuperset(keys)):
            raise OutcomeUnknown(
                "the image lacks these data: the registry has refused them, or they were deleted since"
            )

    def _actor(self, request: Request) -> Actor:
        return request.who.actor(self.zone, self.gateway, request.request_id)

    @staticmethod
    def _reference(image: Image) -> ImageReference:
        return {"number": image["number"], "uuid": image["uuid"]}


def _check_formats_kept(image: Image, after: Image) -> None:
    """The data were inspected for the formats that the image had when they were uploaded."""
    for name in ("disk_format", "container_format"):
        if after[name] != image[name] and image["status"] not in ("queued", "uploading"):
            raise Forbidden(f"Attribute '{name}' can be changed only while the image is queued")
