"""Feed consumer: keeps the catalogue a copy of the registry's metadata, and measures the staleness of that copy.

Staleness is the time since the gateway sent the newest heartbeat whose response the catalogue has caught up with, plus
the staleness that the registry itself reported. A slow response makes the value too high, never too low.
"""

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from functools import partial
from itertools import count
from typing import Protocol

from raftreg.service.age_clock import age_now
from raftreg.service.backoff import Backoff
from raftreg.service.pacing import is_set_within
from raftreg.service.problems import Problem
from raftreg.wan.idle_timeout import IdleTimeout
from zonegw.config.tenants import Tenants
from zonegw.database import markers, metadefs, restrictions
from zonegw.database.quarantine import is_caused_by_record
from zonegw.database.store import Txn, uuid_text
from zonegw.database.subsystem import Database
from zonegw.errors import Degraded, FeedGone, RegistryAway, RegistryRefused, StorageFull
from zonegw.records import FeedMessage, Image, ImageChange, Position
from zonegw.sync import bulk_copy
from zonegw.sync.bulk_copy import BulkCopy
from zonegw.sync.catch_up import CatchUp
from zonegw.sync.history import History
from zonegw.sync.intake import DataLifecycle, Intake
from zonegw.sync.last_contact import LastContact, machine_clocks
from zonegw.sync.learning import Learning
from zonegw.sync.own_changes import OwnChanges
from zonegw.sync.pauses import Pauses
from zonegw.sync.refetchable import is_refetchable
from zonegw.sync.tenant_set import TenantSet
from zonegw.sync.uplink import Uplink
from zonegw.sync.zones import Zones

logger = logging.getLogger(__name__)

_INTERRUPTED = "the changefeed is interrupted: "


class Session(Protocol):
    """The part of the drainer that the feed consumer uses, so that the session enters a new epoch before the
    catalogue.
    """

    def may_enter(self, epoch: int) -> bool: ...

    def entered_at(self) -> Position | None: ...

    def wake(self) -> None: ...


