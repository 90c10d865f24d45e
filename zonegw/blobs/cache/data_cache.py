"""Data cache: image data of other zones on this gateway's disk. The least recently used files are evicted first.

Files whose image has no reachable copy are evicted only after all others. A file that is all that is left of its image,
as after a zone's retirement, is never evicted: it stays until `zonegw.copies.pins` has copied it into a store.

One fetch serves any number of clients, which read while it runs. The last chunk is held back until the whole matches
its digest, so that no client takes wrong data for a complete image. A file is in the cache under its key only after it
was verified and fsynced; its mtime is the time of its last use. A failed fetch leaves its partial file for the next.
Data that don't fit into the cache are streamed directly to the client.

A key alone says nothing about the bytes: another zone can register it for false data first, and for a true image later.
So a file or a running fetch serves only a location with its sha512, or else the image for which it was fetched.
"""

import asyncio
import logging
import os
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from raftreg.service.workers import Worker
from zonegw.blobs.cache.bypass import UncachedDownload
from zonegw.blobs.cache.cached_images import CachedImages
from zonegw.blobs.cache.fetch import FETCHES_MAX, Receiver
from zonegw.blobs.cache.incoming import Fetch, Part, recover_parts, remove
from zonegw.blobs.cache.other_copies import Elsewhere, OtherCopies
from zonegw.blobs.checksum_files import Content
from zonegw.blobs.data import Stream
from zonegw.blobs.remote.expected import INCOMING, Expected, WrongData, expected_of, is_plain_key
from zonegw.config.limits import Limits
from zonegw.database.store import free_bytes
from zonegw.errors import Conflict, DataUnavailable, StorageFull
from zonegw.fair_queue import FairQueue
from zonegw.records import Location
from zonegw.stores.disk import Disk, DiskHangs, File
from zonegw.stores.interface import mint_key

logger = logging.getLogger(__name__)

_PROBE_PERIOD_S = 60


class _Evictable(NamedTuple):
    """A complete or partial file that may be evicted, with the function that does so."""

    size: int
    path: Path
    evict: Callable[[], None]


