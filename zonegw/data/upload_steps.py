"""The leader's part of an upload: it admits the data, and gives them to the image once they are durable.

Rights, status and quotas are checked at the beginning, so that a refusal comes early, and again at the end.
"""

from functools import partial
from typing import Any, ClassVar, cast

import msgspec

from raftreg.model import server_disks
from zonegw.access.identity import Identity
from zonegw.blobs.ingest import Allowance, Grant, check_size, data_attributes
from zonegw.blobs.leases import Leases
from zonegw.blobs.ledger import Ledger, attempts
from zonegw.blobs.ledger.arrivals import Ticket
from zonegw.blobs.steps import FINISH_TIMEOUT_S, Handlers, Step
from zonegw.config.inspection import InspectionRules
from zonegw.config.quotas import SIZE, STAGE
from zonegw.data import completeness, root_disks
from zonegw.data.completeness import MaybeARest
from zonegw.data.inspection import ANY_DATA
from zonegw.data.refused_sizes import RefusedSize, RefusedSizes
from zonegw.data.store_names import StoreNames
from zonegw.database.store import Txn
from zonegw.errors import BadRequest, BodyTooLarge, Conflict, GatewayError, QuotaExceeded, StorageFull, Unavailable
from zonegw.images.images import Images
from zonegw.images.writes import Changes, Request
from zonegw.records import Image, Location, Signature, StoredLocation, UploadAttempt, UploadRow, signature_in

# The image's fields that are recorded when an upload begins, for use during it and for the checks at its end.
_REMEMBERED = ("uuid", "owner", "disk_format", "container_format", "number", "nonce", "created_at", "home_zone")


class NewImage(msgspec.Struct):
    attributes: dict[str, Any]
    properties: dict[str, str]


class Upload(msgspec.Struct):
    """A client's request to upload or stage the data of an image.

    `size` and `md5` are what the client announced. `changes` are applied, and a `new` image is created, only if the
    upload succeeds. Staged data wait for an import.

    `is_measured` means that the client stated the size of its whole file, not only the length of this body; a stated
    size of 0 may also mean unknown. `is_repeated` means that the load balancer saw an earlier attempt that no gateway
    responded to. `is_rewound` means that the client begins each attempt at the start of its file.
    """

    request: Request
    uuid: str
    size: int | None = None
    md5: str | None = None
    store: str | None = None
    changes: Changes | None = None
    new: NewImage | None = None
    is_staged: bool = False
    is_measured: bool = False
    is_repeated: bool = False
    is_rewound: bool = False

    @property
    def may_be_truncated(self) -> bool:
        """Whether this upload could be a retry that lacks the file's beginning, with no checksum or size to expose
        it.
        """
        return self.new is None and self.md5 is None and not (self.is_measured and self.size)

    @property
    def may_be_empty(self) -> bool:
        """Whether an empty body would mean that the client's file is empty, rather than used up by an earlier attempt.

        glanceclient and openstacksdk send an exhausted file as a chunked body, never with `Content-Length: 0`. A proxy
        may convert one into the other, so that header is not trusted from Nova and Cinder, or after a failed attempt.
        """
        return self.is_measured or (self.size == 0 and not self.is_repeated and not self.request.who.is_service)


class BeginUpload(Step[Grant]):
    """The step that admits an upload, and records its data key in the ledger."""

    ticket: Ticket
    upload: Upload
    wait_s: float = Step.patience_s
    verifies_signature: bool = False

    def leader_timeout_s(self) -> float:
        return self.wait_s

    def new_client(self) -> Identity:
        return self.upload.request.who


class NoteAttempt(Step[None]):
    """The step that records the length or the first bytes' hash of an upload attempt, to compare retries with it.

    If this step is lost, a client can retry only if it proves that its data are complete, as by stating the file's
    size.
    """

    patience_s: ClassVar[float] = 0.0

    uuid: str
    attempt: UploadAttempt