class FeedConsumer:
    """The background task that loads the catalogue from the registry and follows the changefeed. If the feed can't
    continue at the catalogue's position, it reads the images again.
    """

    def __init__(
        self,
        db: Database,
        source: Uplink,
        session: Session,
        data: DataLifecycle,
        zones: Zones,
        tenants: TenantSet,
        intake: Intake,
        history: History,
        own: OwnChanges,
        pauses: Pauses,
        learning: Learning,
    ) -> None:
        self._store = db.store
        self._catalogue = db.catalogue
        self._limits = db.config.limits
        self._zone = db.config.zone
        self._state = db.feed_state
        self._source = source
        self._session = session
        self._data = data
        self._zones = zones
        self._tenants = tenants
        self._intake = intake
        self._history = history
        self._own = own
        self._pauses = pauses
        self._learning = learning
        self._restriction = learning.restriction
        self._copy = BulkCopy(db, source.bulk, intake, data, self._wait_to_resume)
        self._catch_up = CatchUp(db.store, db.catalogue, source, intake, data.image_missing)
        clock = age_now if db.clock is time.monotonic else db.clock
        self._clock = clock
        self._state.began_at = clock()
        lasting = machine_clocks if clock is age_now else lambda: {"simulated": clock()}
        self._last_contact = LastContact(db.store, clock, lasting)
        self._confirmations: deque[tuple[Position, float]] = deque()
        self._resync = False  # a full bootstrap is due
        self._has_gap = False  # the changefeed can't continue at the catalogue's position
        self._has_lost = False  # quarantined images must be fetched again
        self.problem = Problem("feed", logger, level=logging.INFO, of_leader=True)
        self.resyncs = 0
        self._moved = asyncio.Event()
        self._backoff = Backoff(self._limits.retry_delay_min_s, self._limits.retry_delay_max_s)
        self._idle: IdleTimeout | None = None  # the timeout for the next message, once the feed has caught up
        self._heartbeat_arrived = asyncio.Event()
        source.on_position(self._confirm)
        source.on_position(lambda _position, _age_s: self._heartbeat_arrived.set())
        learning.on_work(self._interrupt)

    def staleness_s(self) -> float | None:
        """Return an upper bound of the catalogue's staleness in seconds.

        Returns None if the catalogue was never known to be complete, or the time stored before a restart is missing or
        unusable.
        """
        return self._last_contact.age_s() if self._state.complete_to is None else self.measured_staleness_s()

    def measured_staleness_s(self) -> float | None:
        """Return the catalogue's staleness in seconds, from this consumer's own heartbeats rather than a stored time.

        Returns None until the catalogue has caught up with the first heartbeat.
        """
        return None if self._state.complete_to is None else self._clock() - self._state.complete_to

    def _confirm(self, position: Position, age_s: float) -> None:
        """Record a heartbeat's result: once the catalogue reaches `position`, it has all writes older than `age_s`.

        Only heartbeat responses prove that, since a changefeed message may have been delayed for any time.
        """
        if self._history.is_suspect:
            return
        if len(self._confirmations) < self._limits.confirmations_max:
            self._confirmations.append((position, self._clock() - age_s))
        self._settle_confirmations()

    def _settle_confirmations(self) -> None:
        if not self._confirmations:
            return
        position = self._catalogue.position(self._store.committed()) or (0, 0)
        while self._confirmations and self._confirmations[0][0] <= position and self._restriction.is_applied():
            _, complete_to = self._confirmations.popleft()
            self._state.complete_to = max(complete_to, self._state.complete_to or complete_to)
            self._wake_waiters()

    def complete_position(self) -> Position | None:
        """Return the feed position up to which the committed catalogue lacks nothing; None before its bootstrap."""
        read = self._store.committed()
        position = self._catalogue.position(read)
        return position and restrictions.complete_position(read, position)

    async def wait_for_position(self, position: Position) -> None:
        """Wait until the committed catalogue includes all of the registry's changes up to `position`."""
        while (self.complete_position() or (0, 0)) < position:
            await self._moved.wait()

    async def wait_until_current(self) -> None:
        """Wait until the catalogue contains everything that the registry had at the time of this call.

        Raises Degraded after `feed_silence_max_s`, which is extended on a slow link and in a large cloud.
        """
        called_at = self._clock()
        try:
            async with asyncio.timeout(self._silence_max_s()):
                while self._state.complete_to is None or self._state.complete_to < called_at:
                    await self._moved.wait()
        except TimeoutError:
            raise Degraded(
                "this operation needs the registry, which is unreachable or ahead of this zone: try again later"
            ) from None

    def _silence_max_s(self) -> float:
        return self._source.paths.extend_deadline(self._limits.feed_silence_max_s + 2 * self._source.slack_s)

    def position_moved(self) -> None:
        """Wake the waiting tasks and update the staleness after a newer feed position was committed."""
        self._wake_waiters()
        self._settle_confirmations()

    def _wake_waiters(self) -> None:
        self._moved.set()
        self._moved = asyncio.Event()

    def retry_quarantined(self) -> None:
        """Process the quarantined images again, and schedule a fetch of those whose records were not kept."""
        self._intake.retry()
        if self._intake.quarantine.dropped(self._store.read()):
            self.resync_soon()
        elif self._intake.quarantine.lost(self._store.read()):
            self.fetch_lost_soon()

    def fetch_lost_soon(self) -> None:
        """Schedule a fetch of the quarantined images whose records were not kept, or a resync if the quarantine
        overflowed.
        """
        self._has_lost = True

    def resync_soon(self) -> None:
        """Schedule a full resync, in which all images are read from the registry again."""
        self._resync = True

    async def run(self) -> None:
        """Follow the changefeed, reconnecting or resyncing after failures. Runs until cancelled."""
        self.retry_quarantined()
        await self._source.wait_for_level()
        while True:
            try:
                while await self._consume():
                    if (position := self._catalogue.position(self._store.read())) is not None:
                        self._history.check()
                        await self._learning.run_round(position)
            except FeedGone as error:
                logger.warning("the changefeed can't continue, so the catalogue will be resynced: %s", error)
                self._has_gap = True
                self.resyncs += 1
            except (RegistryAway, RegistryRefused, StorageFull, TimeoutError) as error:
                reason = str(error) or "the changefeed timed out without a message from the registry"
                self.problem.set(reason, log_prefix=_INTERRUPTED)
                self._last_contact.save(self._state.complete_to, every_s=0)
            finally:
                self._state.is_current = False
            await asyncio.sleep(self._backoff.next_s())

    async def remove_copied_files(self) -> None:
        """Delete the temporary files of the catalogue's initial load (`BulkCopy`) once the catalogue is complete.
        Runs at every gateway of a group.
        """
        await self.wait_for_position((0, 1))
        await self._copy.remove_files()

    async def _make_complete(self) -> None:
        """Read from the registry the images that the catalogue lacks before it can follow the changefeed: all images,
        only the changed images, or none.
        """
        self._resync |= self._restriction.needs_bootstrap()
        if start := await self._copy.complete(self._is_copy_wanted):
            await self._finish_resync(start, {})
        while self._has_lost:
            await self._fetch_lost()
        if self._has_gap:
            is_enough = not self._resync and self._wants_all and self._tenants.holds_all(self._store.read())
            start = await self._catch_up.run(self._wait_to_resume) if is_enough else None
            if start:
                await self._finish_resync(start, {})
            else:
                self._resync = True
            self._has_gap = False
        read = self._store.read()
        if self._tenants.widened_from(read) is not None and self._source.restricted:
            self._resync = True  # a back-fill would make the registry scan the images of the whole cloud
        if self._resync or self._catalogue.position(read) is None or self._tenants.needs_bootstrap(read):
            self._resync = False  # reset first: an image that the bootstrap has passed may need another resync
            try:
                await self._bootstrap()
            except BaseException:
                # Without a position the next attempt comes anyway, and may go on with a bulk copy.
                self._resync |= self._catalogue.position(self._store.committed()) is not None
                raise

    async def _wait_to_resume(self, error: Exception) -> None:
        """Wait after a page of images has failed, so that the read can retry that page and keep the earlier pages.

        Raises RegistryAway if the registry that responds afterwards was rolled back or replaced.
        """
        # The uplink reports a partition, and stops doing so while a long copy still goes on.
        self.problem.set(str(error) if self._source.up else None, log_prefix=_INTERRUPTED)
        await asyncio.sleep(self._limits.retry_delay_min_s)
        self._heartbeat_arrived.clear()
        # A heartbeat shows that the link is back. But an observer may serve pages while no heartbeat succeeds.
        await is_set_within(self._heartbeat_arrived, self._limits.retry_delay_max_s)
        await self._history.verify()

    async def _fetch_lost(self) -> None:
        """Fetch the quarantined images whose records were not kept, or schedule a resync if the quarantine overflowed.

        As in a bootstrap, no change is missed: the changefeed is closed, and the images are from the catalogue's
        position or later.
        """
        self._has_lost = False
        read = self._store.read()
        self._resync |= self._intake.quarantine.dropped(read) > 0
        if self._resync or (position := self._catalogue.position(read)) is None:
            return
        try:
            for key in self._intake.quarantine.lost(read):
                image = await self._source.image(uuid_text(key)) if len(key) == 16 else None
                self._intake.restore(key, image, position)
        except BaseException:
            self._has_lost = True
            raise

    @property
    def _wants_all(self) -> bool:
        return self._tenants.wants_all and not self._source.restricted

    def _is_copy_wanted(self, start: Position) -> bool:
        return self._wants_all and (self._session.entered_at() or start)[0] == start[0]

    async def _learn(self, position: Position | None) -> None:
        if position is not None:
            self._history.check()
            await self._learning.read_some(position)

    def _interrupt(self) -> None:
        if self._idle is not None:
            self._idle.expire()

    async def _consume(self) -> bool:
        """Bootstrap or resync the catalogue if needed, then follow the changefeed until it is closed.

        Returns True if it was closed to load or drop projects (`Learning.run_round`).
        """
        await self._history.verify()
        self._restriction.adopt()
        self._learning.decide()
        await self._make_complete()
        if not metadefs.are_complete(self._store.read()):
            namespaces = await self._source.metadefs()
            with self._store.transaction(reserved=True) as txn:
                metadefs.replace_all(txn, namespaces)
                txn.after_commit(self._intake.exceeded_cap.set)
        position = self._catalogue.position(self._store.read())
        if position is None:
            raise AssertionError("the catalogue has no feed position after its bootstrap")
        widened_from = self._begin_fill()
        changes = self._source.changes
        messages = self._own.follow(
            changes(position, widened_from, brief=True),
            lambda start, brief: changes(start, None, brief=brief),
            self._advance,
        )
        async with aclosing(messages):
            return await self._follow(messages, filling=widened_from is not None)

    async def _follow(self, messages: AsyncIterator[FeedMessage], *, filling: bool) -> bool:
        has_caught_up = False
        for number in count(1):
            if number % self._limits.turn_rows_max == 0:
                await self._pauses.pause()  # many messages may have arrived at once
            if has_caught_up and self._learning.has_work:
                return True
            # During a back-fill the registry may scan many images before the next message; its requests have deadlines.
            limit_s = (lambda: math.inf) if filling else self._silence_max_s
            try:
                async with IdleTimeout(limit_s, self._source.feed_progress) as waiting:
                    self._idle = waiting if has_caught_up else None
                    message = await anext(messages, None)
            except TimeoutError:
                if has_caught_up and self._learning.has_work:
                    return True
                raise
            finally:
                self._idle = None
            if message is None or self._resync or self._has_lost:
                break
            if message["type"] == "heartbeat" and self._restriction.has_changed():
                self._state.is_current = False
                return True
            if filling:
                filling = self._fill(message)
            else:
                if message["type"] == "heartbeat" and not self._state.is_current:
                    await self._store.durable()  # the catalogue is current once clients see the changes before it
                self._take(message)
                has_caught_up |= message.get("staleness_s") is not None
        return False

    def _begin_fill(self) -> Tenants | None:
        """Record the start of a back-fill, which loads the images of tenants that were added to the configuration.

        Returns the previous tenant set, or None if no back-fill is due.
        """
        widened_from = self._tenants.widened_from(self._store.read())
        if widened_from is not None:
            with self._store.transaction(reserved=True) as txn:
                self._tenants.begin(txn)
        return widened_from

    def _fill(self, message: FeedMessage) -> bool:
        """Store one back-filled image of the added tenants, or record the back-fill's end. Return whether it
        continues.
        """
        if message["type"] == "image":
            self._intake.store_images([message["image"]], message["position"][1])
            return True
        with self._store.transaction(reserved=True) as txn:
            self._tenants.done(txn)
        logger.info("the catalogue holds all images of the configured tenants")
        return False

    def _take(self, message: FeedMessage) -> None:
        """Handle a changefeed message: apply it if it is new, and mark the catalogue as current on a heartbeat.

        Raises FeedGone if the message is from another epoch.
        """
        self._history.check()
        position = self._catalogue.position(self._store.read())
        if position is not None and message["position"][0] != position[0]:
            raise FeedGone(
                f"the changefeed is in epoch {message['position'][0]}, but the catalogue is in epoch {position[0]}"
            )
        if position is None or message["position"] > position:
            self._apply(self._restriction.filter(message))
        self._last_contact.save(self._state.complete_to)
        if message["type"] == "heartbeat":
            self._state.is_current = self._restriction.is_applied()
            if self._state.is_current:
                self._restriction.release_position(self.position_moved)
            self.problem.clear()
            self._backoff.reset()

    def _apply(self, message: FeedMessage) -> None:
        """Apply a changefeed message, and advance the feed position in the same transaction."""
        advance = partial(self._advance, position=message["position"])
        kind = message["kind"] if message["type"] == "change" else None
        if message["type"] == "change" and message["kind"] == "image":
            self._intake.apply_change(message, advance, refetchable=self._is_refetchable(message))
        elif message["type"] == "gone":
            self._intake.apply_gone(message, self._report_missing, advance)
        else:
            only_advances = self._state.is_current and kind not in ("metadef", "zone")
            with self._store.transaction(reserved=True, refetchable=only_advances) as txn:
                if message["type"] == "change" and message["kind"] == "metadef":
                    metadefs.apply(txn, message)
                elif message["type"] == "change" and message["kind"] == "zone":
                    self._zones.apply_change(txn, message.get("zone"))
                    self._restriction.check_record(txn, message.get("zone"))
                advance(txn)

    def _is_refetchable(self, change: ImageChange) -> bool:
        """Return whether an image's change needs no commit of its own. A backlog's changes share their commits."""
        if not self._state.is_current:
            return False
        try:
            before = self._catalogue.get(self._store.read(), change["uuid"])
            return is_refetchable(before, None if change.get("deleted") else change["image"], self._zone)
        except Exception as error:
            if not is_caused_by_record(error):
                raise
            return False  # the change will be quarantined

    def _advance(self, txn: Txn, position: Position) -> None:
        self._catalogue.advance(txn, position)
        self._report_missing(txn, self._catalogue.drop_outside(txn, position[1], self._limits.list_chunk_rows))
        txn.after_commit(self.position_moved)

    def _report_missing(self, txn: Txn, images: list[Image]) -> None:
        """Report to the data lifecycle that these images were dropped because they left the configured tenants.

        An image with pending writes of this zone is dropped only once the feed has caught up with them.
        """
        for image in images:
            self._data.image_missing(txn, image)

    async def _bootstrap(self) -> None:
        """Read the zone's images from the registry and merge them by version; then drop the images that the registry
        didn't send.
        """
        source = self._learning if self._learning.can_bootstrap() else self._source
        self._restriction.begin_bootstrap()
        with self._store.transaction() as txn:
            self._catalogue.begin_bootstrap(txn)
            self._tenants.begin(txn)
            quarantined = self._intake.quarantine.begin_resync(txn)
        start: Position | None = None
        self._state.is_current = False
        async for chunk in source.bootstrap(self._wait_to_resume):
            if start is None:
                start = chunk["start"]
                await self._check_epoch(start)
                if await self._try_bulk_copy(start, chunk.get("total", 0)):
                    return await self._finish_resync(start, quarantined)
                if source is self._source and "total" not in chunk and not self._catalogue.epoch(self._store.read()):
                    # The registry filters, so a new zone may be restricted. It then has a faster way to its images.
                    await is_set_within(self._zones.was_fetched, self._silence_max_s())
            if chunk["start"][0] != start[0] or chunk["start"] < start:
                raise RegistryAway(
                    f"the registry changed its epoch or moved backwards, from position {start} to {chunk['start']}, "
                    "while its images were read"
                )
            self._check_start(start)
            if self._restriction.has_changed():
                raise RegistryAway("this zone's list of projects has changed, so its images will be read again")
            self._intake.store_images(chunk["images"], start[1])
            self.problem.clear()
            await self._store.durable()
        if start is None:
            raise RegistryAway("the registry's response to the bootstrap was empty, and had no feed position")
        await self._run_in_batches(self._forget_unseen, learn_at=start)  # long, if the zone has held all images
        if restricted := self._source.restricted:
            await self._run_in_batches(partial(markers.forget_others, is_kept=restricted.may_read))
        return await self._finish_resync(start, quarantined)

    async def _try_bulk_copy(self, start: Position, images: int) -> bool:
        """Fill the catalogue by a bulk copy if it is empty and the registry has many images. Return whether that was
        done.
        """
        if self._source.restricted or not self._copy.is_worthwhile(images):
            return False
        self._check_start(start)
        self.problem.clear()
        await self._copy.begin(start, images)
        if await self._copy.complete(self._is_copy_wanted) is None:
            raise RegistryAway("the bulk copy of the catalogue was abandoned, and the images will be read again")
        return True

    async def _finish_resync(self, start: Position, quarantined: dict[bytes, int]) -> None:
        """Finish a bootstrap or resync: clean up the overlay and the quarantine, and set the feed position to `start`.

        The catalogue must have the registry's images as of `start` or later, and no others.
        """
        await self._run_in_batches(self._report_missing_acked)
        await self._run_in_batches(partial(self._catalogue.settle_overlay, revision=start[1]))
        with self._store.transaction() as txn:
            in_new_epoch = self._catalogue.epoch(txn) not in (0, start[0])
            self._catalogue.begin_epoch(txn, start)
            self._catalogue.advance(txn, start)
            self._tenants.done(txn)
            if not self._resync:  # else another bootstrap follows
                self._restriction.record_bootstrap(txn)
            bulk_copy.end(txn)
            metadefs.begin_bootstrap(txn)
            self._intake.quarantine.end_resync(txn, quarantined)
            txn.after_commit(self.position_moved)
        await self._store.durable()
        self._session.wake()
        self._data.resynced(in_new_epoch=in_new_epoch)
        self._zones.refresh_soon()  # the feed will not contain changes from before the bootstrap
        logger.info("the catalogue is bootstrapped up to feed position %s", start)

    async def _check_epoch(self, start: Position) -> None:
        # Writes that a new epoch lacks are laid over the catalogue before its bootstrap removes their images.
        if not self._session.may_enter(start[0]):
            raise RegistryAway(
                f"the bootstrap must wait for this gateway's session handshake in the registry's epoch {start[0]}"
            )
        epoch = self._catalogue.epoch(self._store.read())
        if epoch not in (0, start[0]):
            logger.warning(
                "the registry is in epoch %d, but this catalogue is in epoch %d: all images are read again",
                start[0],
                epoch,
            )
            await self._run_in_batches(self._catalogue.forget_epoch)

    def _check_start(self, start: Position) -> None:
        """Raise RegistryAway if a bootstrap's `start` is older than a position that this zone already knows.

        This zone's writes would be compared with the images of the lagging peer, and would conflict.
        """
        for known in (self._catalogue.position(self._store.read()), self._session.entered_at()):
            if known is not None and known[0] == start[0] and start < known:
                raise RegistryAway(
                    f"the registry's peer lags behind: it is at position {start}, and this zone knows changes up to "
                    f"{known}"
                )

    def _forget_unseen(self, txn: Txn, after: bytes, rows: int) -> bytes | None:
        unseen_keys, next_key = self._catalogue.find_unseen(txn, after, rows)
        for key in unseen_keys:
            in_new_epoch = self._catalogue.is_of_another_epoch(txn, key)
            for forgotten in self._catalogue.forget(txn, key):
                self._data.image_missing(txn, forgotten, in_new_epoch=in_new_epoch)
        return next_key

    def _report_missing_acked(self, txn: Txn, after: bytes, rows: int) -> bytes | None:
        missed, next_key = self._catalogue.find_acked_only(txn, after, rows)
        for image in missed:
            self._data.image_missing(txn, image)
        return next_key

    async def _run_in_batches(self, work: Callable[..., bytes | None], learn_at: Position | None = None) -> None:
        """Work through a table, a bounded number of rows per transaction, so that clients are served in between."""
        after: bytes | None = b""
        while after is not None:
            with self._store.transaction(reserved=True) as txn:
                after = work(txn, after=after, rows=self._limits.list_chunk_rows)
            await self._store.durable()
            await self._learn(learn_at)
