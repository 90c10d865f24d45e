"""Imports: bring staged data, data of a URL, or data of another zone into the stores that a client names.

A location that a client adds to an image is imported too, unless its object is used in place (`zonegw.data.adoption`):
the data at the URL are copied.

A job starts at the gateway that handles the request (`runner`). If that gateway stops, the job continues after its
restart, or at another gateway of the group.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from typing import ClassVar, cast
from uuid import uuid4

from raftreg.listeners.shares import has_share
from raftreg.service.workers import Worker
from zonegw.access.identity import Identity
from zonegw.blobs.ingest import Ingest
from zonegw.blobs.steps import Handlers, Step
from zonegw.config.imports import COPY_IMAGE, GLANCE_DIRECT, LOCATION, WEB_DOWNLOAD, ImportRules
from zonegw.data.image_data import ImageData
from zonegw.data.store_names import StoreNames, store_name
from zonegw.database import prefetched
from zonegw.database.import_job import Job
from zonegw.database.quarantine import skip_bad_record
from zonegw.errors import (
    BadRequest,
    Conflict,
    Degraded,
    NotFound,
    StorageFull,
    Unavailable,
)
from zonegw.images.images import Images
from zonegw.images.sizes import check_locations
from zonegw.images.writes import Request
from zonegw.imports.job_steps import action_of
from zonegw.imports.runner import is_web
from zonegw.imports.web_download import WebDownload
from zonegw.key_manager.barbican import ClientTokens
from zonegw.records import Attributes, Image, Signature, SignatureCheck, signature_in

# The interval of the search for staged data that can no longer be imported.
SWEEP_S = 600
FOR_CLONES = "copy_image_for_clones"
_NOT_COPIED = "the image can be downloaded, but not copied"
NEEDED_STATUS = {GLANCE_DIRECT: "uploading", WEB_DOWNLOAD: "queued", COPY_IMAGE: "active", LOCATION: "queued"}


@dataclass(frozen=True, slots=True)
class ImportRequest:
    """The parameters of an import that a client requests.

    Without `stores` and `all_stores`, the data go to this zone's default store. `sha512` is the hash that the client
    announced for the data.
    """

    method: str
    uri: str | None = None
    stores: tuple[str, ...] = field(default=())
    all_stores: bool = False
    must_succeed: bool = True
    sha512: str | None = None


class StartImport(Step[Signature | None]):
    """The step that records a new import job with the ID `job`, to be run by the process `holder`.

    With `verifies_signature`, the job of a signed image is recorded only if `check` is for its signature. Otherwise the
    result is the signature: the caller reads its certificate, and repeats the step.
    """

    changes_image: ClassVar[bool] = True

    job: str
    holder: str
    request: Request
    uuid: str
    wanted: ImportRequest
    verifies_signature: bool = False
    check: SignatureCheck | None = None

    def new_client(self) -> Identity:
        return self.request.who


class Imports:
    """The use cases that validate, start and list image imports."""

    def __init__(
        self,
        images: Images,
        image_data: ImageData,
        ingest: Ingest,
        stores: StoreNames,
        web: WebDownload,
        rules: ImportRules,
    ) -> None:
        self._images = images
        self._image_data = image_data
        self._ingest = ingest
        self._stores = stores
        self._web = web
        self._staged = images.activity.staged
        self._jobs = images.activity.jobs
        self._limits = images.limits
        self._certificates = image_data.certificates
        self.methods = rules.methods

    def handlers(self) -> Handlers:
        return {StartImport: self._start}

    async def start(
        self,
        request: Request,
        uuid: str,
        wanted: ImportRequest,
        tokens: ClientTokens | None = None,
        *,
        within_write: bool = False,
    ) -> None:
        """Validate and record an import, which then runs in the background.

        `within_write` means that the call is part of a write that is already running at the leader. The certificate of
        a signed image is read with `tokens`. Raises the errors that Glance would, or Unavailable, for example if
        Barbican is unreachable or all target stores are in unreachable zones.
        """
        holder = self._ingest.transfers.name
        # A copy is of data that are active already, and is checked by their hash.
        verifies_signature = wanted.method != COPY_IMAGE or self._certificates.is_configured
        step = StartImport(str(uuid4()), holder, request, uuid.lower(), wanted, verifies_signature)
        send = self._start if within_write else self._ingest.ask
        try:
            if signature := await send(step):
                step.check = await self._signature_check(signature, wanted, tokens)
                if await send(step):
                    raise Conflict("the image's signature was changed during this request: import again")
        except (NotFound, Degraded) as error:
            if not self._is_for_clones(wanted):
                raise
            # After a 409, Nova downloads the image. Any other refusal fails the build.
            self._images.show(request.who, uuid)
            why = error.message if isinstance(error, Degraded) else "it is deleted, and only retained"
            raise Conflict(f"{_NOT_COPIED}: {why}") from None

    async def _signature_check(
        self, signature: Signature, wanted: ImportRequest, tokens: ClientTokens | None
    ) -> SignatureCheck:
        """Fetch the certificate that verifies `signature`. As in Glance, a refusal fails the job and not the request.

        For a copy into Ceph, which Nova requests in order to clone, any failure raises Conflict, so that Nova downloads
        the image instead.
        """
        if not self._is_for_clones(wanted):
            return await self._certificates.check_for(signature, tokens)
        try:
            check = await self._certificates.check_for(signature, tokens)
        except Unavailable as error:
            raise Conflict(f"{_NOT_COPIED}: {error.message}", cause=error.cause) from None
        if check["refusal"]:
            raise Conflict(f"{_NOT_COPIED}: {check['refusal']}")
        return check

    async def _start(self, step: StartImport) -> Signature | None:
        request = step.request
        uuid = step.uuid
        wanted = step.wanted
        if self._jobs.get(step.job) is None:
            targets = self._check_start(request, uuid, wanted)
            if wanted.method == LOCATION and wanted.uri is not None and not is_web(wanted.uri):
                await self._image_data.open_url(request.who, wanted.uri)
            await self._stores.check_reachable(targets)
        # This import or another one may have begun meanwhile.
        if self._jobs.get(step.job) is None and (targets := self._check_start(request, uuid, wanted)):
            if step.verifies_signature and (signature := self._unread_signature(step)):
                return signature
            with self._images.store.transaction(grows=True) as txn:
                if wanted.method == COPY_IMAGE:  # what was staged here are not the data that the image has by now
                    self._staged.discard(txn, uuid)
                self._jobs.save(txn, self._job(step, targets))
        await self._images.store.durable()
        return None

    def _unread_signature(self, step: StartImport) -> Signature | None:
        """Return the signature whose certificate must still be fetched before the import can begin, if any."""
        image = self._images.find(self._images.store.read(), step.request.who, step.uuid)
        signature = signature_in(image["properties"])
        return None if step.check and step.check["signature"] == signature else signature

    def _check_start(self, request: Request, uuid: str, wanted: ImportRequest) -> list[str]:
        """Check that the client may start this import now, and return the stores to import into.

        The list is empty if a running import already makes the wanted copies.
        """
        images = self._images
        read = self._images.store.read()
        action = action_of(wanted.method)
        if self._is_for_clones(wanted):
            image = images.find(read, request.who, uuid)
            if images.policy.allows(FOR_CLONES, request.who, image):
                action = FOR_CLONES
        image = images.writable(read, request.who, uuid, action)
        return [] if self._is_covered_by_running_job(image, wanted) else self._check_import(request, image, wanted)

    def _is_for_clones(self, wanted: ImportRequest) -> bool:
        """Return whether the import is a copy into one Ceph store of this zone, as Nova requests for cloning."""
        if wanted.method == COPY_IMAGE and not wanted.all_stores and len(wanted.stores) <= 1:
            with suppress(BadRequest):
                return self._stores.kind(self._stores.choose(next(iter(wanted.stores), None))) == "rbd"
        return False

    def _is_covered_by_running_job(self, image: Image, wanted: ImportRequest) -> bool:
        """Return whether a running import already makes all the wanted copies. Raises the same errors as `_targets`."""
        job = self._jobs.latest(image["uuid"])
        if wanted.method != COPY_IMAGE or image["status"] != "active" or job is None or job.done:
            return False
        return {*job.stores, *map(store_name, job.placed)}.issuperset(self._targets(image, wanted))

    def check_new(self, request: Request, attributes: Attributes, wanted: ImportRequest) -> None:
        """Check that the import would be allowed for an image that is about to be created with these attributes."""
        new = {**attributes, "uuid": "", "status": "queued", "size": None, "properties": {}, "locations": []}
        self._check_import(request, cast("Image", new), wanted)

    def _check_import(self, request: Request, image: Image, wanted: ImportRequest) -> list[str]:
        self._check(image, wanted)
        targets = self._targets(image, wanted)
        check_locations(len(image["locations"]) + len(targets))
        self._check_quotas(image, wanted, len(targets))
        projects = [job.project for job in self._jobs.unfinished()]
        own = projects.count(request.who.project)
        if targets and not has_share(own, len(projects), self._limits.imports_pending_max):
            raise Unavailable("too many imports at once (limits.imports_pending_max)")
        return targets

    def _check(self, image: Image, wanted: ImportRequest) -> None:
        method = wanted.method
        status = image["status"]
        downloads = wanted.uri is not None and (method != LOCATION or is_web(wanted.uri))
        needed: str | None = method
        if method == LOCATION:
            needed = WEB_DOWNLOAD if downloads else None
        if needed is not None and needed not in self.methods:
            raise BadRequest(f"Unknown import method name '{needed}'; there are: {', '.join(self.methods)}")
        if wanted.uri is not None and downloads:
            self._web.check(wanted.uri)
        if self._jobs.is_busy(image["uuid"]):
            raise Conflict("an import of this image is under way: wait for it")
        if status != NEEDED_STATUS[method]:
            raise Conflict(f"{method} needs an image that is {NEEDED_STATUS[method]}, this one is {status}")
        for name in ("container_format", "disk_format"):
            if not image[name]:
                raise Conflict(f"'{name}' needs to be set before import")
        if method != COPY_IMAGE:
            self._images.check_disk_format(image["disk_format"])
        if method == GLANCE_DIRECT and image["uuid"] not in self._staged:
            raise Conflict("the image's data are still being staged: wait for it")

    def _check_quotas(self, image: Image, wanted: ImportRequest, copies: int) -> None:
        read = self._images.store.read()
        quotas = self._images.quotas
        quotas.check_size(read, image["owner"], copies * (image["size"] or 0))
        if wanted.uri is not None:
            quotas.check_uploading(read, image["owner"])

    def _targets(self, image: Image, wanted: ImportRequest) -> list[str]:
        """Return the import's target stores in which the image has no location, not even a lost one.

        A single target with a prefetched copy of this zone is returned too, because that copy becomes permanent. This
        zone's stores come first, because they need no other zone. Raises Conflict for an unknown store or, without
        `all_stores`, BadRequest if a target already has the image.
        """
        try:
            if wanted.all_stores:
                names = self._stores.writable_names(image)
            else:
                names = [self._stores.choose_writable(name, image) for name in wanted.stores]
        except BadRequest as error:
            raise Conflict(error.message) from None  # Nova takes 400 for "another node has begun the copy"
        # A client copies a backup in order to use it, so the copy doesn't belong in the store for backups.
        default = self._stores.default if wanted.method == COPY_IMAGE else self._stores.default_for(image["properties"])
        targets = sorted(set(names or [default]), key=lambda name: (not self._stores.is_own(name), name))
        present = {store_name(location) for location in image["locations"]}
        own = prefetched.in_zone(image, self._images.zone)
        if own and targets == [store_name(own)] and not wanted.all_stores:  # it becomes permanent
            present.remove(targets[0])
        if not wanted.all_stores and (duplicates := present.intersection(targets)):
            store = min(duplicates)
            intact = {store_name(location) for location in image["locations"] if location["status"] == "active"}
            if store in intact:
                raise BadRequest(f"Image is already present at store '{store}'")
            raise BadRequest(
                f"store '{store}' has a copy of the image whose data are missing or corrupt. Its zone repairs the copy "
                "if another is readable; if this persists, contact an operator"
            )
        return [name for name in targets if name not in present]

    def _job(self, step: StartImport, targets: list[str]) -> Job:
        who = step.request.who
        wanted = step.wanted
        now = self._images.catalogue.now_us()
        return Job(
            id=step.job,
            uuid=step.uuid,
            method=wanted.method,
            stores=targets,
            must_succeed=wanted.must_succeed,
            user=who.user,
            project=who.project,
            roles=sorted(who.roles),
            created_us=now,
            updated_us=now,
            request_id=step.request.request_id,
            uri=wanted.uri,
            sha512=wanted.sha512,
            identity=who,
            holder=step.holder,
            signature_check=step.check,
        )

    def worker(self) -> Worker:
        """Return the leader's worker that periodically discards staged data that can no longer be imported."""
        return Worker(self._discard_useless, SWEEP_S, retry_on=(StorageFull,))

    async def _discard_useless(self) -> None:
        """Discard staged data that were not imported in time, or whose image got other data in another zone."""
        expired = self._staged.expired(self._images.store)
        for uuid in [uuid for uuid in self._staged.sizes() if not self._jobs.is_busy(uuid)]:
            with skip_bad_record(f"staged data of image {uuid}"):
                read = self._images.store.read()
                catalogue = self._images.catalogue
                image = None if catalogue.has_uuid_collision(read, uuid) else catalogue.get(read, uuid)
                if uuid in expired or (image is not None and image["status"] != "queued"):
                    with self._images.store.transaction() as txn:
                        self._staged.discard(txn, uuid)

    # Glance calls jobs tasks.

    def tasks(self, who: Identity, uuid: str | None = None) -> list[Job]:
        """Return the import jobs that `who` may see, newest first, optionally only those of the image `uuid`."""
        found = [job for job in self._jobs.committed() if who.is_admin or job.project == who.project]
        return [job for job in reversed(found) if uuid in (None, job.uuid)]
