"""Remote uploads: image data that gateways of other zones put into this zone's data stores.

The sender is responsible for the data: it registers a location with their key, or withdraws them. A row names the
sender until the catalogue has an image with that location. From then on the data belong to that image. Images of
tenants that this zone doesn't serve are not in its catalogue, so the registry is queried about them.

Data are kept even if the sender never follows up, because it may have registered them while this zone can't reach the
registry. So their total size is bounded for each zone. Otherwise one gateway's certificate would be enough to fill the
disks of all others.
"""

import logging
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator
from typing import ClassVar
from uuid import UUID

from raftreg.service.limit_use import Limit, Use
from raftreg.service.workers import Worker
from zonegw.blobs import retention
from zonegw.blobs.ingest import Allowance, Grant
from zonegw.blobs.ledger import owners, received_uploads
from zonegw.blobs.ledger.arrivals import Ticket
from zonegw.blobs.steps import FINISH_TIMEOUT_S, Handlers, Step
from zonegw.blobs.subsystem import Blobs
from zonegw.database import schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.running_clock import Timers
from zonegw.database.store import Txn, pages
from zonegw.database.subsystem import Database
from zonegw.errors import (
    BadRequest,
    Conflict,
    DataUnavailable,
    Forbidden,
    GatewayError,
    NotFound,
    RegistryAway,
    RegistryRefused,
    StorageFull,
)
from zonegw.records import CopyStanding, DataOwner, RemoteUploadRow, StoredLocation, UploadRow
from zonegw.stores.interface import DEFAULT_STORE, is_key
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

_FULL = "the target zone holds too many uploads from your zone that no image owns yet: try again later"
_RECOUNT_S = 1.0


class BeginDeposit(Step[Grant]):
    """The step that admits an upload from another zone, and records its key in the ledger."""

    ticket: Ticket
    zone: str
    uuid: str
    store: str


class FinishDeposit(Step[None]):
    """The step that records that an upload from another zone is completely stored."""

    patience_s: ClassVar[float] = FINISH_TIMEOUT_S
    changes_image: ClassVar[bool] = True

    ticket: Ticket
    placed: StoredLocation


def _timer_key(key: str, row: RemoteUploadRow) -> str:
    """Return the key of the timer that runs since an upload's image was deleted. Another deletion gets a new timer."""
    return f"{key} {row.get('gone_us')}"


