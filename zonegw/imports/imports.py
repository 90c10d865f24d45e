"""Imports: bring staged data, data of a URL, or data of another zone into the stores that a client names.

A location that a client adds to an image is imported too: the data at the URL are copied.

A job runs in the background and continues after a restart. It starts from complete and inspected data: staged ones,
which `web-download` fetches first, or those that the image has. It writes them to one store after the other. The image
gets all locations at the end if every store must succeed, else after each store. Copies without an owner are garbage.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Any, cast
from uuid import uuid4

from raftreg.backoff import Backoff
from raftreg.listeners.request_log import CURRENT_ID
from raftreg.listeners.shares import Shares, has_share
from raftreg.logs import Outcome, request_ended
from zonegw.access.identity import Identity
from zonegw.config.imports import COPY_IMAGE, GLANCE_DIRECT, LOCATION, WEB_DOWNLOAD, ImportRules
from zonegw.config.limits import Limits
from zonegw.data.image_data import ImageData, Source
from zonegw.data.placement import Placement, data_attributes
from zonegw.data.store_names import StoreNames, store_name
from zonegw.database.garbage import Garbage
from zonegw.database.quarantine import skipped
from zonegw.database.store import Txn
from zonegw.errors import (
    BadRequest,
    Conflict,
    DataUnavailable,
    GatewayError,
    GatewaysAway,
    NotFound,
    NotLeader,
    StorageFull,
    Unavailable,
)
from zonegw.images.activity import Activity
from zonegw.images.images import Changes, Images, Request
from zonegw.images.import_jobs import Job
from zonegw.images.sizes import check_locations
from zonegw.imports.staging import Staging
from zonegw.imports.web_download import WebDownload
from zonegw.records import Attributes, Image, StoredLocation
from zonegw.stores.disk import File
from zonegw.stores.own import OwnStores

logger = logging.getLogger(__name__)

# How often useless staged data are looked for.
SWEEP_S = 600
NEEDED_STATUS = {GLANCE_DIRECT: "uploading", WEB_DOWNLOAD: "queued", COPY_IMAGE: "active", LOCATION: "queued"}
ACTIONS = {COPY_IMAGE: "copy_image", LOCATION: "add_image_location"}


@dataclass(frozen=True, slots=True)
class Wanted:
    """An import that a client requests. Without `stores` and `all_stores` the data go to this zone's default store.
    `sha512` is what the client announced."""

    method: str
    uri: str | None = None
    stores: tuple[str, ...] = field(default=())
    all_stores: bool = False
    must_succeed: bool = True
    sha512: str | None = None


class Imports:
    """Import jobs of one gateway."""

    def __init__(
        self, images: Images, activity: Activity, image_data: ImageData, own: OwnStores, placement: Placement,
        stores: StoreNames, garbage: Garbage, rules: ImportRules, limits: Limits,
    ) -> None:  # fmt: skip
        self._images = images
        self._staged, self._jobs = activity.staged, activity.jobs
        self._garbage = garbage
        self._image_data = image_data
        self._own = own
        self._placement = placement
        self._stores = stores
        self._limits = limits
        self._web = WebDownload(rules.web, limits)
        self.methods = rules.methods
        self.staging = Staging(images, activity, placement, limits)
        self._places = Shares(limits.imports_running_max)
        self._waiting: list[Job] = []
        self._changed = asyncio.Event()

    # Requests.

    async def start(self, request: Request, uuid: str, wanted: Wanted) -> None:
        """Acknowledge an import, which then runs in the background. Raises Glance's errors, and DataUnavailable if none
        of the stores can be reached now."""
        uuid = uuid.lower()
        targets = self._startable(request, uuid, wanted)
        if wanted.method == LOCATION and wanted.uri is not None and not _is_web(wanted.uri):
            await self._image_data.at(request.who, wanted.uri)
        await self._stores.asked(targets)
        # Another import may have begun meanwhile.
        targets = self._startable(request, uuid, wanted)
        if not targets:
            return await self._images.store.durable()
        job = self._job(request, uuid, wanted, targets)
        with self._images.store.transaction(grows=True) as txn:
            if wanted.method == COPY_IMAGE:  # what was staged here are not the data that the image has by now
                self._staged.discard(txn, uuid)
            self._jobs.save(txn, job)
        self._waiting.append(job)
        self._changed.set()
        return await self._images.store.durable()

    def _startable(self, request: Request, uuid: str, wanted: Wanted) -> list[str]:
        """The stores that lack the data. Raises what forbids the import now."""
        image = self._images.writable(self._images.store.read(), request.who, uuid, _action(wanted.method))
        return self._allowed(request, image, wanted)

    def check_new(self, request: Request, attributes: Attributes, wanted: Wanted) -> None:
        """Raises what forbids an import into an image that is about to be created with these attributes."""
        new = {**attributes, "uuid": "", "status": "queued", "size": None, "locations": []}
        self._allowed(request, cast("Image", new), wanted)

    def _allowed(self, request: Request, image: Image, wanted: Wanted) -> list[str]:
        self._check(image, wanted)
        targets = self._targets(image, wanted)
        check_locations(len(image["locations"]) + len(targets))
        self._check_quotas(image, wanted, len(targets))
        projects = [job.project for job in self._jobs.unfinished()]
        own = projects.count(request.who.project)
        if targets and not has_share(own, len(projects), self._limits.imports_pending_max):
            raise Unavailable("too many imports at once (limits.imports_pending_max)")
        return targets

    def _check(self, image: Image, wanted: Wanted) -> None:
        method, status = wanted.method, image["status"]
        is_web = wanted.uri is not None and (method != LOCATION or _is_web(wanted.uri))
        needed = method if method != LOCATION else WEB_DOWNLOAD if is_web else None
        if needed is not None and needed not in self.methods:
            raise BadRequest(f"Unknown import method name '{needed}'; there are: {', '.join(self.methods)}")
        if wanted.uri is not None and is_web:
            self._web.check(wanted.uri)
        if self._jobs.is_busy(image["uuid"]):
            raise Conflict("an import of this image is under way: wait for it")
        if status != NEEDED_STATUS[method]:
            raise Conflict(f"{method} needs an image that is {NEEDED_STATUS[method]}, this one is {status}")
        for name in ("container_format", "disk_format"):
            if not image[name]:
                raise Conflict(f"'{name}' needs to be set before import")
        if method == GLANCE_DIRECT and image["uuid"] not in self._staged:
            raise Conflict("the image's data are still being staged: wait for it")

    def _check_quotas(self, image: Image, wanted: Wanted, copies: int) -> None:
        read, quotas = self._images.store.read(), self._images.quotas
        quotas.check_size(read, image["owner"], copies * (image["size"] or 0))
        if wanted.uri is not None:
            quotas.check_uploading(read, image["owner"])

    def _targets(self, image: Image, wanted: Wanted) -> list[str]:
        """The stores that lack the data; those of this zone first, because they need no network."""
        try:
            names = self._stores.names() if wanted.all_stores else [self._stores.choose(s) for s in wanted.stores]
        except BadRequest as error:
            raise Conflict(error.message) from None  # Nova takes 400 for "another node has begun the copy"
        targets = sorted(set(names or [self._stores.default]), key=lambda name: (not self._stores.is_own(name), name))
        there = {store_name(location) for location in image["locations"]}
        if not wanted.all_stores and (doubled := there.intersection(targets)):
            raise BadRequest(f"Image is already present at store '{min(doubled)}'")
        return [name for name in targets if name not in there]

    def _job(self, request: Request, uuid: str, wanted: Wanted, targets: list[str]) -> Job:
        who, now = request.who, self._images.catalogue.now_us()
        return Job(
            id=str(uuid4()), uuid=uuid, method=wanted.method, stores=targets, must_succeed=wanted.must_succeed,
            user=who.user, project=who.project, roles=sorted(who.roles), created_us=now, updated_us=now,
            request_id=request.request_id, uri=wanted.uri, sha512=wanted.sha512,
        )  # fmt: skip

    # Jobs.

    async def run(self) -> None:
        """Run at most `imports_running_max` jobs at a time, those of each project in the order of their requests; never
        returns. Jobs that a failure or the gateway's end interrupted are run again."""
        self._waiting, self._places = self._jobs.unfinished(), Shares(self._limits.imports_running_max)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._images.store.writer(self._sweep))
            while True:
                self._changed.clear()
                for job in list(self._waiting):
                    if self._places.free_for(job.project):
                        self._waiting.remove(job)
                        self._places.take(job.project)
                        group.create_task(self._images.store.writer(self._run, job))
                await self._changed.wait()

    async def _run(self, job: Job) -> None:
        try:
            with skipped(f"import {job.id} of image {job.uuid}"):
                await self._do(job)
        finally:
            self._places.give_back(job.project)
            self._changed.set()

    async def _do(self, job: Job) -> None:
        message = reason = ""
        CURRENT_ID.set(job.request_id)
        try:
            await self._begin(job)
            await self._carry_out_patiently(job)
        except asyncio.CancelledError:
            with suppress(StorageFull, NotLeader):
                self._save(job, starts=job.starts - 1)  # a planned restart is no failure of the import
            raise
        except GatewayError as error:
            message, reason = error.message, str(error)
        except Exception as error:
            logger.exception("import %s of image %s failed", job.id, job.uuid)
            message = "the gateway failed to import; its log has the reason"
            reason = f"{type(error).__name__}: {error}"
        _log(job, "failed" if message else "changed", reason=reason or None)
        await self._finish(job, message)

    async def _begin(self, job: Job) -> None:
        if job.starts >= self._limits.import_starts_max:
            raise Unavailable(f"given up: the gateway ended during each of {job.starts} starts of this import")
        self._save(job, starts=job.starts + 1, status="processing")
        await self._images.store.durable()

    def _save(self, job: Job, **changes: Any) -> None:
        with self._images.store.transaction() as txn:
            self._jobs.save(txn, job, updated_us=self._images.catalogue.now_us(), **changes)

    async def _carry_out_patiently(self, job: Job) -> None:
        """A failure would discard the staged data, so the restart of another gateway of the group is waited for."""
        limits, clock = self._limits, asyncio.get_running_loop().time
        backoff, end = Backoff(limits.retry_delay_min_s, limits.retry_delay_max_s), clock() + limits.import_wait_max_s
        while True:
            try:
                return await self._carry_out(job)
            except GatewaysAway:
                if clock() >= end:
                    raise
            await asyncio.sleep(backoff.next_s())
            self._check_wanted(job)

    async def _carry_out(self, job: Job) -> None:
        if job.uri is not None and not self._has_bytes(job):
            await self._download(job)
        await self._inspect(job)
        problem: GatewayError | None = None
        for store in list(job.stores):
            try:
                await self._place(job, store)
            except GatewayError as error:
                if job.must_succeed or isinstance(error, GatewaysAway):
                    raise
                problem = error
                self._note_failure(job, store, error)
                continue
            if not job.must_succeed:
                await self._register(job)
        await self._register(job)
        if problem is not None and not job.owned:
            raise problem

    def _has_bytes(self, job: Job) -> bool:
        return job.uuid in self._staged or bool(self._image(job)["locations"])

    def _image(self, job: Job, txn: Txn | None = None) -> Image:
        self._check_wanted(job)
        txn = txn or self._images.store.read()
        return self._images.writable(txn, self._request(job).who, job.uuid, _action(job.method))

    def _request(self, job: Job) -> Request:
        """The job changes the image in the name of the client that started it."""
        who = self._images.policy.recognise(Identity(job.user, job.project, frozenset(job.roles)))
        return Request(who, job.request_id)

    def _check_wanted(self, job: Job) -> None:
        if self._jobs.is_cancelled(job):
            raise NotFound("the image was deleted")

    async def _download(self, job: Job) -> None:
        """Stage the data of the job's URL."""
        async with aclosing(self._at(job, job.uri or "")) as source:
            body = self._images.quotas.staging(self._images.store.read(), self._image(job)["owner"], source)
            placed = await self._placement.stage(job.uuid, self._while_wanted(job, body))
        with self._placement.discarded_on_failure([placed["key"]]), self._images.store.transaction(grows=True) as txn:
            self.staging.put(txn, self._image(job, txn), placed)
        await self._images.store.durable()

    async def _at(self, job: Job, uri: str) -> AsyncGenerator[bytes]:
        """The data at the job's URL."""
        if job.method == WEB_DOWNLOAD or _is_web(uri):
            pieces = self._web.read(uri)
        else:
            pieces = _pieces(await self._image_data.at(self._request(job).who, uri), self._limits.data_chunk_bytes)
        async with aclosing(pieces):
            async for piece in pieces:
                yield piece

    async def _inspect(self, job: Job) -> None:
        """Inspect staged data. The image's formats may have changed since the data were staged."""
        staged = self._staged.get(job.uuid)
        if staged is None:
            return
        if job.sha512 not in (None, staged["sha512"]):
            raise BadRequest(f"the data have the sha512 {staged['sha512']}, not the one in validation_data")
        image = self._image(job)
        inspection = self._image_data.inspection(image)
        async with aclosing(_pieces(await self._open_staged(image, staged), self._limits.data_chunk_bytes)) as pieces:
            async for _ in inspection.of(self._while_wanted(job, pieces)):
                if inspection.decided:
                    break
        job.virtual_size = inspection.virtual_size(staged["size"])
        job.disk_format, job.container_format = inspection.formats

    async def _open_staged(self, image: Image, staged: StoredLocation) -> Source:
        found = await self._own.find_in(self._own.local.name, staged["key"], staged["size"])
        if found is None:
            raise NotFound("the image's data are gone")
        return Source(image, file=found) if isinstance(found, File) else Source(image, fetch=found)

    async def _while_wanted(self, job: Job, body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for piece in body:
            self._check_wanted(job)
            yield piece

    async def _place(self, job: Job, store: str) -> None:
        """Write the data to one store."""
        staged = self._staged.get(job.uuid)
        if staged is not None and store == store_name(staged):
            placed = staged
        else:
            placed = await self._copy(job, staged, store)
        with self._placement.discarded_on_failure([placed["key"]]), self._images.store.transaction() as txn:
            self._placement.owned(txn, [placed["key"]])
            self._jobs.save(txn, job, placed=[*job.placed, placed], stores=_without(job.stores, store))
        await self._images.store.durable()

    async def _copy(self, job: Job, staged: StoredLocation | None, store: str) -> StoredLocation:
        image = self._image(job)
        source = await self._open_staged(image, staged) if staged else await self._image_data.open(image)
        body = self._while_wanted(job, _pieces(source, self._limits.data_chunk_bytes))
        size = staged["size"] if staged else image["size"]
        placed = await self._placement.place(job.uuid, store, body, size, project=image["owner"])
        wanted = staged["sha512"] if staged else image["os_hash_value"]
        with self._placement.discarded_on_failure([placed["key"]]):
            if wanted is not None and placed["sha512"] != wanted:
                raise DataUnavailable("the source's bytes do not match their sha512: the copy is dropped")
        return placed

    async def _register(self, job: Job) -> None:
        """Give the placed data to the image."""
        placed = job.placed
        if not placed:
            return
        try:
            await self._images.settle(*self._append(job, placed))
        except GatewayError:
            self._save(job, failed=[*job.failed, *map(store_name, placed)])
            raise

    def _append(self, job: Job, placed: list[StoredLocation]) -> tuple[Image, int]:
        """Queue the write that registers the data; returns the image and the write's position."""
        staged = self._staged.get(job.uuid)
        with self._images.store.transaction() as txn:
            image = self._image(job, txn)
            self._images.quotas.check_size(txn, image["owner"], sum(location["size"] for location in placed))
            changes = self._activation(job, image, placed[0])
            position = self._images.append_update(
                txn, self._request(job), image, changes, add_locations=placed, conditional=False
            )
            if staged is not None and staged["key"] in [location["key"] for location in placed]:
                self._staged.take(txn, job.uuid)
            self._jobs.save(txn, job, placed=[], owned=job.owned + len(placed))
        return image, position

    @staticmethod
    def _activation(job: Job, image: Image, placed: StoredLocation) -> Changes:
        if image["status"] == "importing":
            return Changes(data_attributes(placed, job.virtual_size, (job.disk_format, job.container_format)))
        if image["status"] not in ("active", "deactivated") or image["os_hash_value"] != placed["sha512"]:
            raise Conflict("the image got other data meanwhile: what was imported is dropped")
        return Changes()

    def _note_failure(self, job: Job, store: str, error: GatewayError) -> None:
        _log(job, "failed", store=store, reason=str(error))
        message = f"{store}: {error.message}"
        self._save(job, stores=_without(job.stores, store), failed=[*job.failed, store], message=message)

    async def _finish(self, job: Job, problem: str) -> None:
        """Record the result, and discard data that did not get to the image. Without room for that, try again: an error
        would end all other jobs too."""
        while True:
            try:
                self._end(job, problem)
                return await self._images.store.durable()
            except StorageFull as error:
                logger.error("the result of import %s can't be recorded now, will retry: %s", job.id, error)
                await asyncio.sleep(self._limits.retry_delay_max_s)

    def _end(self, job: Job, problem: str) -> None:
        result: dict[str, Any] = {"status": "success"}
        if problem:
            result = {"status": "failure", "message": problem, "failed": [*job.failed, *job.stores]}
        now = self._images.catalogue.now_us()
        with self._images.store.transaction() as txn:
            owned = self._images.catalogue.data_keys(txn, job.uuid)  # if an older copy of the database has the job
            self._garbage.discard(txn, [placed for placed in job.placed if placed["key"] not in owned])
            self._staged.discard(txn, job.uuid)
            self._jobs.save(txn, job, updated_us=now, placed=[], stores=[], **result)
            self._jobs.prune(txn, now)

    async def _sweep(self) -> None:
        while True:
            try:
                self._discard_useless()
            except StorageFull as error:
                logger.error("useless staged data can't be discarded now, will retry: %s", error)
            await asyncio.sleep(SWEEP_S)

    def _discard_useless(self) -> None:
        """Discard staged data that were not imported in time, or whose image got other data in another zone."""
        expired = self._staged.expired(self._images.catalogue.now_us())
        for uuid in [uuid for uuid in self._staged.sizes() if not self._jobs.is_busy(uuid)]:
            with skipped(f"staged data of image {uuid}"):
                read, catalogue = self._images.store.read(), self._images.catalogue
                image = None if catalogue.has_namesake(read, uuid) else catalogue.get(read, uuid)
                if uuid in expired or (image is not None and image["status"] != "queued"):
                    with self._images.store.transaction() as txn:
                        self._staged.discard(txn, uuid)

    # Glance calls jobs tasks.

    def tasks(self, who: Identity, uuid: str | None = None) -> list[Job]:
        """Jobs that `who` may see, newest first; only those of the image `uuid` if it is given."""
        found = [job for job in self._jobs.committed() if who.is_admin or job.project == who.project]
        return [job for job in reversed(found) if uuid in (None, job.uuid)]


def _log(job: Job, outcome: Outcome, **more: str | None) -> None:
    """The request was answered long ago: this is the line with its result."""
    caller = {"request_id": job.request_id, "user": job.user, "project": job.project}
    request_ended(outcome, "import", {**caller, "image": job.uuid, "task": job.id, "import_method": job.method, **more})


def _action(method: str) -> str:
    return ACTIONS.get(method, "modify_image")


def _without(stores: list[str], done: str) -> list[str]:
    return [store for store in stores if store != done]


def _is_web(uri: str) -> bool:
    return uri.lower().startswith(("http://", "https://"))


async def _pieces(source: Source, chunk_bytes: int) -> AsyncGenerator[bytes]:
    """The source's bytes."""
    if source.fetch is not None:
        async for piece in source.fetch.read(0, source.fetch.size, chunk_bytes):
            yield piece
    elif source.file is not None:
        async for piece in source.file.read(0, None, chunk_bytes):
            yield piece