class DataCache:
    """An LRU cache of other zones' image data, as files under `directory`.

    It holds at most `data_cache_max_bytes`, plus up to `data_pinned_max_bytes` of pinned images.
    """

    def __init__(
        self, directory: Path, receiver: Receiver, images: CachedImages, other_copies: OtherCopies, limits: Limits
    ) -> None:
        self._directory = directory
        self._incoming = directory / INCOMING
        self._images = images
        self.other_copies = other_copies
        self._receiver = receiver
        self._passing = FairQueue(2 * FETCHES_MAX, "downloads that bypass the cache")
        self._limits = limits
        self.disk = Disk("the data cache", limits)
        self._fetches: dict[str, Fetch] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._incoming.mkdir(parents=True, exist_ok=True)
        self._parts = recover_parts(self._incoming)
        self._files = self._scan_directory()
        images.reconcile(self._files.keys())
        self._hits: Counter[str] = Counter()
        # The `version` changes with the set of files.
        self.version = 0
        self.misses = 0
        # Wakes the prefetch.
        self.scan_due = asyncio.Event()
        self._fetch_listeners: list[Callable[[str, int, bool], None]] = []

    def on_fetch(self, listener: Callable[[str, int, bool], None]) -> None:
        """Call `listener(zone, received_bytes, has_failed)` after each fetch, with the zone of the image's first
        copy.
        """
        self._fetch_listeners.append(listener)

    def _scan_directory(self) -> OrderedDict[str, int]:
        """Scan the cache directory, and return the file sizes by key, least recently used first."""
        paths = [path for path in self._directory.iterdir() if is_plain_key(path.name) and path.is_file()]
        entries = [(path.stat().st_mtime_ns, path.name, path.stat().st_size) for path in paths]
        return OrderedDict((name, size) for _, name, size in sorted(entries))

    @property
    def used_bytes(self) -> int:
        coming = sum(fetch.size if fetch.has_begun else fetch.received for fetch in self._fetches.values())
        return sum(self._files.values()) + sum(part.synced for part in self._parts.values()) + coming

    @property
    def pinned_bytes(self) -> int:
        """Size of all pinned images, including those that are not fetched yet."""
        return self._images.pinned_bytes

    def _is_pinned(self, key: str) -> bool:
        image = self._images.by_key(key)
        return image is not None and image.pinned is not None

    def files(self) -> dict[str, int]:
        """Return the sizes of the cached files, by key."""
        return dict(self._files)

    def last_used_us(self, key: str) -> int:
        """Return when the cached file was last used, in Unix microseconds; 0 if it is missing, or the disk fails."""
        with suppress(OSError):
            return (self._directory / key).stat().st_mtime_ns // 1000
        return 0

    def hits(self, key: str) -> int:
        """Return how often the key's cached file was opened for reading. Eviction and a restart reset the count."""
        return self._hits[key]

    def fetching(self) -> dict[str, Fetch]:
        """Return the running fetches, by key."""
        return dict(self._fetches)

    def sha512(self, key: str) -> str | None:
        """Return the sha512 that the cached file had when it was fetched, or None if it is not known."""
        known = self._images.by_key(key)
        return None if known is None else known.sha512

    def has(self, locations: Sequence[Location]) -> bool:
        """Return whether the data of any of these locations are cached."""
        return any(self._holds(location["key"], location["sha512"], location["md5"]) for location in locations)

    def _holds(self, key: str, sha512: str | None, md5: str | None, uuid: str | None = None) -> bool:
        known = self._images.by_key(key)
        if key not in self._files or known is None:
            return False
        if sha512:
            return known.sha512 == sha512
        return uuid in (None, known.uuid) and md5 in (None, known.md5)

    # Reading.

    async def open(
        self, uuid: str, locations: Sequence[Location], *, wanted: bool = True
    ) -> Path | Fetch | UncachedDownload:
        """Return the path of the image's cached file, or else a stream that fetches its data from another zone.

        `wanted` means that a client is waiting; then data that don't fit into the cache are streamed without caching.
        Raises DataUnavailable if the fetch fails, or if data that are not `wanted` don't fit.
        """
        size = self._images.image_size(uuid) if any(location["size"] is None for location in locations) else None
        expected = expected_of(uuid, locations, size)
        source = self.begin(expected, wanted=wanted)
        if isinstance(source, File):
            return source.path
        if source is not None:
            await source.until_available(0)
            return source
        if not wanted:
            raise DataUnavailable(
                "the data cache has no free space for the image (see limits.data_cache_max_bytes and its disk), "
                "its disk has failed, or an earlier fetch of the image is still running"
            )
        return UncachedDownload(expected, self._receiver, self._passing, partial(self.begin, expected), self._report)

    def bypass(self, expected: Expected) -> Stream:
        """Return a stream of the data from other gateways, which neither reads nor fills this cache."""
        return UncachedDownload(expected, self._receiver, self._passing, lambda: None, self._report)

    def begin(self, expected: Expected, *, wanted: bool = True) -> File | Fetch | None:
        """Return the cached file with the expected data, or a running fetch of them, which is started if necessary.

        Returns None if the cache can't take the data. Raises DataUnavailable.
        """
        for key in [copy.key for copy in expected.copies]:
            if not self._holds(key, expected.sha512, expected.md5, expected.uuid) or self._files[key] != expected.size:
                self.evict(key)
            elif (path := self.path(key)) is not None:
                return self._use(path)
        try:
            fetch = self._running_fetch(expected) or self._start(expected)
        except OSError as error:
            logger.error("the data cache can't be written: %s", error)
            return None
        if fetch is not None and wanted:
            fetch.progress.wanted = True
        return fetch

    def path(self, key: str) -> Path | None:
        """Return the path of the key's cached file, or None. This doesn't count as a use for the eviction order."""
        if key in self._files and not os.path.isfile(self._directory / key):
            self.evict(key)  # an operator deleted the file, or the disk fails
        return self._directory / key if key in self._files else None

    def peek(self, key: str) -> tuple[Path, int] | None:
        """Return the path and size of the key's cached file, or None. This doesn't count as a use for the eviction
        order.
        """
        path = self.path(key)
        return None if path is None else (path, self._files[key])

    async def find(self, key: str) -> File | Stream | None:
        """Return the key's complete data from the cache of any gateway of this zone, or None.

        Other zones are not contacted. This finds data even after their home zone has lost them.
        """
        if (path := self.path(key)) is not None:
            return self._use(path)
        siblings = self._receiver.siblings
        return await siblings.find(key) if siblings else None

    def awaiting_rescue(self, uuid: str) -> File | None:
        """Return the image's cached file if that is all that is left of its data, or else None."""
        known = self._images.get(uuid)
        if known is None or known.key is None or not self._images.awaits_rescue(known):
            return None
        path = self.path(known.key)
        return None if path is None else File(path, self.disk)

    def _running_fetch(self, expected: Expected) -> Fetch | None:
        running = (self._fetches[copy.key] for copy in expected.copies if copy.key in self._fetches)
        return next((fetch for fetch in running if fetch.expected.fingerprint == expected.fingerprint), None)

    def _use(self, path: Path) -> File:
        self._files.move_to_end(path.name)
        self._hits[path.name] += 1
        with suppress(OSError):  # a disk that has become read-only still serves
            os.utime(path)
        return File(path, self.disk)

    # Free space.

    def _evictable(self) -> Iterator[_Evictable]:
        """Yield the unpinned files in eviction order: partial files, then those that can be fetched again, and then
        those without a reachable copy. Files that await their rescue are left out.
        """
        for part in [part for uuid, part in self._parts.items() if not self._images.is_pinned(uuid)]:
            yield _Evictable(part.synced, part.path, partial(self._drop_part, part.uuid))
        in_doubt = []
        for key, size in self._unpinned().items():
            file = _Evictable(size, self._directory / key, partial(self.evict, key))
            elsewhere = self.other_copies.of(key)
            if elsewhere is Elsewhere.REACHABLE:
                yield file
            elif elsewhere is Elsewhere.IN_DOUBT:
                in_doubt.append(file)
        yield from in_doubt

    def _unpinned(self) -> dict[str, int]:
        return {key: size for key, size in self._files.items() if not self._is_pinned(key)}

    def _surplus(self, coming: int) -> int:
        """Return by how much the unpinned files would exceed the cache's size limit with `coming` more bytes."""
        parts = sum(part.synced for uuid, part in self._parts.items() if not self._images.is_pinned(uuid))
        return parts + sum(self._unpinned().values()) + coming - self._limits.data_cache_max_bytes

    def _reserved_bytes(self, *, begun_only: bool = False) -> tuple[int, int]:
        """Return the space that running fetches need: bytes of the cache's size limit, and free bytes on the disk.

        The second value includes the disk reserve.
        """
        fetches = [fetch for fetch in self._fetches.values() if fetch.has_begun or not begun_only]
        coming = sum(fetch.size - fetch.received for fetch in fetches)
        return sum(fetch.size for fetch in fetches if not fetch.pinned), coming + self._limits.disk_reserve_bytes

    def _fits(self, size: int, pinned: bool, here: int) -> bool:
        """Return whether `size` bytes would fit after evictions, given that `here` of them are already on the disk."""
        of_cache, of_disk = self._reserved_bytes()
        if not pinned and not _add_up_to((file.size for file in self._evictable()), self._surplus(of_cache + size)):
            return False
        return self._can_free(of_disk + size - (here if pinned else 0))  # an unpinned part counts as evictable

    async def _make_room(self) -> None:
        of_cache, of_disk = self._reserved_bytes(begun_only=True)
        if self._surplus(of_cache) > 0 or free_bytes(self._directory) < of_disk:
            await self.other_copies.refresh()
            self._shrink()
            self.evict_for_space(self._directory, self._reserved_bytes(begun_only=True)[1])

    def _shrink(self) -> None:
        surplus = self._surplus(self._reserved_bytes(begun_only=True)[0])
        files = self._evictable()
        while surplus > 0 and (file := next(files, None)) is not None:
            surplus -= file.size
            file.evict()

    def _can_free(self, size: int) -> bool:
        """Return whether evictions can leave `size` bytes free on the disk.

        A sparse file frees only its allocated blocks.
        """
        lack = size - free_bytes(self._directory)
        return _add_up_to((_allocated_bytes(file.path) for file in self._evictable()), lack)

    def evict_for_space(self, directory: Path, size: int) -> None:
        """Evict unpinned files until `size` bytes are free on the file system of `directory`, or none is left.

        This does nothing if the cache is on another file system.
        """
        if free_bytes(directory) >= size or directory.stat().st_dev != self._directory.stat().st_dev:
            return
        for file in self._evictable():
            file.evict()
            if free_bytes(directory) >= size:
                return

    async def evict_for_upload(self, device: int, size: int) -> None:
        """Evict until `size` bytes are free on `device`, if the cache is on that device and can free enough.

        It takes a device number because the upload's directory may hang, and must not be accessed.
        """
        if device == self._directory.stat().st_dev and free_bytes(self._directory) < size and self._can_free(size):
            await self.other_copies.refresh()
            self.evict_for_space(self._directory, size)

    def worker(self) -> Worker:
        """Return the worker that probes other zones while the disk is short of space.

        The database and imports evict at once, and can't wait for a probe.
        """
        return Worker(self._probe_if_short_of_space, _PROBE_PERIOD_S, waits_first=True)

    async def _probe_if_short_of_space(self) -> None:
        with suppress(OSError):  # a cache on a failed disk evicts nothing
            if free_bytes(self._directory) < self._limits.data_cache_max_bytes + self._limits.disk_reserve_bytes:
                await self.other_copies.refresh()

    def has_free_space(self, size: int) -> bool:
        """Return whether `size` more bytes fit into the cache without evicting a complete file."""
        of_cache, of_disk = self._reserved_bytes()
        kept = sum(self._unpinned().values())
        is_free = free_bytes(self._directory) >= of_disk + size
        return is_free and kept + of_cache + size <= self._limits.data_cache_max_bytes

    # Removing.

    def evict(self, key: str) -> None:
        """Delete the key's cached file. Clients that are reading it keep their open descriptor."""
        if self._files.pop(key, None) is not None:
            remove(self._directory / key)
            self._note_change()
            self._images.note_evicted(key)
            del self._hits[key]

    def _note_change(self) -> None:
        self.version += 1
        self.scan_due.set()

    def rename(self, key: str, new_key: str) -> None:
        """Move cached data to `new_key`, because their location was replaced by another. Raises OSError."""
        known = self._images.by_key(key)
        if known is not None and new_key not in self._files and self.path(key):
            (self._directory / key).rename(self._directory / new_key)
            self._files[new_key] = self._files.pop(key)
            self._images.note_evicted(key)
            self._images.note_fetched(known.uuid, new_key, known.size, known.sha512 or "", known.md5)
            self._note_change()

    def discard_damaged(self, key: str) -> None:
        """Evict a corrupt file. The prefetch, or the next download, fetches the data again."""
        self.evict(key)

    def _drop_part(self, uuid: str) -> None:
        if (part := self._parts.pop(uuid, None)) is not None:
            remove(part.path)

    def drop_useless_parts(self) -> None:
        """Delete the partial files that failed fetches have left for images that no longer exist."""
        for uuid in [uuid for uuid in self._parts if self._images.image_size(uuid) is None]:
            self._drop_part(uuid)

    def prune(self) -> tuple[int, int]:
        """Evict until the cache is within its size limit. Return the number and total bytes of the evicted complete
        files.
        """
        before = self.files()
        self._shrink()
        return len(before) - len(self._files), sum(before.values()) - sum(self._files.values())

    async def clean(self) -> None:
        """Drop the cache entries whose files were deleted from outside, or whose size has changed."""
        before = self.files()
        on_disk = await asyncio.to_thread(self._scan_directory)
        for key in [key for key, size in before.items() if on_disk.get(key) != size]:
            self.evict(key)

    def pin(self, uuid: str, size: int, by: str) -> None:
        """Protect the image's data from eviction, whether they are cached or still to be fetched.

        Raises Conflict if the pinned images would exceed `data_pinned_max_bytes`.
        """
        bound = self._limits.data_pinned_max_bytes
        held = 0 if self._images.is_pinned(uuid) else self._images.pinned_bytes + size
        if held > bound:
            raise Conflict(f"pinned images would have {held} bytes, more than limits.data_pinned_max_bytes = {bound}")
        self._images.pin(uuid, size, by)

    def unpin(self, uuid: str) -> None:
        """Let the image's data be evicted again, at once if the cache is too large."""
        self._images.unpin(uuid)
        self._shrink()

    def forget(self, uuid: str, locations: Sequence[Location]) -> None:
        """Drop the data and the pin of a deleted image."""
        keys = {location["key"] for location in locations}
        if (known := self._images.get(uuid)) is not None and known.key is not None:
            keys.add(known.key)
        for key in keys:
            self.evict(key)
        self._drop_part(uuid)
        self._images.forget(uuid)

    # Fetching.

    def _start(self, expected: Expected) -> Fetch | None:
        uuid = expected.uuid
        key = expected.key
        pinned = self._images.is_pinned(expected.uuid)
        if expected.copies[0].is_lost:
            raise DataUnavailable(f"zone {expected.copies[0].zone} has lost the image's data")
        if (other := self._fetches.get(key)) is not None:
            if expected.sha512 and other.expected.sha512:
                raise DataUnavailable("the image's data key is already being fetched with another size or digest")
            return None  # the data may have got their digests meanwhile
        if uuid in self._parts and self._parts[uuid].fingerprint != expected.fingerprint:
            self._drop_part(uuid)
        part = self._parts.get(uuid) or Part(self._incoming, uuid, expected.fingerprint)
        is_name_taken = any(fetch.uuid == uuid for fetch in self._fetches.values())
        if is_name_taken or not self._fits(expected.size, pinned, part.synced):
            return None
        fetch = self._fetches[key] = Fetch(expected, part, self.disk, pinned, self._make_room)
        self._parts.pop(uuid, None)
        self.misses += 1
        task = asyncio.create_task(self._run(fetch), name=f"fetch {key}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return fetch

    async def _run(self, fetch: Fetch) -> None:
        expected = fetch.expected
        try:
            await self._receiver.receive(fetch.progress, fetch.append)
            await self._finish(fetch)
            fetch.verified = True
        except BaseException as error:
            try:
                await self._keep_or_delete_part(fetch, error)
            finally:
                other = DataUnavailable("the image data can't be fetched now", cause=error)
                fetch.fail(error if isinstance(error, DataUnavailable) else other)
            if not isinstance(error, Exception):
                raise
            logger.warning("fetching data key %s of image %s has failed: %s", expected.key, fetch.uuid, error)
        finally:
            del self._fetches[expected.key]
            fetch.wake_readers()
        self._report(expected.copies[0].zone, fetch.received - fetch.resumed_at, not fetch.verified)

    async def _keep_or_delete_part(self, fetch: Fetch, error: BaseException) -> None:
        """Keep a failed fetch's partial file for the next attempt, or delete it if the data or the disk were at
        fault.
        """
        if isinstance(error, WrongData):
            self._receiver.distrust(fetch.expected)
        elif not isinstance(error, OSError | DiskHangs):
            await fetch.suspend()
            if fetch.part.synced:
                self._parts[fetch.uuid] = fetch.part
                return
        remove(fetch.part.path)

    def _report(self, zone: str, received_bytes: int, has_failed: bool) -> None:
        for listener in self._fetch_listeners:
            listener(zone, received_bytes, has_failed)

    async def _finish(self, fetch: Fetch) -> None:
        """Verify the complete data, and keep them and their checksums. Raises WrongData."""
        sha512, md5 = await fetch.finish()
        content = Content(fetch.size, "sha512", sha512)
        await self._receiver.checksums.save(fetch.expected.key, content, fetch.recorder.finish())
        self._keep(fetch, sha512, md5)

    def _keep(self, fetch: Fetch, sha512: str, md5: str | None) -> None:
        """Put complete data into the cache, unless the image was deleted or its data were moved during the fetch.
        Clients that read them keep their open descriptor."""
        key = fetch.expected.key
        if not (self._images.has_data(fetch.uuid, key) or self._images.is_last_data(fetch.uuid, fetch.size, sha512)):
            fetch.part.path.unlink()
            return
        if (known := self._images.get(fetch.uuid)) is not None and known.key is not None:
            self.evict(known.key)
        fetch.part.path.rename(self._directory / key)
        self._files[key] = fetch.size
        self._images.note_fetched(fetch.uuid, key, fetch.size, sha512, md5)
        self._note_change()

    async def take(self, expected: Expected, body: AsyncIterator[bytes]) -> None:
        """Cache a pinned image's data from an operator's upload, and cancel a running prefetch of them.

        Raises WrongData, StorageFull.
        """
        if not self._fits(expected.size, True, 0):
            raise StorageFull("the disk of the data cache has no free space for the image")
        needed_bytes = expected.size + self._limits.disk_reserve_bytes
        make_room = partial(self.evict_for_upload, self._directory.stat().st_dev, needed_bytes)
        fetch = Fetch(expected, Part(self._incoming, expected.uuid, mint_key()), self.disk, True, make_room)
        try:
            async for piece in body:
                await fetch.append(piece)
                if fetch.received > expected.size:
                    break
            await self._finish(fetch)
        except BaseException:
            fetch.fail(DataUnavailable("the uploaded file was not added to the data cache"))
            remove(fetch.part.path)
            raise
        fetch.file.close()
        running = self._fetches.get(expected.key)
        if running and running.has_begun and not running.progress.wanted:
            tasks = [task for task in self._tasks if task.get_name() == f"fetch {expected.key}" and not task.done()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        self._drop_part(expected.uuid)

    async def close(self) -> None:
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.other_copies.close()
        self.disk.shared.end()


def _add_up_to(sizes: Iterable[int], needed: int) -> bool:
    """Return whether `sizes` add up to `needed`. It consumes no more of them than necessary."""
    return needed <= 0 or any(total >= needed for total in accumulate(sizes))


def _allocated_bytes(path: Path) -> int:
    with suppress(OSError):
        stat = path.stat()
        return min(stat.st_size, stat.st_blocks * 512)
    return 0
