"""Data cache: image data of other zones on this zone's disk. The least recently used files are evicted first.

One fetch serves any number of clients, which read while it runs. The last chunk is held back until the whole matches
its sha512, so that no client takes wrong data for a complete image. `fetch` resumes interrupted connections. A file is
in the cache under its key only after it was verified and fsynced; its mtime is the time of its last use.

A key alone says nothing about the bytes: another zone can register it for false data first, and for a true image later.
So a file or a running fetch serves only a location with its sha512.
"""

import asyncio
import logging
import os
from collections import Counter, OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol, TypeGuard

from zonegw.cache.bandwidth import Bandwidth
from zonegw.cache.cached_images import CachedImages
from zonegw.cache.fetch import Origin, Receiver, as_unavailable
from zonegw.config.limits import Limits
from zonegw.database.store import free_bytes
from zonegw.errors import Conflict, DataUnavailable
from zonegw.records import Location, StoredLocation
from zonegw.stores.disk import Disk, File
from zonegw.stores.interface import is_key

logger = logging.getLogger(__name__)


class Stream(Protocol):
    """Data that are in no complete file of this machine."""

    @property
    def size(self) -> int: ...

    def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]: ...


Finder = Callable[[str], Awaitable[Stream | None]]


class Fetch:
    """A running fetch. `available` bytes of `path` may be read; all of them only after they are verified."""

    def __init__(self, uuid: str, location: StoredLocation, path: Path, hold_back: int, pinned: bool) -> None:
        self.uuid = uuid
        self.size = location["size"]
        self.sha512 = location["sha512"]
        self.pinned = pinned
        # Whether a client waits for the data.
        self.wanted = False
        self.path = path
        self.file = open(path, "xb+", buffering=0)  # noqa: SIM115 - closed with the fetch
        self.received = 0
        self.verified = False
        self.error: Exception | None = None
        self._hold_back = hold_back
        self._moved = asyncio.Event()

    @property
    def available(self) -> int:
        return self.size if self.verified else max(0, min(self.received, self.size - self._hold_back))

    def handle(self) -> int:
        """File descriptor to write the data to."""
        return self.file.fileno()

    def moved(self) -> None:
        """Wake the readers, because something changed."""
        self._moved.set()
        self._moved = asyncio.Event()

    async def until_available(self, offset: int) -> None:
        """Wait until there is something to read at `offset`. Raises the error that ended the fetch."""
        while self.available <= offset:
            if self.error is not None:
                raise self.error
            await self._moved.wait()

    async def until_verified(self) -> None:
        while not self.verified:
            if self.error is not None:
                raise self.error
            await self._moved.wait()

    async def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]:
        """The data from `start` up to `end`, while they arrive."""
        if self.error is not None:
            raise self.error
        handle = os.dup(self.file.fileno())
        try:
            while start < end:
                await self.until_available(start)
                size = min(chunk_bytes, end - start, self.available - start)
                yield await asyncio.to_thread(os.pread, handle, size, start)
                start += size
        finally:
            os.close(handle)


