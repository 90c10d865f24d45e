"""Writes new image data to a data store under a new key, in this zone or in another one.

    async with ingest.arrival() as arrival:
        await arrival.begin(a step that records the key)
        placed = await arrival.write(...)
        await arrival.finish(a step that gives the data an owner)

Between the two steps, only a deduplicated write needs a leader. If the block fails, its unowned data become garbage.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import msgspec

from raftreg.service.workers import Worker
from zonegw.blobs import leases
from zonegw.blobs.dedup import writer
from zonegw.blobs.dedup.assembly import NotAsListed
from zonegw.blobs.dedup.known import Relatives
from zonegw.blobs.dedup.steps import BeginManifest, FinishManifest, NoteCheckpoint, add_parent
from zonegw.blobs.dedup.trust import Trust
from zonegw.blobs.dedup.writer import ChunkListSource
from zonegw.blobs.import_slots import ImportSlots
from zonegw.blobs.ledger.arrivals import Ticket, gateway_of
from zonegw.blobs.remote.client import InterzoneClient
from zonegw.blobs.steps import Result, SendStep, Step
from zonegw.blobs.stores import OwnStores
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, BodyTooLarge, Conflict, GatewayError, LeaseLost, QuotaExceeded
from zonegw.fair_queue import FairQueue
from zonegw.records import Location, Signature, StoredLocation, UploadAttempt
from zonegw.stores.interface import Stored, Target, gather, mint_key

# Disk format and container format.
Formats = tuple[str | None, str | None]
# The most earlier uploads that a `FinishManifest` step lists: enough for ten years of daily backups.
_UPLOADS_MAX = 4096


class Allowance(msgspec.Struct):
    """The bytes that remain of a quota, and the error message for an upload that exceeds them."""

    size: int
    refusal: str


class Grant(msgspec.Struct):
    """The leader's response to the step that begins a transfer: the target store, the image, and checks to apply."""

    target: Target
    image: dict[str, Any]
    allowance: Allowance | None = None
    # An earlier, failed upload, of which this one may be a truncated retry.
    earlier: UploadAttempt | None = None
    # Whether the data are the backup of a volume.
    is_volume: bool = False
    # The signature that the data must match.
    signature: Signature | None = None
    # Whether to find out if Nova would refuse the data, because they are the raw backup of a local root disk.
    is_raw_root_disk: bool = False


class RunningTransfers:
    """The uploads, copies and imports that this process is running, with their concurrency limits.

    It survives changes of leadership. `gateway` is empty for a single gateway.
    """

    def __init__(self, gateway: str, own: OwnStores, others: InterzoneClient, limits: Limits) -> None:
        self.name = f"{gateway}/{mint_key()[:12]}"
        self.own = own
        self.others = others
        self.limits = limits
        self.places = FairQueue(limits.uploads_max, "uploads (limits.uploads_max)")
        self.arrivals: dict[str, Arrival] = {}
        # The keys of failed transfers, which the next lease renewal reports to the leader.
        self.abandoned: dict[str, Target | None] = {}
        # The running imports, by job ID.
        self.imports: dict[str, asyncio.Task[None]] = {}
        self.import_places = ImportSlots(limits, "imports (limits.imports_running_max)")
        # Nova gives up on `copy-image` after ten minutes, and a download or a conversion may take hours.
        self.copy_places = ImportSlots(limits, "requested copies (limits.imports_running_max)")
        self.is_stopping = False

    async def imports_ended(self) -> None:
        while self.imports:
            await asyncio.wait(self.imports.values())

    async def stop_imports(self) -> None:
        """Cancel the running imports and wait for them. The leader restarts them, or this gateway at its next start."""
        self.is_stopping = True
        for task in self.imports.values():
            task.cancel()
        await asyncio.gather(*self.imports.values(), return_exceptions=True)