class FinishUpload(Step[dict[str, Any] | None]):
    """The step that activates an image with its uploaded data, or records the data as staged.

    `before` is the image as it was when the upload began. The result is the image as the client sees it, or None if the
    step is repeated after the image was deleted.

    `may_lack_beginning` means that no stated size, checksum, signature or header shows that the data start at the
    beginning of the client's file. With `verifies_signature`, a signed image is activated only if its signature is
    still the one that was `verified`.
    """

    patience_s: ClassVar[float] = FINISH_TIMEOUT_S
    changes_image: ClassVar[bool] = True

    ticket: Ticket
    upload: Upload
    before: dict[str, Any]
    placed: Location
    virtual_size: int | None
    nova_refusal: str | None = None
    may_lack_beginning: bool = False
    verifies_signature: bool = False
    verified: Signature | None = None


class NoteInterruption(Step[None]):
    """The step by which a follower reports that a client gave up a PUT before it could start."""


class UploadSteps:
    """The leader's handlers for the steps that begin and finish an upload."""

    def __init__(
        self, images: Images, ledger: Ledger, leases: Leases, stores: StoreNames, inspection: InspectionRules
    ) -> None:
        self._store = images.store
        self._images = images
        self._quotas = images.quotas
        self._arrivals = ledger.arrivals
        self._staged = ledger.staged
        self._leases = leases
        self._stores = stores
        self._checks_raw = "raw" not in inspection.off
        self.refused_sizes = RefusedSizes()

    def handlers(self) -> Handlers:
        return {
            BeginUpload: self._begin,
            NoteAttempt: self._note,
            FinishUpload: self._finish,
            NoteInterruption: self._note_interruption,
        }

    async def _note_interruption(self, _step: NoteInterruption) -> None:
        self._images.interruptions.note()

    async def _begin(self, step: BeginUpload) -> Grant:
        upload = step.upload
        if upload.new is None and self._writable(self._store.read(), upload)["status"] in ("saving", "uploading"):
            await self._leases.contest(upload.uuid, step.ticket)
        try:
            return self._grant(step)
        # Record a refused attempt too, or its truncated retry might be admitted.
        except (BodyTooLarge, MaybeARest, QuotaExceeded, StorageFull, Unavailable):
            if upload.may_be_truncated and self._store.is_writable:
                with self._store.transaction() as txn:
                    self._note_begin(txn, step)
                await self._store.durable()
            raise

    def _grant(self, step: BeginUpload) -> Grant:
        upload = step.upload
        with self._store.transaction(grows=True) as txn:
            self._arrivals.undo_begin(txn, step.ticket)
            image = self._uploadable(txn, upload)
            self._images.check_disk_format(image["disk_format"])
            store = None if upload.is_staged else self._choose_store(image, upload)
            target = self._stores.staging if store is None else self._stores.target(store)
            allowance = self._allowance(txn, upload, image["owner"])
            properties = _properties_after(image, upload)
            is_raw_root_disk = not upload.is_staged and root_disks.needs_check(image["disk_format"], properties)
            signature = _signature(image, upload) if step.verifies_signature else None
            earlier = self._note_begin(txn, step) if upload.may_be_truncated else None
            if signature is not None:
                earlier = None  # the signature exposes a truncated retry
            if earlier and not earlier.head:
                completeness.check_not_shorter(earlier, upload.size)
            row = UploadRow(uuid=upload.uuid, project=image["owner"], is_staged=upload.is_staged)
            self._arrivals.begin(txn, step.ticket, target, row)
            if events := self._images.events:
                events.data_arrive(txn, upload.uuid, store)
        is_volume = server_disks.size_in(image.get("properties", {})) is not None
        remembered = {name: image.get(name) for name in _REMEMBERED}
        return Grant(target, remembered, allowance, earlier, is_volume, signature, is_raw_root_disk)

    def _note_begin(self, txn: Txn, step: BeginUpload) -> UploadAttempt | None:
        """Record the start of an upload attempt, and whether the zone may have missed an earlier one.

        Returns the recorded attempt that this one may be a retry of.
        """
        uuid = step.upload.uuid
        recorded = attempts.get(txn, uuid)
        is_first = recorded is None or recorded.size == 0
        image = self._images.catalogue.get_cached(txn, uuid) if is_first else None
        earlier = _note_attempt(txn, step)
        if image is not None and self._images.interruptions.may_have_missed_upload(image):
            attempts.mark_doubtful(txn, uuid)
        return earlier

    def _choose_store(self, image: Image, upload: Upload) -> str:
        if upload.store:
            return self._stores.choose_writable(upload.store, image)
        return self._stores.default_for(_properties_after(image, upload))

    async def _note(self, step: NoteAttempt) -> None:
        with self._store.transaction() as txn:
            if step.attempt.key in self._arrivals.of_image(txn, step.uuid):
                attempts.note(txn, step.uuid, step.attempt)

    def _writable(self, txn: Txn, upload: Upload) -> Image:
        action = "modify_image" if upload.is_staged else "upload_image"
        return self._images.writable(txn, upload.request.who, upload.uuid, action)

    def _uploadable(self, txn: Txn, upload: Upload) -> Image:
        """Check that the upload is allowed, and return the image with the attributes that it will have afterwards."""
        images = self._images
        who = upload.request.who
        if upload.new is not None:
            checked = images.check_create(who, upload.new.attributes, upload.new.properties, [])
            image = cast("Image", {**checked, "uuid": upload.uuid, "status": "queued", "members": {}})
            _check_queued(image, upload)
            images.policy.require("upload_image", who, image | {"properties": upload.new.properties})
            images.check_numbers(txn)
            self._quotas.check_create(txn, image["owner"])
            return image
        image = self._writable(txn, upload)
        if upload.changes:
            image = images.check_update(who, image, upload.changes)
        _check_queued(image, upload)
        return image

    def _allowance(self, txn: Txn, upload: Upload, owner: str | None) -> Allowance | None:
        quotas = self._quotas
        limits = self._images.limits
        size = upload.size or 0
        if upload.is_staged:
            quotas.check_stage(txn, owner, size)
        else:
            quotas.check_size(txn, owner, size)
        if upload.is_staged and not quotas.has_staging_share(txn, owner, limits.staged_images_max):
            raise Unavailable("too many images wait for their import (limits.staged_images_max)")
        quotas.check_uploading(txn, owner)
        check_size(size, limits)
        return quotas.allowance(txn, owner, STAGE if upload.is_staged else SIZE)

    async def _finish(self, step: FinishUpload) -> dict[str, Any] | None:
        images = self._images
        upload = step.upload
        read = self._store.read()
        if (position := self._arrivals.receipt(read, step.ticket.key)) is None:
            image, position = self._attach_or_discard(step)
            if position:
                await images.settle(image, position, upload.request)
        elif (found := images.catalogue.get(read, upload.uuid)) is None:
            return None
        else:
            image = found
            if position:
                await images.settle_again(image, position, [step.ticket.key], upload.request)
        return dict(images.show_written(upload.request.who, image))

    def _attach_or_discard(self, step: FinishUpload) -> tuple[Image, int]:
        """Attach the uploaded data to the image. Return the image and the write's queue position (0 if staged).

        After a refusal the data are discarded, so that a delayed duplicate of the step can't succeed.
        """
        try:
            with self._store.transaction(grows=bool(step.upload.changes or step.upload.new)) as txn:
                self._arrivals.finish(txn, step.ticket)
                image = self._recipient(txn, step)
                self._check_complete(txn, image, step)
                attempts.forget(txn, step.upload.uuid)
                position = self._stage(txn, image, step) if step.upload.is_staged else self._activate(txn, image, step)
                return self._images.written(txn, image), position
        except GatewayError:
            with self._store.transaction() as txn:
                self._arrivals.abandon(txn, step.ticket)
            raise

    def _recipient(self, txn: Txn, step: FinishUpload) -> Image:
        """Return the image that gets the uploaded data, after creating or updating it as the upload requests."""
        images = self._images
        upload = step.upload
        request = step.upload.request
        if (new := upload.new) is not None:
            checked = images.check_create(request.who, new.attributes, new.properties, [])
            return images.append_create(txn, request, upload.uuid, checked, new.properties, [], numbered=True)
        image = self._writable(txn, upload)
        images.check_same(cast("Image", step.before), image)
        if step.verifies_signature and _signature(image, upload) not in (None, step.verified):
            raise Conflict("the image's signature was set or changed during the upload: upload the data again")
        if upload.changes:
            images.append_update(txn, request, images.writable(txn, request.who, upload.uuid), upload.changes)
            image = self._writable(txn, upload)
        _check_queued(image, upload)  # another zone's upload may have been first
        return image

    def _check_complete(self, txn: Txn, image: Image, step: FinishUpload) -> None:
        upload = step.upload
        size = step.placed["size"] or 0
        try:
            # An announced size is not checked earlier, because only the data reveal their virtual size.
            completeness.check_stated_size(image, size)
        except BadRequest:
            self.refused_sizes.record(upload.uuid, RefusedSize(size, step.virtual_size))
            raise
        if completeness.is_wrongly_empty(image, size):
            is_meant = upload.may_be_empty and not upload.is_staged and image["disk_format"] in ANY_DATA
            if not is_meant or completeness.is_snapshot(image):
                raise completeness.incomplete(completeness.EMPTY)
        find = partial(self._images.catalogue.get, txn)
        is_checked = self._checks_raw and upload.may_be_truncated and upload.size is None
        if is_checked and (why := completeness.impossible_disk(image, size, find)):
            raise completeness.incomplete(why)
        is_placeholder = size == 0 and upload.is_measured
        is_unproven = step.may_lack_beginning and not upload.is_rewound and not is_placeholder
        if is_unproven and attempts.is_doubtful(txn, upload.uuid) and not completeness.is_whole_disk(image, size, find):
            raise MaybeARest(completeness.AFTER_INTERRUPTION)

    def _stage(self, txn: Txn, image: Image, step: FinishUpload) -> int:
        placed = cast("StoredLocation", step.placed)
        self._quotas.check_stage(txn, image["owner"], placed["size"])
        self._staged.put(txn, image["uuid"], placed, self._images.catalogue.now_us())
        if events := self._images.events:
            events.data_arrive(txn, image["uuid"], None)
        return 0

    def _activate(self, txn: Txn, image: Image, step: FinishUpload) -> int:
        formats = step.before["disk_format"], step.before["container_format"]
        if (image["disk_format"], image["container_format"]) != formats:
            raise Conflict("the image's formats were changed during the upload; nothing was kept of the data")
        self._quotas.check_size(txn, image["owner"], step.placed["size"] or 0)
        attributes = data_attributes(step.placed, step.virtual_size, formats)
        changes = Changes(attributes | root_disks.refusal_attributes(step.nova_refusal))
        position = self._images.append_update(
            txn, step.upload.request, image, changes, add_locations=[step.placed], conditional=False
        )
        self._arrivals.note_position(txn, step.ticket, position)
        return position