class RemoteUploads:
    """Accepts image data from other zones, and tracks them until an image owns them or the sender withdraws them.

    The table `deposits` has a row for each key: {"uuid", "from": zone, "store", "since_us", "size"}. Once the registry
    has reported an image that owns the data, the row also has its "number". "gone_us" is the time at which the registry
    first reported that this image or its location was deleted.
    """

    def __init__(self, db: Database, blobs: Blobs, registry: Uplink) -> None:
        self._store = db.store
        self._catalogue = db.catalogue
        self._quarantine = db.quarantine
        self._limits = db.config.limits
        self._own = blobs.own_stores
        self._ingest = blobs.ingest
        self._registry = registry
        self._arrivals = blobs.ledger.arrivals
        self._garbage = blobs.ledger.garbage
        self._keep_s = max(db.config.deletion.delay_h, db.config.deletion.strangers_delay_h) * 3600
        self._timers = Timers(db.running_clock, "remote upload")
        self._withdrawn: OrderedDict[str, None] = OrderedDict()
        # By sending zone: the bytes received by running uploads, and the bytes and number of uploads that no image
        # owns.
        self._arriving: Counter[str] = Counter()
        self._unowned: Counter[str] = Counter()
        self._uploads: Counter[str] = Counter()
        self._fullest: Use | None = None
        self.limit = Limit(
            "remote_uploads",
            "bytes or uploads here that no image owns (limits.remote_uploads_max_bytes, limits.remote_uploads_max)",
            lambda: self._fullest,
            refused="that zone's uploads into this zone are refused",
            remedy="restore both zones' links to the registry, look at `zonegw parked list` there, or raise the limit",
        )
        self._recounted_at = float("-inf")
        self._next = b""

    def handlers(self) -> Handlers:
        return {BeginDeposit: self._begin, FinishDeposit: self._finish}

    async def accept(
        self, zone: str, uuid: str, key: str, body: AsyncIterator[bytes], store: str | None = None
    ) -> StoredLocation:
        """Store an upload from `zone` durably under `key`, in `store` or the default store, and return its location.

        Incomplete or refused data become garbage. Raises StorageFull if that zone has too much data here that no image
        owns.
        """
        check_uuid(uuid)
        target = self._own.chosen(store)
        names = [key, f"{key}.manifest"] if self._own.may_have_manifests(target.name) else [key]
        if any([await target.size(name) is not None for name in names]):
            raise Conflict("the store already has data under the key of this upload")
        arrived: Counter[str] = Counter()
        async with self._ingest.arrival(key) as arrival:
            allowance = (await arrival.begin(BeginDeposit(arrival.ticket, zone, uuid, target.name))).allowance
            assert allowance is not None
            try:
                placed = await arrival.write(self._bounded(zone, body, allowance.size, arrived), f"zone {zone}")
                await arrival.finish(FinishDeposit(arrival.ticket, placed))
            finally:
                self._arriving -= arrived
        return placed

    async def _begin(self, step: BeginDeposit) -> Grant:
        zone = step.zone
        target = (self._own.zone, step.store)
        self._recount()
        if self._remaining_bytes(zone) <= 0 or self._uploads[zone] >= self._limits.remote_uploads_max:
            raise self._full(zone)
        self.forget_owned()
        row: UploadRow = {"uuid": step.uuid, "from": zone, "since_us": self._catalogue.now_us()}
        with self._store.transaction(grows=True) as txn:
            self._arrivals.undo_begin(txn, step.ticket)
            self._arrivals.begin(txn, step.ticket, target, row)
        return Grant(target, {"uuid": step.uuid}, Allowance(self._remaining_bytes(zone), _FULL))

    async def _finish(self, step: FinishDeposit) -> None:
        key = step.ticket.key
        size = step.placed["size"]
        if self._arrivals.receipt(self._store.read(), key) is None:
            with self._store.transaction() as txn:
                row = self._arrivals.finish(txn, step.ticket)
                owners.record(txn, row["uuid"], [step.placed])  # also of withdrawn data: they are here for a while
                fits = size <= self._remaining_bytes(row["from"])  # other gateways may have used it
                if fits and key not in self._withdrawn:
                    received_uploads.hold(txn, key, row, size)
                    self._unowned[row["from"]] += size
                    self._uploads[row["from"]] += 1
                else:
                    self._garbage.add(txn, key, row["store"])
            if not fits:
                raise self._full(row["from"])
        if owners.owner(self._store.read(), key) is None:
            raise Conflict("the sending zone has withdrawn this upload")

    def _recount(self) -> None:
        """Recount, for each sending zone, the uploads that no image owns and their bytes.

        That takes tens of milliseconds for thousands of uploads, so it is done at most once per `_RECOUNT_S`.
        """
        if time.monotonic() - self._recounted_at < _RECOUNT_S:
            return
        read = self._store.read()
        self._unowned.clear()
        self._uploads.clear()
        for key, packed in read.scan(schema.DEPOSITS):
            row = read.decode(schema.DEPOSITS, key, packed)
            if row.get("number") is None and not self._is_owned(read, row, key.decode()):
                self._unowned[row["from"]] += int(row.get("size", 0))
                self._uploads[row["from"]] += 1
        self._recounted_at = time.monotonic()

    def _measure_use(self) -> None:
        """Find the zone that is nearest to a limit. Most uploads get an owner within seconds, so a sample suffices."""
        with skip_bad_record("the uploads from other zones"):
            self._recount()
        limits = self._limits
        uses = [Use(count, limits.remote_uploads_max, f"zone {zone}") for zone, count in self._uploads.items()]
        uses += [Use(size, limits.remote_uploads_max_bytes, f"zone {zone}") for zone, size in self._unowned.items()]
        self._fullest = max(uses, key=lambda use: use.ratio, default=Use(0, limits.remote_uploads_max))

    def _remaining_bytes(self, zone: str) -> int:
        """Return how many more bytes `zone` may upload here before it reaches the limit for data that no image owns."""
        return self._limits.remote_uploads_max_bytes - self._unowned[zone]

    async def _bounded(
        self, zone: str, body: AsyncIterator[bytes], max_bytes: int, arrived: Counter[str]
    ) -> AsyncIterator[bytes]:
        async for piece in body:
            for count in (arrived, self._arriving):
                count[zone] += len(piece)
            if self._arriving[zone] > max_bytes:
                raise self._full(zone)
            yield piece

    def _full(self, zone: str) -> StorageFull:
        logger.warning(
            "refused an upload from zone %s: it would have too much data here that no image owns "
            "(limits.remote_uploads_max_bytes, limits.remote_uploads_max)",
            zone,
        )
        return StorageFull(_FULL)

    def worker(self) -> Worker:
        """Return the worker that periodically queries the registry for the images that own other zones' uploads."""
        period_s = self._limits.fates_ask_s
        return Worker(self.query_owners, period_s, waits_first=True, retry_on=(RegistryAway, RegistryRefused))

    async def query_owners(self) -> None:
        """Query the registry for the image that owns each upload from another zone, and record the results.

        The data of a deleted image become garbage after the longer of `delay_h` and `strangers_delay_h` in
        `[deletion]`.
        """
        self._measure_use()
        timed = []
        for rows in pages(self._store.read, schema.DEPOSITS, self._limits.deletions_batch_max):
            keys = [key.decode() for key, _ in rows if is_key(key.decode(errors="replace"))]
            found = await self._registry.images_with_data(keys) if keys else {}
            uuids: dict[str, str] = {}
            for key in keys:
                with self._quarantine.guard_row(schema.DEPOSITS, key.encode()):
                    uuids[key] = str(UUID(self._store.read().required_row(schema.DEPOSITS, key.encode())["uuid"]))
            responses = await self._registry.standings([{"uuid": uuid} for uuid in uuids.values()]) if uuids else []
            for key, response in zip(uuids, responses, strict=True):
                with self._quarantine.guard_row(schema.DEPOSITS, key.encode()), self._store.transaction() as txn:
                    self._compare(txn, key, found.get(key), response)
                    if (row := txn.row(schema.DEPOSITS, key.encode())) is not None and row.get("gone_us"):
                        timed.append(_timer_key(key, row))
        self._timers.retain(self._store, timed)

    def _compare(self, txn: Txn, key: str, image: DataOwner | None, response: CopyStanding) -> None:
        row = txn.row(schema.DEPOSITS, key.encode())
        if row is None:
            return
        if image is not None and (image["zone"], image["placed_by"]) == (self._own.zone, row["from"]):
            changed = row | {"number": image["number"], "gone_us": None, "epoch": response.get("epoch")}
        elif row.get("number") is not None:
            # Within one epoch, only a removal takes a location from a live image.
            is_removed = response["standing"] == "live" and response.get("epoch") == (row.get("epoch") or 1)
            if not is_removed and retention.reasons(retention.Evidence(response["standing"])):
                return
            changed = row | {"gone_us": row["gone_us"] or self._catalogue.now_us()}
        else:
            return  # the sender has not registered them yet
        if changed["gone_us"] is not None and self._timers.elapsed_s(txn, _timer_key(key, changed)) >= self._keep_s:
            self._garbage.add(txn, key, row.get("store", DEFAULT_STORE), row["number"], [key], row["from"])
        else:
            received_uploads.note_image(txn, key, changed["number"], changed["gone_us"], changed.get("epoch"))

    def withdraw(self, zone: str, key: str) -> None:
        """Discard the data that `zone` has uploaded to this zone under `key`, at that zone's request.

        Raises NotFound, Forbidden, DataUnavailable while the upload still runs, or Conflict once an image owns the
        data.
        """
        with self._store.transaction() as txn:
            row = txn.row(schema.DEPOSITS, key.encode())
            if row is None:
                raise self._missing_upload_error(txn, key)
            if row["from"] != zone:
                raise Forbidden("the upload can't be withdrawn: another zone has sent it")
            if self._is_owned(txn, row, key) or owners.owner(txn, key) not in (None, row["uuid"]):
                raise Conflict("the upload can't be withdrawn: an image owns its data")
            self._garbage.add(txn, key, row.get("store", DEFAULT_STORE), placed_by=zone)
        self._garbage.note_withdrawn([key])  # the sender has already checked with the registry

    async def durable(self) -> None:
        """Wait until the writes to the zone's database so far, such as a withdrawal, are durable."""
        await self._store.durable()

    def _missing_upload_error(self, txn: Txn, key: str) -> GatewayError:
        """Return the error for the withdrawal of a key that has no completed upload.

        A withdrawal may arrive before its data. So an unknown key is remembered, and its data are refused when they
        come.
        """
        if txn.get(schema.UPLOADS, key.encode()) is not None:
            return DataUnavailable("the upload can't be withdrawn while it is still running: try again")
        self._withdrawn[key] = None
        while len(self._withdrawn) > self._limits.withdrawn_keys_max:
            self._withdrawn.popitem(last=False)
        return NotFound("no such remote upload here")

    def forget_owned(self) -> None:
        """Stop tracking other zones' uploads that an image now owns. Each call checks a bounded number of rows."""
        rows, next_key = self._store.read().page(schema.DEPOSITS, self._next, self._limits.prune_batch_max)
        self._next = next_key or b""
        for key, _ in rows:
            with self._quarantine.guard_row(schema.DEPOSITS, key), self._store.transaction() as txn:
                if self._is_owned(txn, txn.required_row(schema.DEPOSITS, key), key.decode()):
                    received_uploads.settle(txn, key.decode())

    def _is_owned(self, txn: Txn, deposit: RemoteUploadRow, key: str) -> bool:
        image = self._catalogue.get(txn, deposit["uuid"])
        locations = [*(image["locations"] if image else ()), *self._catalogue.data_locations(txn, deposit["uuid"])]
        here = [location for location in locations if (location["zone"], location["key"]) == (self._own.zone, key)]
        return any(owners.describes(txn, location, deposit) for location in here)


def check_uuid(uuid: str) -> None:
    """Raise BadRequest unless another zone has named its image by a UUID in the canonical form."""
    if not _is_uuid(uuid):
        raise BadRequest("the request does not name the image that the data belong to")


def _is_uuid(text: str) -> bool:
    try:
        return str(UUID(text)) == text
    except ValueError:
        return False