class Arrival:
    """One transfer of image data into a data store under a new key. Call `begin`, `write` and `finish` in order."""

    def __init__(self, key: str, transfers: RunningTransfers, ask: SendStep, trust: Callable[[str], Trust]) -> None:
        self.ticket = Ticket(key, transfers.name)
        self._transfers = transfers
        self._ask = ask
        self._trust = trust
        self.grant: Grant | None = None
        self.is_lost = False
        self.may_be_owned = False

    async def begin(self, step: Step[Grant]) -> Grant:
        self.grant = await self._ask(step)
        return self.grant

    async def write(
        self,
        body: AsyncIterator[bytes] | ChunkListSource,
        caller: str,
        size: int | None = None,
        md5: str | None = None,
        *,
        transfer: str | None = None,
    ) -> StoredLocation:
        """Write `body` durably to the store that the leader chose in `begin`, and return its location.

        `size` and `md5` are what the client announced. Buffer memory is charged to `caller`, a project or a zone.
        `body` may be `ChunkListSource` only for a copy into a deduplicating store of this zone. Raises BadRequest,
        BodyTooLarge, QuotaExceeded, LeaseLost, and errors of the store and of `body`.

        An upload to another zone resumes an earlier one with the same `transfer`, which must have had the same body.
        """
        assert self.grant is not None
        transfers = self._transfers
        key = self.ticket.key
        zone, store = self.grant.target
        check_size(size or 0, transfers.limits)
        if not isinstance(body, ChunkListSource):
            body = self._enforce_limits(body, self.grant.allowance)
        if zone == transfers.own.zone or isinstance(body, ChunkListSource):
            stored = await self._write_here(store or transfers.own.default, body, size, caller)
        else:
            pieces = gather(body, transfers.limits.data_chunk_bytes)
            stored = await transfers.others.write(zone, key, self.grant.image["uuid"], pieces, store, transfer)
        _check_announced(stored, size, md5)
        return location(zone, stored)

    async def _write_here(
        self, store: str, body: AsyncIterator[bytes] | ChunkListSource, size: int | None, caller: str
    ) -> Stored:
        own = self._transfers.own
        ticket = self.ticket
        ask = self._ask
        plan = await ask(BeginManifest(ticket, store)) if own.deduplicates(store) else None
        if plan is None:
            if isinstance(body, ChunkListSource):
                raise NotAsListed(f"store {store} can't deduplicate this copy, so the whole image is needed")
            return await own.write(own.get(store), ticket.key, body, size, caller)

        async def note_checkpoint(key: str, uploads: list[bytes]) -> None:
            with suppress(GatewayError):  # the copy can finish without it
                await ask(NoteCheckpoint(ticket, store, key, uploads, trust.verified_us))

        entries = own.relatives(store, plan.description.owner, plan.description.server)
        trust = self._trust(store)
        options = writer.Options(
            self._transfers.limits.disk_reserve_bytes,
            Relatives(entries, partial(add_parent, ask, ticket, store)),
            trust,
            note_checkpoint if plan.resumes else None,
        )
        done = await writer.write(own.pack_stores[store], own.scratch, plan.description, plan.parents, body, options)
        uploads = done.uploads if len(done.uploads) <= _UPLOADS_MAX else None
        finish = FinishManifest(
            ticket,
            store,
            size=done.size,
            stored_bytes=done.stored_bytes,
            samples=done.samples,
            uploads=uploads,
            verified_us=trust.verified_us,
            is_listed=isinstance(body, ChunkListSource),
        )
        await ask(finish)
        return Stored(ticket.key, done.size, done.md5, done.sha512, store)

    async def _enforce_limits(self, body: AsyncIterator[bytes], allowance: Allowance | None) -> AsyncIterator[bytes]:
        total = 0
        async for piece in body:
            total += len(piece)
            check_size(total, self._transfers.limits)
            if allowance is not None and total > allowance.size:
                raise QuotaExceeded(allowance.refusal)
            if self.is_lost:
                raise LeaseLost
            yield piece

    async def finish(self, step: Step[Result]) -> Result:
        self.may_be_owned = True
        try:
            return await self._ask(step)
        except LeaseLost:
            self.may_be_owned = False
            raise