def _signature(image: Image, upload: Upload) -> Signature | None:
    """Return the signature that the uploaded data must match, if any. Staged data are verified by their import."""
    return None if upload.is_staged else signature_in(_properties_after(image, upload))


def _properties_after(image: Image, upload: Upload) -> dict[str, str]:
    """Return the image's properties with the changes that the upload requests, as uploads in API version 1 can."""
    if upload.new is not None:
        return upload.new.properties
    changes = upload.changes or Changes()
    kept = {name: value for name, value in image["properties"].items() if f"properties.{name}" not in changes.unset}
    return kept | {name.removeprefix("properties."): value for name, value in changes.set.items()}


def _note_attempt(txn: Txn, step: BeginUpload) -> UploadAttempt | None:
    """Record the start of an upload attempt, and return the earlier failed attempt that it may be a retry of.

    The recorded size, which a retry must reach to count as complete, never decreases.
    """
    uuid = step.upload.uuid
    size = step.upload.size
    earlier = attempts.get(txn, uuid)
    if earlier is None and step.upload.is_repeated and size != 0:
        earlier = UploadAttempt("")
        attempts.note(txn, uuid, earlier)
    if earlier is None or earlier.key == step.ticket.key:
        attempts.note(txn, uuid, UploadAttempt(step.ticket.key, size))
        return None
    if earlier.size is not None:
        attempts.note(txn, uuid, UploadAttempt(earlier.key, None if size is None else max(size, earlier.size)))
    return earlier


def _check_queued(image: Image, upload: Upload) -> None:
    if not upload.is_staged and (image["disk_format"] is None or image["container_format"] is None):
        raise BadRequest("Properties disk_format, container_format must be set prior to saving data.")
    if image["status"] != "queued":
        wanted = "uploading" if upload.is_staged else "saving"
        raise Conflict(f"Image status transition from {image['status']} to {wanted} is not allowed")
