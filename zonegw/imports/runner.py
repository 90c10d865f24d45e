"""Runs the import jobs that are assigned to this gateway. They continue across changes of leadership.

A job starts from complete and inspected data: staged ones, which `web-download` fetches first, or those that the image
has. Staged data may be unpacked and converted (`preparation`). The job verifies their signature, if any, and writes
them to one store after the other. The image gets all locations at the end if every store must succeed, else after each
store.

A transfer between zones waits out short outages itself. After a long one, the job waits without a slot, and tries again
(`outages`). The journal of the receiving zone keeps what has arrived.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import cast

from raftreg.listeners.request_log import CURRENT_ID
from raftreg.service.backoff import Backoff
from raftreg.service.logs import Outcome, log_request
from raftreg.service.pacing import is_set_within
from raftreg.service.workers import Worker
from zonegw.blobs.data import Data
from zonegw.blobs.import_slots import ImportSlot
from zonegw.blobs.ingest import Ingest
from zonegw.blobs.reader import Reader
from zonegw.blobs.remote.responses import OrderFailed
from zonegw.config.imports import COPY_IMAGE, WEB_DOWNLOAD
from zonegw.config.limits import Limits
from zonegw.config.quotas import SIZE
from zonegw.copies.copier import Copier
from zonegw.copies.steps import check_copy
from zonegw.data.image_data import ImageData
from zonegw.data.store_names import StoreNames, named, store_name
from zonegw.database.import_job import Job
from zonegw.database.store import Store
from zonegw.errors import (
    BadRequest,
    DataUnavailable,
    GatewayError,
    GatewaysAway,
    LeaseLost,
    NotFound,
    ZoneRetired,
)
from zonegw.images.images import Images
from zonegw.images.import_jobs import ImportJobs
from zonegw.images.writes import Request
from zonegw.imports import job_steps as steps
from zonegw.imports.meter import Meter
from zonegw.imports.outages import GivenUp, Outages
from zonegw.imports.preparation import Preparation
from zonegw.imports.web_download import WebDownload
from zonegw.imports.workspace import ImportEnvironment
from zonegw.key_manager.signatures import Verifier
from zonegw.records import Image
from zonegw.stores.interface import mint_key

logger = logging.getLogger(__name__)

# How often a task shows new progress. Each time is a write to the zone's database.
PROGRESS_S = 2.0


@dataclass(frozen=True, slots=True)
class Runner:
    """Starts the import jobs that are assigned to this gateway, and holds the components that they use."""

    store: Store
    images: Images
    jobs: ImportJobs
    ingest: Ingest
    reader: Reader
    data: ImageData
    web: WebDownload
    limits: Limits
    copier: Copier
    environment: ImportEnvironment
    stores: StoreNames

    def worker(self) -> Worker:
        """Return the worker that starts each job that is assigned to this process. The jobs outlive the worker."""
        return Worker(self._start_jobs, self.limits.retry_delay_max_s, self.jobs.changed)

    async def _start_jobs(self) -> None:
        transfers = self.ingest.transfers
        for job in self.jobs.committed():
            is_ours = job.holder == transfers.name and not job.done
            if is_ours and job.id not in transfers.imports and not transfers.is_stopping:
                transfers.imports[job.id] = asyncio.create_task(self.store.writer(self._run, job))

    async def _run(self, job: Job) -> None:
        try:
            await Import(self, job).run()
        except Exception:
            logger.exception("import %s of image %s was interrupted, and begins again", job.id, job.uuid)
        finally:
            del self.ingest.transfers.imports[job.id]


class Import:
    """One run of an import job at this gateway. After an interruption, the job continues in a new run."""

    def __init__(self, runner: Runner, job: Job) -> None:
        self._runner = runner
        self._ingest = runner.ingest
        self._limits = runner.limits
        self._progress = steps.Progress(job, None, None)
        self._number = job.steps
        self._has_begun = False
        self._meter = Meter(self._check_wanted, runner.limits.fetch_idle_max_s)
        self._outages = Outages(job, runner.images, runner.stores, runner.ingest.transfers.others)
        self._slot: ImportSlot | None = None
        self._has_had_turn = asyncio.Event()
        self._is_verified = False
        self._skipped_for: GatewayError | None = None
        self._registration: steps.ImportRegisters | None = None
        # Names the data for the zones to which they are uploaded, so that a later attempt can resume.
        self._transfer = job.id
        self._preparation: Preparation | None = None
        # The unpacked or converted data, if the preparation has changed the staged data.
        self._changed: Data | None = None

    @property
    def job(self) -> Job:
        return self._progress.job

    @property
    def _image(self) -> Image:
        if self._progress.image is None:
            raise NotFound("the image was deleted")
        return cast("Image", self._progress.image)

    def _next_step_id(self) -> steps.StepId:
        self._number = max(self._number, self.job.steps) + 1
        return steps.StepId(self.job.id, self._ingest.transfers.name, self._number)

    async def _report(self, step: steps.JobStep) -> None:
        self._progress = await self._ingest.ask(step)

    async def run(self) -> None:
        """Carry the job out and record its result, unless it passes to another gateway."""
        CURRENT_ID.set(self.job.request_id)
        try:
            with suppress(LeaseLost, ZoneRetired):
                await self._finish(await self._attempt())
        except asyncio.CancelledError:
            with suppress(GatewayError, TimeoutError):
                async with asyncio.timeout(self._limits.shutdown_grace_s):
                    await self._report(steps.ImportPauses(self._next_step_id(), self._has_begun))
            raise

    async def _attempt(self) -> str:
        """Carry out the job, and return the failure message for its client, or an empty string after success."""
        message = reason = ""
        ended = asyncio.Event()
        showing = asyncio.create_task(self._show_progress(ended))
        try:
            await self._carry_out_despite_outages()
        except LeaseLost:
            raise
        except GatewayError as error:
            message = error.message
            reason = str(error)
        except Exception as error:
            logger.exception("import %s of image %s failed", self.job.id, self.job.uuid)
            message = "the gateway failed to import; its log has the reason"
            reason = f"{type(error).__name__}: {error}"
        finally:
            ended.set()
            showing.cancel()  # a report of progress may be waiting for a leader
            if self._preparation is not None:
                self._preparation.close()
        _log(self.job, "failed" if message else "changed", reason=reason or None)
        return message

    async def _show_progress(self, ended: asyncio.Event) -> None:
        """Show the progress in the task, and let other imports use this one's slot while it is stalled."""
        await self._has_had_turn.wait()
        shown = ""
        while not await is_set_within(ended, PROGRESS_S):
            if self._slot is not None and self._meter.is_stalled:
                self._slot.release()
            elif self._slot is not None:
                self._slot.reclaim()
            if (progress := str(self._meter)) != shown:
                is_waiting = self._slot is None or self._meter.is_stalled
                step = steps.ImportAdvances(self.job.id, self._ingest.transfers.name, progress, is_waiting)
                with suppress(GatewayError):
                    await self._ingest.ask(step)
                    shown = progress

    async def _finish(self, problem: str) -> None:
        unconfirmed = tuple(map(store_name, self.job.placed)) if self._registration else ()
        while True:
            try:
                return await self._report(steps.ImportEnds(self._next_step_id(), problem, unconfirmed))
            except (LeaseLost, ZoneRetired):
                raise
            except GatewayError as error:
                logger.warning("the result of import %s can't be recorded now, will retry: %s", self.job.id, error)
                await asyncio.sleep(self._limits.retry_delay_max_s)

    async def _carry_out_despite_outages(self) -> None:
        """Carry out the job, and try again whenever an outage of another zone or of the registry has ended."""
        while True:
            try:
                return await self._carry_out_in_turn()
            except GatewayError as error:
                if not self._outages.is_outage(error):
                    raise
                outage = error.with_traceback(None)  # its frames hold image data
            logger.warning("import %s of image %s waits, and will continue: %s", self.job.id, self.job.uuid, outage)
            self._meter.begin(f"waiting to continue: {outage.message}")
            try:
                await self._outages.wait(outage, self.job.stores, self._meter.furthest.total())
            except GivenUp as error:
                if self.job.must_succeed or not self.job.owned or self._registration or self._outages.is_unconfirmed():
                    raise
                for store in list(self.job.stores):
                    await self._skip(store, error)
                return None
            self._meter.begin("waiting for its turn to continue")

    async def _carry_out_in_turn(self) -> None:
        transfers = self._ingest.transfers
        places = transfers.copy_places if self.job.method == COPY_IMAGE else transfers.import_places
        async with places.slot(self.job.project, self._outages.other_zones(self.job.stores)) as self._slot:
            try:
                self._has_had_turn.set()
                self._meter.begin("")
                if not self._has_begun:
                    await self._report(steps.ImportBegins(self._next_step_id()))
                    self._has_begun = True
                await self._carry_out_with_retries()
            finally:
                self._slot = None

    async def _carry_out_with_retries(self) -> None:
        """Carry out the job, and retry for up to `import_wait_max_s` while other gateways of the group are unreachable.

        They may just be restarting, and a failure would discard the staged data.
        """
        limits = self._limits
        clock = asyncio.get_running_loop().time
        backoff = Backoff(limits.retry_delay_min_s, limits.retry_delay_max_s)
        end = clock() + limits.import_wait_max_s
        while True:
            try:
                return await self._carry_out()
            except GatewaysAway:
                if clock() >= end:
                    raise
            await asyncio.sleep(backoff.next_s())
            self._check_wanted()

    async def _carry_out(self) -> None:
        if self._registration is not None:
            await self._register()
        check = self.job.signature_check
        verifier = Verifier(self.job.uuid, check) if check else None
        if self.job.uri is not None and not (self._progress.staged or self._image["locations"]):
            await self._download(self.job.uri)
        await self._prepare()
        if verifier and self.job.stores and not self._is_verified:
            await self._verify(verifier)
            self._is_verified = True
        outage: GatewayError | None = None
        for store in list(self.job.stores):
            try:
                await self._place(store)
            except GatewayError as error:
                if self.job.must_succeed or isinstance(error, GatewaysAway | LeaseLost):
                    raise
                if self._outages.is_outage(error) and not self._may_skip():
                    outage = error  # the other stores don't wait for this one
                    continue
                await self._skip(store, error)
            if not self.job.must_succeed:
                await self._register()
        await self._register()
        if outage is not None:
            raise outage
        if self._skipped_for is not None and not self.job.owned:
            raise self._skipped_for

    def _may_skip(self) -> bool:
        """Return whether the current store is one of several optional ones, and has received nothing yet.

        Some zone of a large cloud is always unreachable, and an import into all stores must not wait for it.
        """
        job = self.job
        has_others = len(job.stores) + len(job.failed) + job.owned > 1
        return has_others and not self._meter.furthest[self._meter.activity]

    async def _skip(self, store: str, error: GatewayError) -> None:
        self._skipped_for = error
        _log(self.job, "failed", store=store, reason=str(error))
        await self._report(steps.ImportSkips(self._next_step_id(), store, error.message))

    def _check_wanted(self) -> None:
        if self._runner.images.catalogue.get_cached(self._runner.store.committed(), self.job.uuid) is None:
            raise NotFound("the image was deleted")

    def _while_wanted(self, body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        return self._meter.counted(body)

    async def _download(self, uri: str) -> None:
        """Download the data at `uri` into the staging area."""
        self._meter.begin("downloading")
        async with self._ingest.arrival() as arrival:
            await arrival.begin(steps.BeginImportData(arrival.ticket, self.job.id, None))
            async with aclosing(await self._open_uri(uri)) as body:
                placed = await arrival.write(self._while_wanted(body), f"project {self.job.project}")
            self._progress = await arrival.finish(steps.ImportStaged(self._next_step_id(), placed))

    async def _open_uri(self, uri: str) -> AsyncGenerator[bytes]:
        runner = self._runner
        if self.job.method == WEB_DOWNLOAD or is_web(uri):
            return runner.web.read(uri)
        data = await runner.data.open_url(runner.images.policy.resolve_admin(self.job.who), uri)
        return data.whole(self._limits.data_chunk_bytes)

    async def _open_source(self, image: Image) -> AsyncGenerator[bytes]:
        """Open the data to import: the unpacked or converted data, else the staged data, else the image's own."""
        reader = self._runner.reader
        staged = self._progress.staged
        data = self._changed or await (reader.open(image) if staged is None else reader.find(staged))
        if data is None:
            raise NotFound("the image's data are gone")
        return data.whole(self._limits.data_chunk_bytes)

    async def _prepare(self) -> None:
        """Unpack, convert and inspect the staged data, unless that is done or not needed.

        This uses the image's current formats, which may have changed since the data were staged.
        """
        runner = self._runner
        job = self.job
        staged = self._progress.staged
        if staged is None or self._changed is not None or job.owned or (job.placed and not job.stores):
            return
        if job.sha512 not in (None, staged["sha512"]):
            raise BadRequest(f"the data have the sha512 {staged['sha512']}, not the one in validation_data")
        if (data := await runner.reader.find(staged)) is None:
            raise NotFound("the image's data are gone")
        quota = runner.images.quotas.allowance(runner.store.committed(), self._image["owner"], SIZE)
        if self._preparation is not None:
            self._preparation.close()
        self._preparation = Preparation(runner.environment, quota, self._meter, staged["sha512"], data)
        formats = self._image["disk_format"], self._image["container_format"]
        prepared = await self._preparation.run(formats, may_change=job.method in steps.WITH_STEPS)
        await self._report(steps.ImportInspected(self._next_step_id(), prepared.formats, prepared.virtual_size))
        self._changed = prepared.changed
        if self._changed is not None:
            self._transfer = mint_key()  # an earlier conversion may have given other bytes

    async def _verify(self, verifier: Verifier) -> None:
        """Verify the image's signature against the data after any unpacking or conversion. Raises BadRequest.

        Those are the data that Nova and Cinder will get.
        """
        self._meter.begin("verifying the signature", zones=self._outages.other_zones(self.job.stores))
        async with aclosing(await self._open_source(self._image)) as body:
            await verifier.verify_all(self._while_wanted(body))

    async def _place(self, store: str) -> None:
        """Put the imported data into one target store, and report that to the leader."""
        staged = self._progress.staged
        is_final = staged and self._changed is None and not self._ingest.transfers.own.deduplicates(staged["store"])
        if staged is not None and is_final and store == store_name(staged):
            await self._report(steps.ImportPlaced(self._next_step_id(), store, staged))
            return
        if self.job.method == COPY_IMAGE and await self._copy(store):
            return
        try:
            await self._write(store, may_order=self.job.method == COPY_IMAGE)
        except OrderFailed as error:
            logger.warning(
                "the target zone could not fetch image %s, so it is uploaded as a whole: %s", self.job.uuid, error
            )
            await self._write(store, may_order=False)

    async def _write(self, store: str, *, may_order: bool) -> None:
        staged = self._progress.staged
        copier = self._runner.copier
        activity = f"writing to store {store}"
        self._meter.begin(activity)
        async with self._ingest.arrival() as arrival:
            grant = await arrival.begin(steps.BeginImportData(arrival.ticket, self.job.id, store))
            image = cast("Image", grant.image)
            size: int | None
            if self._changed:
                size = self._changed.size
            elif staged:
                size = staged["size"]
            else:
                size = image["size"]
            self._meter.begin(activity, size, self._outages.other_zones([store]))
            key = arrival.ticket.key
            placed = await copier.order(grant.target, key, self.job.uuid, self._meter.reach) if may_order else None
            if placed is None:
                async with aclosing(await self._open_source(image)) as body:
                    placed = await arrival.write(
                        self._while_wanted(body), f"project {image['owner']}", size, transfer=self._transfer
                    )
            if staged is None:
                check_copy(image, placed)
            elif self._changed is None and staged["sha512"] != placed["sha512"]:
                raise DataUnavailable("the staged data do not match their sha512, so their copy was discarded")
            self._progress = await arrival.finish(steps.ImportPlaced(self._next_step_id(), store, placed))

    async def _copy(self, store: str) -> bool:
        """Let the copier copy the image into `store`. Return False if the caller must write the data itself.

        That is so for a store of another zone, and if several stores must succeed or fail together.
        """
        runner = self._runner
        job = self.job
        own = self._ingest.transfers.own
        name = next((name for name in own.offered if named(own.zone, name) == store), None)
        if name is None or (job.must_succeed and len(job.stores) + len(job.placed) > 1):
            return False
        self._meter.begin(f"copying to store {store}", self._image["size"], self._outages.other_zones([store]))
        request = Request(runner.images.policy.resolve_admin(job.who), job.request_id)
        await runner.copier.ensure_copy(job.uuid, name, request, report=self._meter.record)
        await self._report(steps.ImportCopied(self._next_step_id(), store))
        return True

    async def _register(self) -> None:
        """Add the written locations to the image. After a failure, the next call repeats the same step."""
        if self.job.placed:
            self._registration = self._registration or steps.ImportRegisters(self._next_step_id(), True)
            await self._report(self._registration)
            self._registration = None


def is_web(uri: str) -> bool:
    return uri.lower().startswith(("http://", "https://"))


def _log(job: Job, outcome: Outcome, **more: str | None) -> None:
    """Log an import's outcome under the ID of the request that started it, which got its response long ago."""
    caller = {"request_id": job.request_id, "user": job.user, "project": job.project}
    log_request(outcome, "import", {**caller, "image": job.uuid, "task": job.id, "import_method": job.method, **more})