class Ingest:
    """Starts transfers of image data into data stores, and renews this process's lease on them.

    `holders()` returns the processes that run an upload or import, as far as this gateway knows. `trust(store)` returns
    which packs a new deduplicated image may reuse without verifying them.
    """

    def __init__(
        self, transfers: RunningTransfers, ask: SendStep, holders: Callable[[], set[str]], trust: Callable[[str], Trust]
    ) -> None:
        self.transfers = transfers
        self.ask = ask
        self._holders = holders
        self.trust = trust

    @asynccontextmanager
    async def arrival(self, key: str | None = None) -> AsyncIterator[Arrival]:
        """Yield a new transfer under a random key, or under the `key` that another zone has chosen.

        If the block fails, the transfer is abandoned. Raises Conflict if this process is already writing that key.
        """
        transfers = self.transfers
        key = key or mint_key()
        if key in transfers.arrivals or key in transfers.abandoned:
            raise Conflict("this data key is already in use")
        arrival = transfers.arrivals[key] = Arrival(key, transfers, self.ask, self.trust)
        try:
            yield arrival
        except BaseException as error:
            if arrival.grant is not None:
                transfers.abandoned[key] = None if arrival.may_be_owned else arrival.grant.target
                if isinstance(error, Exception):  # the image is queued again when its client learns of the failure
                    await self.renew()
            raise
        finally:
            del transfers.arrivals[key]

    def worker(self) -> Worker:
        """Return the worker that renews this process's lease at the leader."""
        return Worker(self._renew_if_needed, leases.RENEW_S, waits_first=True)

    async def _renew_if_needed(self) -> None:
        """Renew the lease if this gateway has transfers.

        Transfers from before a restart count too: the new process's renewal lets the leader end them early.
        """
        transfers = self.transfers
        if transfers.arrivals or transfers.abandoned or gateway_of(transfers.name) in map(gateway_of, self._holders()):
            await self.renew()

    async def renew(self) -> None:
        """Renew the lease once, and reconcile this process's transfers with the leader's list. Failures are ignored."""
        transfers = self.transfers
        begun = [arrival for arrival in transfers.arrivals.values() if arrival.grant is not None]
        step = leases.Renew(transfers.name, dict(transfers.abandoned))
        with suppress(GatewayError):
            response: list[str] = await self.ask(step)
            held = dict.fromkeys(response)
            for key in step.abandoned:
                transfers.abandoned.pop(key, None)
            for arrival in begun:
                if arrival.ticket.key not in held:
                    arrival.is_lost = True
            for key in held:
                if key not in transfers.arrivals:  # the response to its `begin` step was lost
                    transfers.abandoned.setdefault(key, None)


def location(zone: str, stored: Stored) -> StoredLocation:
    """Return the location record, as the registry stores it, for data that were written in `zone`."""
    return {
        "zone": zone,
        "store": stored.store,
        "key": stored.key,
        "size": stored.size,
        "md5": stored.md5,
        "sha512": stored.sha512,
        "status": "active",
    }


def data_attributes(placed: Location, virtual_size: int | None, formats: Formats) -> dict[str, Any]:
    """Return the image attributes to set when the image gets the data at the location `placed`.

    `formats` are the formats for which the data were inspected. They are set again because another zone may have
    changed the image's formats since, and a wrong format would make a hypervisor misread the data.
    """
    return {
        "disk_format": formats[0],
        "container_format": formats[1],
        "status": "active",
        "size": placed["size"],
        "virtual_size": virtual_size,
        "checksum": placed["md5"],
        "os_hash_algo": placed["sha512"] and "sha512",
        "os_hash_value": placed["sha512"],
    }


def _check_announced(stored: Stored, size: int | None, md5: str | None) -> None:
    if size not in (None, stored.size):
        raise BadRequest(f"Size mismatch: {size} bytes were announced, but {stored.size} arrived; nothing was stored")
    if md5 not in (None, stored.md5):
        raise BadRequest(
            f"Checksum mismatch: md5 {md5} was announced, but the data have {stored.md5}; nothing was stored"
        )


def check_size(size: int, limits: Limits) -> None:
    """Raise BodyTooLarge if `size` exceeds `limits.image_max_bytes`."""
    if size > limits.image_max_bytes:
        raise BodyTooLarge(f"an image may have at most {limits.image_max_bytes} bytes (limits.image_max_bytes)")
