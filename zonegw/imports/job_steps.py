"""The leader's part of a running import: it records the progress reported by the *holder*, the process that runs it.

The holder numbers its steps, and the job keeps the last number. So a repeated or late step changes nothing.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, TypeVar

import msgspec

from raftreg.service.known_time import known_time
from zonegw.blobs.hashes import sha512_of
from zonegw.blobs.ingest import Formats, Grant, data_attributes
from zonegw.blobs.ledger import Ledger
from zonegw.blobs.ledger.arrivals import Ticket
from zonegw.blobs.steps import Handlers, Step
from zonegw.config.imports import COPY_IMAGE, GLANCE_DIRECT, LOCATION, WEB_DOWNLOAD, ImportRules
from zonegw.config.quotas import STAGE
from zonegw.data import completeness
from zonegw.data.store_names import StoreNames, store_name
from zonegw.database.import_job import Job
from zonegw.database.store import Txn
from zonegw.errors import BadRequest, Conflict, Degraded, GatewayError, LeaseLost, NotFound, OutcomeUnknown, Unavailable
from zonegw.images.images import Images
from zonegw.images.writes import Changes, Request
from zonegw.records import Image, StoredLocation, UploadRow, signature_in

ACTIONS = {COPY_IMAGE: "copy_image", LOCATION: "add_image_location"}
# The import methods to which unpacking, conversion and property injection in [import] apply.
WITH_STEPS = (GLANCE_DIRECT, WEB_DOWNLOAD)
# Steps have no timeout: no client waits, and a failure would discard the staged data.
_TIMEOUT_S = math.inf


class Progress(msgspec.Struct):
    """The leader's response to an import step: the updated job, its image (None if deleted), and its staged data."""

    job: Job
    image: dict[str, Any] | None
    staged: StoredLocation | None


class StepId(msgspec.Struct):
    """The identity of one import step: the job's ID, the process that runs the job, and a sequence number."""

    job: str
    holder: str
    number: int


class JobStep(Step[Progress]):
    patience_s: ClassVar[float] = _TIMEOUT_S
    changes_image: ClassVar[bool] = True

    turn: StepId


class ImportBegins(JobStep):
    pass


class ImportStaged(JobStep):
    placed: StoredLocation


class ImportInspected(JobStep):
    formats: Formats
    virtual_size: int | None


class ImportPlaced(JobStep):
    """The step that reports that `store` now has the imported data, either as a new copy or as the staged data."""

    store: str
    placed: StoredLocation


class ImportCopied(JobStep):
    """The step that reports that the copier has copied the image into `store`, and has already added the location."""

    store: str


class ImportSkips(JobStep):
    store: str
    message: str


class ImportRegisters(JobStep):
    """The step that adds the locations that the import has written so far to the image.

    With `is_repeated_after_outage`, its stores don't count as failed if the registry is unreachable.
    """

    is_repeated_after_outage: bool = False


class ImportEnds(JobStep):
    problem: str
    # The stores that have the data, but whose locations the registry has not confirmed.
    unconfirmed: tuple[str, ...] = ()


class ImportPauses(JobStep):
    """The step that releases a job because its gateway is stopping. The interrupted run doesn't count as a failure."""

    has_begun: bool


class ImportAdvances(Step[None]):
    """The step that updates the progress message that clients see. It has no sequence number, and may get lost.

    `is_waiting` means that the import waits for an outage to end. A crash of its gateway is then not its fault.
    """

    patience_s: ClassVar[float] = 0.0

    job: str
    holder: str
    progress: str
    is_waiting: bool = False


class BeginImportData(Step[Grant]):
    """The step that admits an import's write of data into `store`, or into the staging area if `store` is None."""

    patience_s: ClassVar[float] = _TIMEOUT_S

    ticket: Ticket
    job: str
    store: str | None


Kind = TypeVar("Kind", bound=JobStep)
Fields = dict[str, Any]


def action_of(method: str) -> str:
    """Return the name of the policy rule that authorizes an import method."""
    return ACTIONS.get(method, "modify_image")