class DataCache:
    """Files under `directory`: at most `data_cache_max_bytes` together, and `data_pinned_max_bytes` of pinned images
    beside that."""

    def __init__(
        self, directory: Path, origin: Origin, images: CachedImages, bandwidth: Bandwidth, limits: Limits,
        at_peers: Finder | None = None,
    ) -> None:  # fmt: skip
        self._at_peers = at_peers
        self._directory = directory
        self._incoming = directory / "incoming"
        self._images = images
        self._receiver = Receiver(origin, bandwidth, limits)
        self._limits = limits
        self.disk = Disk("the data cache", limits)
        self._fetches: dict[str, Fetch] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._incoming.mkdir(parents=True, exist_ok=True)
        for leftover in self._incoming.iterdir():
            leftover.unlink()
        self._files = self._found()
        images.found(self._files.keys())
        self._hits: Counter[str] = Counter()
        self.misses = 0
        self._fetch_listeners: list[Callable[[str, int, bool], None]] = []

    def on_fetch(self, listener: Callable[[str, int, bool], None]) -> None:
        """Call `listener(zone, received_bytes, has_failed)` after each fetch, with the zone that was asked first."""
        self._fetch_listeners.append(listener)

    def _found(self) -> OrderedDict[str, int]:
        """Sizes by key, least recently used first."""
        entries = [
            (p.stat().st_mtime_ns, p.name, p.stat().st_size) for p in self._directory.iterdir() if is_key(p.name)
        ]
        return OrderedDict((name, size) for _, name, size in sorted(entries))

    @property
    def used_bytes(self) -> int:
        return sum(self._files.values()) + sum(f.size for f in self._fetches.values())

    @property
    def pinned_bytes(self) -> int:
        """Size of all pinned images, including those that are not fetched yet."""
        return self._images.pinned_bytes

    @property
    def _unpinned_bytes(self) -> int:
        kept = sum(size for key, size in self._files.items() if not self._is_pinned(key))
        return kept + sum(fetch.size for fetch in self._fetches.values() if not fetch.pinned)

    def _is_pinned(self, key: str) -> bool:
        image = self._images.of(key)
        return image is not None and image.pinned is not None

    def files(self) -> dict[str, int]:
        """Sizes of the cached files by key."""
        return dict(self._files)

    def last_used_us(self, key: str) -> int:
        """When the file was last read; 0 if it was deleted by hand, or the disk fails."""
        with suppress(OSError):
            return (self._directory / key).stat().st_mtime_ns // 1000
        return 0

    def hits(self, key: str) -> int:
        """How often the data were read from the cache since the gateway's start."""
        return self._hits[key]

    def fetching(self) -> dict[str, Fetch]:
        """Running fetches by key."""
        return dict(self._fetches)

    def has(self, locations: Sequence[Location]) -> bool:
        """Whether the data of one of these locations are cached."""
        return any(self._holds(location) for location in locations)

    def _holds(self, location: Location) -> bool:
        known = self._images.of(location["key"])
        return location["key"] in self._files and known is not None and known.sha512 == location["sha512"]

    async def open(self, uuid: str, locations: Sequence[Location], *, wanted: bool = True) -> Path | Fetch:
        """The complete file of one of an image's locations, or a running fetch to read from. `wanted`: a client waits
        for the data. Raises DataUnavailable."""
        readable = _readable(locations)
        for location in readable:
            if not self._holds(location):
                self.evict(location["key"])
            elif (path := self.path(location["key"])) is not None:
                return path
        fetch = self._under_way(readable)
        if fetch is None:
            self.misses += 1
            there = [location for location in readable if location.get("status", "active") == "active"]
            if not there:
                raise DataUnavailable(f"zone {readable[0]['zone']} has lost the image's data")
            there = [location for location in there if location["key"] not in self._fetches]
            if not there:
                raise DataUnavailable("other data are being fetched under the key of the image's data")
            try:
                fetch = self._start(uuid, self._receiver.reachable(there))
            except OSError as error:
                raise DataUnavailable("the disk of the data cache failed; see the log", cause=error) from error
        fetch.wanted = fetch.wanted or wanted
        await (fetch.until_available(0) if fetch.size else fetch.until_verified())
        return fetch

    def path(self, key: str) -> Path | None:
        """The complete data with this key, if they are cached. Their zone may have lost them."""
        if key in self._files and not os.path.isfile(self._directory / key):
            self.evict(key)  # an operator deleted the file, or the disk fails
        return self._use(key) if key in self._files else None

    async def find(self, key: str) -> File | Stream | None:
        """The complete data with this key, in the cache of any gateway of this zone."""
        if (path := self.path(key)) is not None:
            return File(path, self.disk)
        return await self._at_peers(key) if self._at_peers else None

    def _under_way(self, locations: Sequence[Location]) -> Fetch | None:
        for location in locations:
            fetch = self._fetches.get(location["key"])
            if fetch is not None and (fetch.size, fetch.sha512) == (location["size"], location["sha512"]):
                return fetch
        return None

    def _use(self, key: str) -> Path:
        self._files.move_to_end(key)
        self._hits[key] += 1
        path = self._directory / key
        with suppress(OSError):  # a disk that has become read-only still serves
            os.utime(path)
        return path

    def _start(self, uuid: str, locations: list[StoredLocation]) -> Fetch:
        pinned = self._images.is_pinned(uuid)
        self._make_room(locations[0]["size"], pinned)
        key = locations[0]["key"]
        fetch = Fetch(uuid, locations[0], self._incoming / key, self._limits.data_chunk_bytes, pinned)
        self._fetches[key] = fetch
        task = asyncio.create_task(self._run(fetch, uuid, locations), name=f"fetch {key}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return fetch

    def _make_room(self, size: int, pinned: bool) -> None:
        """Evict until `size` more fits. Raises DataUnavailable, before anything is evicted, if that can't succeed."""
        coming = sum(fetch.size - fetch.received for fetch in self._fetches.values())
        wanted = size + coming + self._limits.disk_reserve_bytes
        if not pinned:
            self._check_bound(size)
        if self._can_free(wanted):
            if not pinned:
                self._evict_down_to(size)
            self.give_way(self._directory, wanted)
        if free_bytes(self._directory) < wanted:
            raise DataUnavailable("the disk of the data cache is nearly full")

    def _check_bound(self, size: int) -> None:
        bound = self._limits.data_cache_max_bytes
        if size > bound:
            raise DataUnavailable(f"the image is larger than the data cache (limits.data_cache_max_bytes = {bound})")
        if size + sum(fetch.size for fetch in self._fetches.values() if not fetch.pinned) > bound:
            raise DataUnavailable("the data cache is full of running fetches")

    def _can_free(self, size: int) -> bool:
        """Whether `size` bytes would be free without all that may be evicted."""
        lack = size - free_bytes(self._directory)
        return lack <= 0 or lack <= sum(held for key, held in self._files.items() if not self._is_pinned(key))

    def give_way(self, directory: Path, size: int) -> None:
        """Evict until `size` bytes are free on the file system of `directory`, if the cache is there too."""
        if free_bytes(directory) >= size or directory.stat().st_dev != self._directory.stat().st_dev:
            return
        for key in [key for key in self._files if not self._is_pinned(key)]:
            self.evict(key)
            if free_bytes(directory) >= size:
                return

    def give_way_to_upload(self, device: int, size: int) -> None:
        """The same for the file system with this device number, unless that would not be enough. The directory of the
        upload is not touched: it may hang."""
        if device == self._directory.stat().st_dev and self._can_free(size):
            self.give_way(self._directory, size)

    def _evict_down_to(self, size: int) -> None:
        surplus = self._unpinned_bytes + size - self._limits.data_cache_max_bytes
        for key in [key for key in self._files if not self._is_pinned(key)]:
            if surplus <= 0:
                return
            surplus -= self._files[key]
            self.evict(key)
        if surplus > 0:
            raise DataUnavailable("the data cache is full of running fetches")

    def has_room(self, size: int) -> bool:
        """Whether `size` more fits without evicting anything."""
        free = free_bytes(self._directory) - size >= self._limits.disk_reserve_bytes
        return free and self._unpinned_bytes + size <= self._limits.data_cache_max_bytes

    def evict(self, key: str) -> None:
        """Delete the file; clients that read it keep their open descriptor."""
        if self._files.pop(key, None) is not None:
            _remove(self._directory / key)
            self._images.evicted(key)
            del self._hits[key]

    def prune(self) -> tuple[int, int]:
        """Evict until the cache has its size again; returns how many files and bytes that were."""
        before = self.files()
        self._evict_down_to(0)
        return len(before) - len(self._files), sum(before.values()) - sum(self._files.values())

    async def clean(self) -> None:
        """Forget files that were deleted, or whose size has changed."""
        before = self.files()
        found = await asyncio.to_thread(self._found)
        for key in [key for key, size in before.items() if found.get(key) != size]:
            self.evict(key)

    def pin(self, uuid: str, size: int, by: str) -> None:
        """Never evict the image's data, whether they are here or still to be fetched. Raises Conflict if the pinned
        images would exceed `data_pinned_max_bytes`."""
        bound = self._limits.data_pinned_max_bytes
        held = 0 if self._images.is_pinned(uuid) else self._images.pinned_bytes + size
        if held > bound:
            raise Conflict(f"pinned images would have {held} bytes, more than limits.data_pinned_max_bytes = {bound}")
        self._images.pin(uuid, size, by)

    def unpin(self, uuid: str) -> None:
        """Let the image's data be evicted again, at once if the cache is too large."""
        self._images.unpin(uuid)
        self._evict_down_to(0)

    def forget(self, uuid: str, locations: Sequence[Location]) -> None:
        """Drop the data and the pin of a deleted image."""
        keys = {location["key"] for location in locations}
        if (known := self._images.get(uuid)) is not None and known.key is not None:
            keys.add(known.key)
        for key in keys:
            self.evict(key)
        self._images.forget(uuid)

    async def _run(self, fetch: Fetch, uuid: str, locations: list[StoredLocation]) -> None:
        key = locations[0]["key"]
        try:
            sha512 = await self._receiver.receive(fetch, locations)
            if sha512 != locations[0]["sha512"]:
                self._receiver.distrust(locations)
                raise DataUnavailable("the bytes that came do not match the image's sha512; dropped")
            await asyncio.to_thread(os.fsync, fetch.file.fileno())
            self._keep(fetch, key)
            fetch.verified = True
        except BaseException as error:
            fetch.error = as_unavailable(error)
            _remove(fetch.path)
            fetch.file.close()  # the error refers to the fetch, so that its space would stay taken
            if not isinstance(error, Exception):
                raise
            logger.warning("data %s of image %s were not fetched: %s", key, uuid, error)
        finally:
            del self._fetches[key]
            fetch.moved()
        for listener in self._fetch_listeners:
            listener(locations[0]["zone"], fetch.received, not fetch.verified)

    def _keep(self, fetch: Fetch, key: str) -> None:
        """Put complete data into the cache, unless the image was deleted or lost this location during the fetch.
        Clients that read them keep their open descriptor."""
        if not self._images.has_data(fetch.uuid, key):
            return fetch.path.unlink()
        if (known := self._images.get(fetch.uuid)) is not None and known.key is not None:
            self.evict(known.key)
        fetch.path.rename(self._directory / key)
        self._files[key] = fetch.size
        return self._images.fetched(fetch.uuid, key, fetch.size, fetch.sha512)

    async def close(self) -> None:
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.disk.shared.end()


def _remove(path: Path) -> None:
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        logger.error("%s can't be removed from the data cache: %s", path, error)


def _readable(locations: Sequence[Location]) -> list[StoredLocation]:
    """The locations whose data can be fetched and verified. Raises DataUnavailable if there are none."""
    problem = "the image has no data in any zone"
    found: list[StoredLocation] = []
    for location in locations:
        if not is_key(location["key"]):
            problem = f"the data in zone {location['zone']} have a key that this gateway can't read"
        elif not _is_complete(location):
            problem = f"zone, size or sha512 of the data {location['key']} are not known"
        elif not found or location["sha512"] == found[0]["sha512"]:
            found.append(location)
    if not found:
        raise DataUnavailable(problem)
    return found


def _is_complete(location: Location) -> TypeGuard[StoredLocation]:
    return None not in (location["zone"], location["size"], location["sha512"])
