"""Turns changes of images into commands in the write queue, and waits until they can be acknowledged.

A write to an image of this zone is acknowledged once it is durable in the write queue, unless the client chose to wait
for the registry. A client's write to an image of another zone is acknowledged only after the registry has accepted it,
and is refused while the registry is unreachable.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, Protocol, cast
from uuid import uuid4

from raftreg.listeners.request_log import note_effect
from raftreg.model import server_disks
from raftreg.model.commands import NONCE_BYTES, NONCE_LEVEL
from raftreg.service.known_time import known_time
from zonegw.access.identity import Identity
from zonegw.access.ownership import require_owner
from zonegw.blobs.ledger import owners
from zonegw.blobs.predecessors import Predecessors
from zonegw.database import access_caps, level, overlay, prefetched, restrictions, rotation
from zonegw.database.catalogue import key_of
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.errors import Conflict, Degraded, Forbidden, OutcomeUnknown, Unavailable
from zonegw.images.activity import Activity
from zonegw.images.events import Events
from zonegw.images.interruptions import Interruptions
from zonegw.images.quotas import Quotas
from zonegw.images.reads import ImageReads
from zonegw.images.sizes import check_growth
from zonegw.records import (
    Actor,
    Attributes,
    Command,
    CreateImage,
    CreatePatch,
    Image,
    ImageReference,
    Location,
    MemberChange,
    Patch,
    PatchState,
    Undeleted,
    UpdateImage,
    UpdatePatch,
)

# How far the clock may be ahead of the time that is known to have passed, before it counts as wrong.
_CLOCK_AHEAD_MAX_S = 10


class WriteSender(Protocol):
    """The interface through which image writes check the registry link, wake its sender, and await their results."""

    def available(self) -> bool: ...

    async def wait_for_result(self, position: int, wait_s: float) -> None: ...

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


class ImageWrites(ImageReads):
    """The part of `Images` that queues writes, both for clients and for the gateway's own work, such as copies.

    Within a transaction, the caller checks that the image may be changed and calls an `append_` method. After the
    transaction, it awaits `settle`.
    """

    def __init__(
        self,
        db: Database,
        registry: WriteSender,
        data: DataLifecycle,
        activity: Activity,
        quotas: Quotas,
        events: Events | None,
        predecessors: Predecessors,
    ) -> None:
        super().__init__(db, activity, predecessors)
        self.queue = db.queue
        self.ids = db.ids
        self.gateway = db.config.gateway
        self.quotas = quotas
        self.events = events
        self.interruptions = Interruptions(db)
        self._registry = registry
        self._data = data
        self._list_new_here = db.config.list_new == "here"
        self._position_at_start = db.queue.highest_position(db.store.read())

    # Preconditions.

    @property
    def is_connected(self) -> bool:
        """Whether the registry link is up, so that writes that need the registry's response can be tried."""
        return self._registry.available()

    def writable(self, txn: Txn, who: Identity, uuid: str, action: str = "modify_image") -> Image:
        """Return the image after checking that `who` may perform `action` on it and that this zone can change it now.

        Raises NotFound, Forbidden, Conflict or Unavailable.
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
            raise Conflict(f"image {image['uuid']} was replaced by another image with the same ID during the upload")

    def check_restriction(self, txn: Txn, before: Image | None, after: Mapping[str, Any] | None) -> None:
        """Refuse a write that this zone's list of projects forbids, so that it isn't acknowledged and then parked.

        `before` is None for a create, and `after` for a delete. Raises Forbidden.
        """
        if restricted := restrictions.restricted_zone(txn, self.zone):
            after = after and {"members": {}, "locations": [], **after}
            if message := restricted.write_refusal(before, after):
                raise Forbidden(message)

    def check_numbers(self, txn: Txn) -> None:
        """Check that this zone has a free image number. Raises Unavailable."""
        if not self.ids.on_hand(txn):
            raise Unavailable("this zone has no image numbers left: try again when it has reached the registry")

    def _check_own_create(self, txn: Txn, image: Image) -> None:
        """Raise Conflict if this zone has a pending or parked write that creates a different image with the same UUID.

        Queued writes depend on the write that creates their image, and must not be attached to the wrong one.
        """
        if self.catalogue.has_uuid_collision(txn, image["uuid"]):
            raise Conflict(
                f"another image with ID {image['uuid']} was created in this zone and refused by the registry: its "
                "operator must first retry or discard that one (`zonegw parked list`)"
            )

    # Queueing.

    def append_create(
        self,
        txn: Txn,
        request: Request,
        uuid: str | None,
        attributes: Attributes,
        properties: dict[str, str],
        tags: list[str],
        *,
        numbered: bool = False,
        is_chosen: bool = False,
        like: Image | None = None,
    ) -> Image:
        """Queue the creation of an image whose metadata are already validated, and return the image.

        Without a `uuid`, it gets a random one. `is_chosen` means that the client has chosen the UUID. `like` is an
        image that the new one replaces. The new image keeps its creation time.
        """
        if uuid is None:
            uuid = str(uuid4())
        elif self.catalogue.is_used(txn, uuid):
            raise uuid_taken(uuid)
        self.check_restriction(txn, None, attributes)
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
        is_listed_here_only = self._list_new_here if like is None else "listed_in" in like
        if is_listed_here_only:
            command["listed_in"] = [self.zone]
        if numbered:
            self.check_numbers(txn)
        number = self.ids.take(txn)
        if number is not None:
            command["number"] = number
        elif like is None and known_time.lead_s() > _CLOCK_AHEAD_MAX_S:
            # Without a number or nonce, this date identifies the image, so the registry must not have to correct it.
            command["created_at"] = known_time.surely_passed_us(command["created_at"])
        if (is_chosen or number is None) and level.in_force(txn) >= NONCE_LEVEL:
            command["nonce"] = _nonce(request, command["created_at"])
        if like is None:
            own = server_disks.without_inherited(properties, attributes["name"])
            command["properties"] = rotation.with_order(txn, own, command["created_at"])
        position = self.queue.append(txn, uuid, command)
        txn.after_commit(self._registry.wake)
        patch = cast("CreatePatch", overlay.patch_of(position, command["created_at"], command))
        image = self.catalogue.add_create(txn, patch)
        self.interruptions.note_created(uuid)
        if like is None:
            rotation.record_created(txn, image)
        if self.events:
            self.events.image_changed(txn, None, image, 0 if request.wait_s is None else position)
        self._data.delete_acknowledged(txn, uuid)  # staged data of an earlier image that left without a tombstone
        return image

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
        self.check_restriction(txn, image, after)
        check_growth(image, after)
        if self.catalogue.count_undecided(txn, image["uuid"]) >= self.limits.image_writes_max:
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
        access_caps.record_own_update(txn, key_of(image["uuid"]), command)
        return self._append(txn, request, image["uuid"], command)

    def append_withdrawal(self, txn: Txn, image: Image, changes: Changes, revision: int) -> None:
        """Queue a withdrawal of access that was in force at `revision`, and that a restored registry has lost.

        It is dropped if the registry has a newer version than `image`.
        """
        request = Request(Identity("zonegw", "", frozenset()))
        command: UpdateImage = {
            "op": "update_image",
            "actor": self._actor(request),
            "image": self._reference(image),
            "set": changes.set,
            "unset": [],
            "add_locations": [],
            "remove_locations": [],
            "set_members": changes.set_members,
            "remove_members": changes.remove_members,
            "withdraws_from": image["version"],
            "resent": revision,
        }
        self._append(txn, request, image["uuid"], command)

    def append_hashes(self, txn: Txn, image: Image, measured: Location) -> None:
        """Queue an update that adds the hashes in `measured` to that location, and to the image if it lacks them.

        Concurrent writes cause no version conflict, but the registry refuses hashes that contradict the image's.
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

    def written(self, txn: Txn, image: Image) -> Image:
        """Return the image with the changes made in `txn`, or `image` itself if the catalogue no longer has it."""
        return self.catalogue.get(txn, image["uuid"]) or image

    def _append(self, txn: Txn, request: Request, uuid: str, command: Command, time_us: int = 0) -> int:
        """Queue a write to an existing image, and return its position.

        If the image's create is parked, park the write too.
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

    def _withdraw(self, txn: Txn, uuid: str) -> bool:
        """Try to remove a new image's pending writes from the queue, and return whether they were removed.

        That requires that none of them was ever sent. Only writes of this process are certain to be unsent, because the
        database may have been restored from an older copy.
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

    def _actor(self, request: Request) -> Actor:
        return request.who.actor(self.zone, self.gateway, request.request_id)

    @staticmethod
    def _reference(image: Image) -> ImageReference:
        return {"number": image["number"], "uuid": image["uuid"]}

    # Acknowledgement.

    async def settle(self, image: Image, position: int, request: Request | None = None) -> None:
        """Wait until the write at queue position `position` can be acknowledged to the client.

        The write must be on this zone's disk. If the image belongs to another zone or the request has `wait_s`, the
        registry must have accepted it too, unless it bypassed the queue (position 0). Raises the registry's refusal, or
        OutcomeUnknown if no result arrives in time.
        """
        await self.store.durable()
        wait_s = None if request is None else request.wait_s
        if position and (wait_s is not None or image["home_zone"] != self.zone):
            await self._registry.wait_for_result(
                position, self.limits.registry_wait_max_s if wait_s is None else wait_s
            )
            await self.store.durable()

    async def settle_unchanged(self) -> None:
        """Wait until a write that has nothing to change can be acknowledged: the state that it has found may be that of
        a write that is not committed yet.
        """
        note_effect(has_changed=False)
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
                "the image doesn't have the new data: the registry has refused them, or they were deleted since"
            )


def uuid_taken(uuid: str) -> Conflict:
    """Return the refusal of a create whose UUID is used. It reveals nothing else about the other image."""
    return Conflict(f"Image ID {uuid} already exists!")


def _nonce(request: Request, now_us: int) -> int:
    """Return a number that distinguishes a create from all others. It is as random as the request's ID."""
    digest = blake2b(f"{request.request_id} {now_us}".encode(), digest_size=NONCE_BYTES).digest()
    return int.from_bytes(digest, "big")