class JobSteps:
    """The leader's handlers for the steps of running imports.

    The methods that `_once` wraps return the fields of the job to change.
    """

    def __init__(self, images: Images, ledger: Ledger, stores: StoreNames, rules: ImportRules) -> None:
        self._store = images.store
        self._images = images
        self._quotas = images.quotas
        self._jobs = images.activity.jobs
        self._stores = stores
        self._rules = rules
        self._arrivals = ledger.arrivals
        self._staged = ledger.staged
        self._garbage = ledger.garbage

    def handlers(self) -> Handlers:
        return {
            BeginImportData: self._begin_data,
            ImportAdvances: self._advance,
            ImportBegins: partial(self._once, self._begin),
            ImportStaged: partial(self._once, self._stage),
            ImportInspected: partial(self._once, self._inspected),
            ImportPlaced: partial(self._once, self._place),
            ImportCopied: partial(self._once, self._copied),
            ImportSkips: partial(self._once, self._skip),
            ImportRegisters: self._register,
            ImportEnds: partial(self._once, self._end),
            ImportPauses: partial(self._once, self._pause),
        }

    async def _once(self, change: Callable[[Txn, Job, Kind], Fields], step: Kind) -> Progress:
        """Apply `change` to the job unless this step was already applied, and return the job's current state."""
        job = self._held_job(step.turn.job, step.turn.holder)
        if job.steps < step.turn.number:
            now = self._images.catalogue.now_us()
            with self._store.transaction() as txn:
                self._jobs.save(txn, job, steps=step.turn.number, updated_us=now, **change(txn, job, step))
                if job.done:
                    self._jobs.prune(txn, known_time.surely_passed_us(now))
        image = self._images.catalogue.get(self._store.read(), job.uuid)
        return Progress(replace(job), None if image is None else dict(image), self._staged.get(job.uuid))

    def _held_job(self, job_id: str, holder: str) -> Job:
        job = self._jobs.get(job_id)
        if job is None or job.done or job.holder != holder:
            raise LeaseLost
        return job

    def _request(self, job: Job) -> Request:
        """Return the request context in which the job changes the image on behalf of the client that started it."""
        return Request(self._images.policy.resolve_admin(job.who), job.request_id)

    def _image(self, txn: Txn, job: Job) -> Image:
        if self._jobs.is_cancelled(job):
            raise NotFound("the image was deleted")
        return self._images.writable(txn, self._request(job).who, job.uuid, action_of(job.method))

    async def _begin_data(self, step: BeginImportData) -> Grant:
        job = self._held_job(step.job, step.ticket.holder)
        target = self._stores.staging if step.store is None else self._stores.target(step.store)
        with self._store.transaction(grows=True) as txn:
            image = self._image(txn, job)
            allowance = self._quotas.allowance(txn, image["owner"], STAGE) if step.store is None else None
            self._arrivals.undo_begin(txn, step.ticket)
            self._arrivals.begin(txn, step.ticket, target, UploadRow(uuid=job.uuid, is_staged=step.store is None))
        return Grant(target, dict(image), allowance)

    async def _advance(self, step: ImportAdvances) -> None:
        job = self._held_job(step.job, step.holder)
        starts = min(job.starts, 1) if step.is_waiting else job.starts
        with self._store.transaction() as txn:
            self._jobs.save(txn, job, progress=step.progress, starts=starts, updated_us=self._images.catalogue.now_us())

    def _begin(self, _txn: Txn, job: Job, _step: ImportBegins) -> Fields:
        if job.starts >= self._images.limits.import_starts_max:
            raise Unavailable(f"the import was given up: the gateway failed during each of its {job.starts} attempts")
        return {"starts": job.starts + 1, "status": "processing", "progress": ""}

    def _stage(self, txn: Txn, job: Job, step: ImportStaged) -> Fields:
        self._quotas.check_stage(txn, self._image(txn, job)["owner"], step.placed["size"])
        self._arrivals.finish(txn, Ticket(step.placed["key"], job.holder))
        self._staged.put(txn, job.uuid, step.placed, self._images.catalogue.now_us())
        return {}

    @staticmethod
    def _inspected(_txn: Txn, _job: Job, step: ImportInspected) -> Fields:
        return {"disk_format": step.formats[0], "container_format": step.formats[1], "virtual_size": step.virtual_size}

    def _place(self, txn: Txn, job: Job, step: ImportPlaced) -> Fields:
        if self._jobs.is_cancelled(job):
            raise NotFound("the image was deleted")
        if job.method in WITH_STEPS and job.placed and job.placed[0]["sha512"] != step.placed["sha512"]:
            raise Conflict(
                "the import was interrupted, and unpacking or converting gave different data the second time: "
                "import again"
            )
        if step.placed != self._staged.get(job.uuid):
            self._arrivals.finish(txn, Ticket(step.placed["key"], job.holder))
        return {"placed": [*job.placed, step.placed], "stores": _without(job.stores, step.store)}

    @staticmethod
    def _copied(_txn: Txn, job: Job, step: ImportCopied) -> Fields:
        return {"stores": _without(job.stores, step.store), "owned": job.owned + 1}

    @staticmethod
    def _skip(_txn: Txn, job: Job, step: ImportSkips) -> Fields:
        message = f"{step.store}: {step.message}"
        return {"stores": _without(job.stores, step.store), "failed": [*job.failed, step.store], "message": message}

    async def _register(self, step: ImportRegisters) -> Progress:
        job = self._held_job(step.turn.job, step.turn.holder)
        is_new = job.steps < step.turn.number
        placed = job.placed
        try:
            progress = await self._once(self._append, step)
            image = self._images.catalogue.get(self._store.read(), job.uuid)
            if image is not None and is_new:
                await self._images.settle(image, job.position)
            elif image is not None:
                await self._images.settle_again(image, job.position, job.registered)
        except GatewayError as error:
            is_postponed = step.is_repeated_after_outage and isinstance(error, Degraded | OutcomeUnknown)
            if is_new and not is_postponed and self._store.is_writable:
                with self._store.transaction() as txn:
                    self._jobs.save(txn, job, failed=[*job.failed, *map(store_name, placed)])
            raise
        return progress

    def _append(self, txn: Txn, job: Job, _step: ImportRegisters) -> Fields:
        image = self._image(txn, job)
        keys = [location["key"] for location in job.placed]
        staged = self._staged.get(job.uuid)
        self._quotas.check_size(txn, image["owner"], sum(location["size"] for location in job.placed))
        changes = _activation(job, image)
        if changes and job.method in WITH_STEPS:
            changes.set.update(self._injected_properties(job))
        if changes:
            _check_verified(job, image, changes)
        position = self._images.append_update(
            txn, self._request(job), image, changes, add_locations=job.placed, conditional=False
        )
        if staged is not None and staged["key"] in keys:
            self._staged.take(txn, job.uuid)
        elif staged is not None and staged["sha512"] != job.placed[0]["sha512"]:  # a later start must not use them
            self._staged.discard(txn, job.uuid)
        return {"placed": [], "owned": job.owned + len(keys), "position": position, "registered": keys}

    def _injected_properties(self, job: Job) -> Fields:
        """Return the properties that the settings inject into the imported image, unless the client is exempt.

        Property protections don't apply to them.
        """
        if {*map(str.lower, job.roles)} & {*map(str.lower, self._rules.inject_ignore_roles)}:
            return {}
        return {f"properties.{name}": value for name, value in self._rules.inject.items()}

    def _end(self, txn: Txn, job: Job, step: ImportEnds) -> Fields:
        """Discard the imported data that the image doesn't own, and return the job's fields with its final status."""
        owned = self._images.catalogue.data_keys(txn, job.uuid)  # if an older copy of the database has the job
        self._garbage.discard(txn, [placed for placed in job.placed if placed["key"] not in owned])
        self._staged.discard(txn, job.uuid)
        self._abandon(txn, job)
        failed = list(dict.fromkeys([*job.failed, *step.unconfirmed, *job.stores]))
        result = {"status": "failure", "message": step.problem, "failed": failed}
        return {
            "placed": [],
            "stores": [],
            "signature_check": None,
            **(result if step.problem else {"status": "success"}),
        }

    def _pause(self, txn: Txn, job: Job, step: ImportPauses) -> Fields:
        self._abandon(txn, job)
        starts = job.starts - 1 if step.has_begun else job.starts
        return {"starts": starts, "holder": ""}

    def _abandon(self, txn: Txn, job: Job) -> None:
        for key in self._arrivals.of_image(txn, job.uuid):
            self._arrivals.abandon(txn, Ticket(key, job.holder))


def _activation(job: Job, image: Image) -> Changes:
    placed = job.placed[0]
    if image["status"] == "importing":
        completeness.check_stated_size(image, placed["size"])
        if completeness.is_wrongly_empty(image, placed["size"]):
            raise BadRequest("The imported file is empty: check its source, and import again")
        return Changes(data_attributes(placed, job.virtual_size, (job.disk_format, job.container_format)))
    known = sha512_of(image)
    is_same = known == placed["sha512"] or (known is None and job.method == COPY_IMAGE)
    if image["status"] not in ("active", "deactivated") or not is_same:
        raise Conflict("the image got other data during the import, so the imported data are discarded")
    return Changes()


def _check_verified(job: Job, image: Image, changes: Changes) -> None:
    """Raise Conflict if the image would become active with a signature that the job has not verified."""
    added = {name.removeprefix("properties."): value for name, value in changes.set.items()}
    verified = job.signature_check["signature"] if job.signature_check else None
    if signature_in({**image["properties"], **added}) not in (None, verified):
        raise Conflict("the image's signature was set or changed during the import: import again")


def _without(stores: list[str], done: str) -> list[str]:
    return [store for store in stores if store != done]
