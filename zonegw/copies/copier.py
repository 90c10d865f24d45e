"""Copies an image's data into a data store of this zone, for `copy-image`, prefetch, replication rules and repair.

The image gets the new location only after all bytes are in the store and verified, by the image's digests or by its
list of chunks. Callers in one process that want the same copy share a task. In a group, the leader lets one gateway
make the copy, and the others wait for it.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import cast

from raftreg.service.backoff import Backoff
from raftreg.service.workers import Worker, long_wait
from zonegw.blobs.dedup import writer
from zonegw.blobs.dedup.assembly import NotAsListed
from zonegw.blobs.dedup.chunks import Entry
from zonegw.blobs.dedup.parents import parents_of
from zonegw.blobs.dedup.writer import ChunkListSource
from zonegw.blobs.ingest import Arrival, Ingest, location
from zonegw.blobs.reader import Reader
from zonegw.blobs.remote import delta
from zonegw.blobs.remote.expected import Copy, Expected, WrongData, expected_of
from zonegw.blobs.remote.journal import Journals
from zonegw.blobs.remote.link import Link
from zonegw.blobs.remote.orders import Report
from zonegw.blobs.remote.pull import Pull
from zonegw.blobs.steps import Result, Step
from zonegw.copies.steps import BeginCopy, FinishCopy, MakePermanent, check_copy, has_copy, in_store
from zonegw.errors import CopyNotNeeded, DataUnavailable, Degraded, LeaseLost, NotFound, Unavailable
from zonegw.fair_queue import FairQueue
from zonegw.images.images import Images
from zonegw.images.writes import Request
from zonegw.records import Image, StoredLocation
from zonegw.stores.interface import Target

logger = logging.getLogger(__name__)

# The number of concurrent background copies. Copies that clients request are bounded by the limit on imports.
COPIES_MAX = 8
_JOURNAL_CLEANUP_S = 60
# The longest interval between two checks of whether another gateway has finished the copy.
_POLL_MAX_S = 1.0
# Another zone's request for a copy can arrive before the changefeed delivers the image. These bound the polling for it.
_FEED_POLLS = 50
_FEED_POLL_S = 0.1

Write = Callable[[AsyncGenerator[bytes]], Awaitable[StoredLocation]]
Assemble = Callable[[ChunkListSource], Awaitable[StoredLocation]]


@dataclass(slots=True)
class _Copy:
    """The state of one running copy of an image into a data store.

    `request` is the client's request that started it, if any. `is_urgent` is set once a client waits for it. `caches`
    are further sources that may have the data. `watchers` receive its progress.
    """

    uuid: str
    store: str
    request: Request | None = None
    caches: Sequence[Copy] = ()
    is_prefetched: bool = False
    is_urgent: bool = False
    # Sources to skip because their data were unusable: this zone's own data, and copies in other zones.
    skips_own: bool = False
    skipped: set[Copy] = field(default_factory=set)
    # Whether all bytes must pass through this gateway, to be compared with the SHA-512 hash.
    reads_all: bool = False
    watchers: list[Report] = field(default_factory=list)
    done_bytes: int | None = 0
    task: asyncio.Task[None] = field(init=False)

    def report(self, done_bytes: int | None) -> None:
        """Record the offset that the copy has reached, or None while another gateway makes it."""
        self.done_bytes = done_bytes
        for watcher in self.watchers:
            watcher(done_bytes)

    def advance(self, done_bytes: int) -> None:
        self.report(max(done_bytes, self.done_bytes or 0))


class RunningCopies:
    """The copy operations that run in this process, and their shared resources. They outlive changes of leadership."""

    def __init__(self, link: Link, journals: Journals) -> None:
        self.link = link
        self.journals = journals
        self.places = FairQueue(COPIES_MAX, "copies")
        self.running: dict[tuple[str, str], _Copy] = {}
        self.is_stopping = False

    async def stop(self) -> None:
        self.is_stopping = True
        tasks = [copy.task for copy in self.running.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class _NextSource(DataUnavailable):
    """An attempt to copy failed, but another attempt with a different source or method may succeed."""


class Copier:
    """Makes verified copies of images in this zone's data stores. It works at any gateway of a group."""

    def __init__(self, images: Images, ingest: Ingest, reader: Reader, copying: RunningCopies) -> None:
        self._images = images
        self._ingest = ingest
        self._reader = reader
        self._copying = copying
        self._own = ingest.transfers.own
        self._limits = images.limits

    def has_store(self, name: str | None) -> bool:
        return name is None or name in self._own.offered

    async def ensure_copy(
        self,
        uuid: str,
        store: str | None = None,
        request: Request | None = None,
        caches: Sequence[Copy] = (),
        *,
        is_prefetched: bool = False,
        report: Report = lambda _done_bytes: None,
    ) -> None:
        """Ensure that the image has a verified copy in `store`, or in this zone's default store for such an image.

        With a client's `request`, which the caller must have authorized, the copy has priority for bandwidth. A copy
        that the request starts or makes permanent is bound by the quota. Copying continues if the caller is cancelled.
        Raises NotFound, Conflict for an image without data, BadRequest for an unknown store, BodyTooLarge if the image
        has no space for another location, StorageFull, QuotaExceeded, OutcomeUnknown, or Unavailable, after which
        another call resumes the copy. `report` receives the copy's progress, and must not raise.
        """
        copying = self._copying
        image = self._image(uuid)
        name = self._own.chosen(store or self._own.default_for(image["properties"])).name
        if (uuid, name) not in copying.running and has_copy(image, self._own.zone, name):
            return await self._make_permanent(uuid, name, request)
        own_locations = self._reader.in_this_zone(image) if request is None else ()
        for lost in own_locations:
            # Don't fetch data again that were only missing because their disk was not mounted.
            if (lost["store"], lost["status"]) == (name, "pending") and await self._reader.find(lost) is not None:
                raise DataUnavailable(
                    f"no copy is made: the image's lost data have reappeared in store {name}, "
                    "which the registry will learn soon"
                )
        project = image["owner"] or ""
        needs_slot = request is None and (uuid, name) not in copying.running
        if needs_slot:
            with long_wait():
                await copying.places.take(project)
        copy = copying.running.get((uuid, name)) or self._start(_Copy(uuid, name, request, caches, is_prefetched))
        if needs_slot:
            copy.task.add_done_callback(lambda _: copying.places.release(project))
        copy.is_urgent |= request is not None
        report(copy.done_bytes)
        copy.watchers.append(report)
        try:
            with long_wait():
                await asyncio.wait([copy.task])
        finally:
            copy.watchers.remove(report)
        if copy.task.cancelled():
            raise Unavailable("the gateway is stopping" if copying.is_stopping else "the copy was interrupted")
        copy.task.result()
        return await self._make_permanent(uuid, name, request)

    async def _make_permanent(self, uuid: str, store: str, request: Request | None) -> None:
        """Turn a prefetched copy into a permanent one, if the image's owner or an administrator requested the copy.

        A request that Nova makes for another project doesn't do that, because it would use up the owner's quota.
        """
        if request is not None:
            image = self._image(uuid)
            is_prefetched = any("prefetched" in location for location in in_store(image, self._own.zone, store))
            if is_prefetched and (request.who.is_admin or request.who.project == image["owner"]):
                await self._ingest.ask(MakePermanent(uuid, request))

    async def interrupt(self, uuid: str) -> bool:
        """Cancel the image's running copy operations that no client has requested. Return whether there were any."""
        tasks = [copy.task for copy in self._copying.running.values() if copy.uuid == uuid and not copy.is_urgent]
        cancelled = [task for task in tasks if task.cancel()]
        if cancelled:
            await asyncio.wait(cancelled)
            await self._ingest.renew()
        return bool(cancelled)

    async def copy_from_stream(self, image: Image, body: AsyncIterator[bytes]) -> None:
        """Verify `body` and store it as the image's copy in the default store for such an image. Raises GatewayError.

        This is for an image whose data are no longer available at any location.
        """
        async with self._ingest.arrival() as arrival:
            store = self._own.default_for(image["properties"])
            await arrival.begin(BeginCopy(arrival.ticket, image["uuid"], store, is_prefetched=True))
            placed = await arrival.write(body, f"project {image['owner']}", image["size"])
            check_copy(image, placed)
            await arrival.finish(FinishCopy(arrival.ticket, image["uuid"], placed, None, None))

    def _start(self, copy: _Copy) -> _Copy:
        def ended(task: asyncio.Task[None]) -> None:
            del self._copying.running[copy.uuid, copy.store]
            if not task.cancelled() and (error := task.exception()) is not None:
                logger.info("image %s was not copied into store %s: %s", copy.uuid, copy.store, error)

        self._copying.running[copy.uuid, copy.store] = copy
        copy.task = asyncio.create_task(self._images.store.writer(self._run, copy))
        copy.task.add_done_callback(ended)
        if self._copying.is_stopping:
            copy.task.cancel()
        return copy

    def _image(self, uuid: str) -> Image:
        image = self._images.catalogue.get_cached(self._images.store.committed(), uuid)
        if image is None:
            raise NotFound("the image was deleted")
        return image

    def _is_wanted(self, uuid: str, store: str) -> bool:
        with suppress(NotFound, ValueError):
            return not has_copy(self._image(uuid), self._own.zone, store)
        return False

    def worker(self) -> Worker:
        """Return the worker that deletes journals (saved partial downloads) that are unneeded, too old or too large."""
        return Worker(partial(self._copying.journals.sweep, self._is_wanted), _JOURNAL_CLEANUP_S, waits_first=True)

    async def _run(self, copy: _Copy) -> None:
        backoff = Backoff(_POLL_MAX_S / 20, _POLL_MAX_S)
        while not has_copy(self._image(copy.uuid), self._own.zone, copy.store):
            with suppress(CopyNotNeeded, LeaseLost, _NextSource):
                async with self._ingest.arrival() as arrival:
                    step = BeginCopy(arrival.ticket, copy.uuid, copy.store, copy.is_prefetched)
                    # A client's request is not repeated, so it waits for the registry, which is not connected right
                    # after a start.
                    grant = await (
                        self._retry_during_outage(arrival.begin, step) if copy.request else arrival.begin(step)
                    )
                    return await self._attempt(copy, arrival, cast("Image", grant.image))
            copy.report(None)
            await asyncio.sleep(backoff.next_s())
        return None

    async def _attempt(self, copy: _Copy, arrival: Arrival, image: Image) -> None:
        write = partial(arrival.write, caller=f"project {image['owner']}", size=_expected(image).size)
        async with self._write_from_nearest(copy, image, write, write) as (placed, link_bytes):
            step = FinishCopy(arrival.ticket, copy.uuid, placed, copy.request, link_bytes)
            await self._retry_during_outage(arrival.finish, step)

    async def restore_lost(
        self, image: Image, lost: StoredLocation, caches: Sequence[Copy], *, is_damaged: bool
    ) -> None:
        """Restore a lost copy from another source, as a whole object under its old key. Raises GatewayError.

        The location doesn't change, so this works without the registry.
        """
        own = self._own
        copy = _Copy(image["uuid"], lost["store"], caches=caches)
        verified = Expected(copy.uuid, lost["size"], lost["sha512"], None, ()).verified

        async def read(body: AsyncGenerator[bytes]) -> StoredLocation:
            async for _ in verified(body):
                pass
            return lost

        async def write(body: AsyncGenerator[bytes]) -> StoredLocation:
            await own.write(own.get(copy.store), lost["key"], verified(body), lost["size"], "lost data")
            return lost

        while True:
            with suppress(_NextSource):
                # A failed write would also destroy the corrupt object, which may be all that is left. So the data are
                # first read into the journal.
                async with (
                    self._write_from_nearest(copy, image, read) if is_damaged else nullcontext(),
                    self._write_from_nearest(copy, image, write),
                ):
                    return

    async def order(self, target: Target, key: str, uuid: str, report: Report) -> StoredLocation | None:
        """Request that the zone of `target` fetch the image from this zone, and return the new location.

        Returns None if the caller must write the data to `target` itself. Raises DataUnavailable.
        """
        zone, store = target
        if zone == self._own.zone or not self._reader.in_this_zone(self._image(uuid)):
            return None
        stored = await self._copying.link.client.order(zone, key, uuid, store, report)
        return None if stored is None else location(zone, stored)

    async def fetch_for(self, zone: str, uuid: str, store: str | None, write: Write, report: Report) -> StoredLocation:
        """Fetch an image at the request of `zone`, which has its data, and store it with `write`.

        Returns the new location. Raises GatewayError.
        """
        for _ in range(_FEED_POLLS):
            with suppress(NotFound, DataUnavailable, ValueError):
                image = self._image(uuid)
                if any(source.zone == zone and not source.is_lost for source in _expected(image).copies):
                    break
            await asyncio.sleep(_FEED_POLL_S)
        else:
            raise NotFound(f"this zone's catalogue lists no copy of the requested image in zone {zone}")
        self._copying.link.note_response(zone)  # an outage that has just ended must not fail the order
        copy = _Copy(uuid, self._own.chosen(store).name, is_urgent=True, watchers=[report])
        async with self._write_from_nearest(copy, image, write) as (placed, _):
            return placed

    @asynccontextmanager
    async def _write_from_nearest(
        self, copy: _Copy, image: Image, write: Write, assemble: Assemble | None = None
    ) -> AsyncIterator[tuple[StoredLocation, int | None]]:
        """Store the image's data from the nearest source with `write` or `assemble`, and verify them.

        Yields the new location and the number of bytes received from other zones, which is None if the source was in
        this zone. The journal of received data is kept until the block has succeeded. Raises _NextSource if another
        attempt may help.
        """
        link = self._copying.link
        expected = _expected(image)
        copy.report(0)
        sources = dict.fromkeys((*expected.copies, *copy.caches))
        remote_sources = [
            source
            for source in sources
            if source.zone != self._own.zone and not source.is_lost and source not in copy.skipped
        ]
        if not copy.skips_own and (data := await self._reader.open_in_zone(image)) is not None:
            try:
                placed = await self._write_verified(copy, write, image, data.whole(self._limits.data_chunk_bytes))
            except (DataUnavailable, NotFound) as error:  # corrupt, or evicted from the cache
                copy.skips_own = True
                raise _NextSource(error.message) if remote_sources else error from None
            yield placed, None
            return
        if not remote_sources:
            raise DataUnavailable("no copy of the image's data can be read now")
        max_bytes = writer.CHECKPOINT_BYTES if assemble and self._own.deduplicates(copy.store) else None
        journal = self._copying.journals.open(expected, copy.store, max_bytes)
        wanted = partial(self._image, copy.uuid)
        pull = Pull(
            link,
            remote_sources,
            expected.size,
            lambda: copy.is_urgent,
            journal=journal,
            check_wanted=wanted,
            report=copy.advance,
        )
        try:
            try:
                if assemble and (listed := await self._chunk_listing(copy, image, remote_sources, pull)):
                    placed = await assemble(listed)
                else:
                    placed = await self._write_verified(
                        copy, write, image, delta.read_from(pull, self._own.known(copy.store, image))
                    )
            finally:
                await journal.flush()
            yield placed, pull.received.total()
        except NotAsListed as error:
            logger.warning(
                "copying image %s by its list of chunks failed; it is copied again and compared with its sha512: %s",
                copy.uuid,
                error.cause,
            )
            await journal.discard()
            copy.reads_all = True
            raise _NextSource(error.message) from None
        except WrongData as error:
            await journal.discard()
            sender = max(remote_sources, key=pull.received.__getitem__)
            copy.skipped.add(sender)
            link.distrust(copy.uuid, sender)
            raise _NextSource(error.message) if len(remote_sources) > 1 else error from None
        except NotFound:
            await journal.discard()
            raise
        if pull.received:
            link.client.traffic.copied[max(remote_sources, key=pull.received.__getitem__).zone] += expected.size
        await journal.discard()

    async def _chunk_listing(
        self, copy: _Copy, image: Image, remote_sources: list[Copy], pull: Pull
    ) -> ChunkListSource | None:
        """Return the image's chunk listing if the copy can be built from it without hashing all data, else None.

        That requires a server's backup that goes into a deduplicating store and replaces no lost copy. The listing must
        come from the image's home zone, which computed its SHA-512 hash.
        """
        own = self._own
        link = self._copying.link
        sha512 = _expected(image).sha512
        home = next(
            (source for source in link.in_order(remote_sources, is_new=True)[:1] if source.zone == image["home_zone"]),
            None,
        )
        if copy.reads_all or not pull.size or not own.deduplicates(copy.store) or in_store(image, own.zone, copy.store):
            return None
        if home is None or sha512 is None or image["checksum"] is None or "instance_uuid" not in image["properties"]:
            return None
        parents = parents_of(self._images.store.committed(), own.zone, copy.store, image)
        if parents and not any(map(self._ingest.trust(copy.store).covers, parents)):
            return None
        try:
            async with link.client.timeout(home.zone, self._limits.fetch_idle_max_s):
                summary = await link.client.read_summary(home.zone, home.key)
        except (DataUnavailable, TimeoutError):
            return None

        async def chunks(start: int) -> list[Entry]:
            self._image(copy.uuid)
            return await pull.chunks(start)

        listed = ChunkListSource(pull.size, image["checksum"], sha512, summary.chunks_blake3, chunks, pull.read)
        return listed if summary.sha512 == sha512 else None

    async def _write_verified(
        self, copy: _Copy, write: Write, image: Image, body: AsyncGenerator[bytes]
    ) -> StoredLocation:
        async def while_wanted() -> AsyncGenerator[bytes]:
            done_bytes = 0
            async for piece in body:
                self._image(image["uuid"])
                done_bytes += len(piece)
                copy.advance(done_bytes)
                yield piece

        async with aclosing(body):
            placed = await write(while_wanted())
        check_copy(image, placed)
        return placed

    async def _retry_during_outage(
        self, send: Callable[[Step[Result]], Awaitable[Result]], step: Step[Result]
    ) -> Result:
        """Send `step` to the leader, and retry for up to `fetch_outage_max_s` while the registry is unreachable."""
        limits = self._limits
        clock = asyncio.get_running_loop().time
        backoff = Backoff(limits.retry_delay_min_s, limits.retry_delay_max_s)
        deadline = clock() + limits.fetch_outage_max_s
        while clock() < deadline:
            with suppress(Degraded):
                return await send(step)
            await asyncio.sleep(backoff.next_s())
        return await send(step)


def _expected(image: Image) -> Expected:
    return expected_of(image["uuid"], image["locations"], image["size"])
