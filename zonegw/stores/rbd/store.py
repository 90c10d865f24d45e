"""The Ceph data store. As in Glance, each object is an RBD image whose protected snapshot `snap` holds the data.

The snapshot is made last. Without it the image can be neither read nor cloned, and is the remains of an upload.
"""

import asyncio
import errno
import logging
import random
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

from raftreg.service.pacing import Pace
from raftreg.service.workers import Due, Worker, Workers
from zonegw.config.limits import MIB, Limits
from zonegw.config.stores import RbdConfig
from zonegw.errors import BadRequest, DataUnavailable, GatewayError, NotFound
from zonegw.stores.disk import Call
from zonegw.stores.filesystem import batches
from zonegw.stores.hashing import Digest, digested
from zonegw.stores.interface import Stored, is_key, is_plain, placed, split_place
from zonegw.stores.rbd import trash
from zonegw.stores.rbd.clones import list_clones
from zonegw.stores.rbd.connection import Connection
from zonegw.stores.rbd.image import SNAPSHOT, Image, open_image
from zonegw.stores.rbd.library import ignoring
from zonegw.stores.rbd.pool import ORDER, Pool

logger = logging.getLogger(__name__)

# Each transfer has a few requests in flight. With more transfers they get smaller, to stay within the store's budget.
_REQUESTS_MAX = 4
_REQUEST_MIN_BYTES = 64 << 10
_REQUEST_MAX_BYTES = 4 * MIB
_PENDING_MAX_BYTES = 64 * MIB
# Shrinking and removing cost a request for each object, written or not. So an image grows with its data, whatever size
# was announced.
_GROWTH_MAX_BYTES = 256 * MIB
# Long enough to purge the largest image. If the cluster doesn't respond, the call ends sooner.
_PURGE_MAX_S = 6 * 3600
_PURGING_PACE = Pace(busy_share=0.05, rest_max_s=900)
# The status lists this many image IDs for each reason that keeps images in the trash.
_NAMED_MAX = 3
# The name suffix (`placed`) for a Glance image that has no snapshot, and is read directly.
_HEAD = "head"


class RbdStore:
    """A data store that keeps each object as an RBD image named by its key. Glance and Nova may use the same pool."""

    kind = "rbd"
    verifies_reads = True

    def __init__(self, config: RbdConfig, limits: Limits) -> None:
        self.name = config.name
        self._pool = config.pool
        self._user = config.user
        self._limits = limits
        self._ceph = Connection(config, limits)
        self.recheck = self._ceph.failed
        self._transfers = 0
        # Why images stay in the trash, by their IDs.
        self._kept: dict[str, str] = {}
        # The pause that the last successful purge of the trash requires.
        self._purge_rest_s = 0.0

    def path(self, key: str) -> Path | None:
        return None

    @contextmanager
    def _transfer(self) -> Iterator[deque[Call[Any]]]:
        """Count the block as a running transfer, and yield a queue for its Ceph requests.

        Requests in the queue that have not started when the block ends are cancelled.
        """
        requests: deque[Call[Any]] = deque()
        self._transfers += 1
        try:
            yield requests
        finally:
            self._transfers -= 1
            for request in requests:
                request.cancel()

    def _request_bytes(self) -> int:
        share = _PENDING_MAX_BYTES // _REQUESTS_MAX >> (self._transfers - 1).bit_length()
        return max(_REQUEST_MIN_BYTES, min(_REQUEST_MAX_BYTES, share))

    # Locations.

    def url(self, name: str) -> str | None:
        """Return the object's `rbd://` URL. A snapshot's URL contains the cluster ID, so it is None until the store has
        connected once.
        """
        image, snapshot = _source(name)
        if snapshot is None:
            return f"rbd://{image}"
        if self._ceph.fsid is None:
            return None
        return f"rbd://{self._ceph.fsid}/{quote(self._pool, safe='')}/{image}/{snapshot}"

    async def identity(self) -> str:
        return f"rbd://{(await self._ceph.pool()).fsid}/{self._pool}"

    async def name_at(self, url: str) -> str | None:
        """Return the name of the RBD image in another service's `rbd://` URL; None unless the URL names a snapshot
        `snap` in this cluster and pool. Raises DataUnavailable.
        """
        match [unquote(part) for part in url.split("/")]:
            case ["rbd:", "", fsid, self._pool, name, snapshot] if snapshot == SNAPSHOT and is_plain(name):
                return name if fsid == (await self._ceph.pool()).fsid else None
        return None

    async def glance_names(self, url: str) -> list[str]:
        """Return the candidate object names for Glance's `rbd://` location, best first.

        The short form rbd://IMAGE names no snapshot. The image's snapshot is tried first, because it can be cloned.
        """
        if url.startswith("rbd://"):
            short = unquote(url.removeprefix("rbd://"))
            if is_plain(short):
                return [short, placed(short, _HEAD)]
        name = await self.name_at(url)
        return [name] if name else []

    async def list_clones(self, name: str) -> list[str] | None:
        image, snapshot = _source(name)
        return None if snapshot is None else await self._ceph.call(partial(list_clones, image, snapshot))

    async def foreign_names(self) -> list[str]:
        return [name for name in await self._ceph.call(Pool.names) if not is_key(name)]

    # Writing.

    async def write(self, key: str, body: AsyncIterator[bytes], size: int | None = None) -> Stored:
        """Store `body` as a new RBD image with a protected snapshot.

        An existing image of the same name, as during a repair, moves to Ceph's trash, where its clones can still use
        it.
        """
        ceph = self._ceph
        name, _ = _source(key)
        capacity = 1 << ORDER if size is None else min(size, _GROWTH_MAX_BYTES)
        with self._report_removal("written"):
            await ceph.call(partial(_create, name, capacity), ceph.writes)
        async with ceph.image(name) as image:
            written, md5, sha512 = await self._fill(image, capacity, body)
            if size not in (None, written):
                raise BadRequest(
                    f"Size mismatch: {size} bytes were announced, but {written} arrived; nothing was stored"
                )
            with self._report_removal("written"):
                await ceph.use(image, image.publish, ceph.writes)
        return Stored(key, written, md5, sha512, self.name)

    async def _fill(self, image: Image, capacity: int, body: AsyncIterator[bytes]) -> tuple[int, str, str]:
        """Write `body` to an image of `capacity` bytes, and resize it to fit. Return size, md5 and sha512."""
        ceph = self._ceph
        md5 = Digest("md5")
        sha512 = Digest("sha512")
        written = 0
        digesting: list[tuple[Future[None], Future[None]]] = []

        async def settle(left: int) -> None:
            while len(writing) > left:
                await ceph.result(writing.popleft())
                await digested(*digesting.pop(0))

        with self._transfer() as writing:
            async for batch in batches(body, self._request_bytes):
                start = written
                written += sum(map(len, batch))
                digesting.append((sha512.add(batch), md5.add(batch)))
                if written > capacity:
                    capacity = written + min(written, _GROWTH_MAX_BYTES)
                    await ceph.use(image, partial(image.resize, capacity), ceph.writes)
                writing.append(ceph.start(image.users, partial(image.write, start, batch), ceph.writes))
                await settle(_REQUESTS_MAX - 1)
            await settle(0)
        if capacity != written:
            await ceph.use(image, partial(image.resize, written), ceph.writes)
        return written, md5.hexdigest(), sha512.hexdigest()

    # Reading.

    async def size(self, key: str) -> int | None:
        return await self._ceph.call(partial(_size, key))

    async def read(self, key: str, start: int, end: int) -> AsyncGenerator[bytes]:
        ceph = self._ceph
        async with ceph.image(*_source(key)) as image:
            end = min(end, await ceph.use(image, image.size))
            with self._transfer() as reading, self._report_removal("read"):
                while start < end or reading:
                    while start < end and len(reading) < _REQUESTS_MAX:
                        size = min(end - start, self._request_bytes(), self._limits.data_chunk_bytes)
                        reading.append(ceph.start(image.users, partial(image.read, start, size)))
                        start += size
                    yield await ceph.result(reading.popleft())

    @contextmanager
    def _report_removal(self, used: str) -> Iterator[None]:
        try:
            yield
        except NotFound:
            raise DataUnavailable(f"the data were removed from store {self.name} while being {used}") from None

    async def names(self) -> AsyncGenerator[tuple[str, int, float]]:
        """Yield name, size and creation time of each RBD image that gateways have written under a data key.

        Unfinished images are included, but not the replicas that rbd-mirror maintains.
        """
        for name in filter(is_key, await self._ceph.call(Pool.names)):
            if entry := await self._ceph.call(partial(_describe, name)):
                yield entry

    # Removal.

    async def delete(self, key: str) -> None:
        """Move the key's RBD image to Ceph's trash, and try briefly to purge it. `maintain` purges it otherwise."""
        name, _ = _source(key)
        await self._ceph.call(partial(trash.put, name=name))
        with suppress(TimeoutError, GatewayError):
            async with asyncio.timeout(self._limits.store_probe_max_s):
                await self.purge(name)

    async def purge(self, only: str | None = None) -> None:
        """Remove the gateways' deleted images from Ceph's trash, unless they are still in use.

        `only` restricts this to images of that name. Raises DataUnavailable.
        """
        entries = await self._ceph.call(trash.entries)
        for image_id in self._kept.keys() - entries.keys():
            self._record_purge_result(image_id, None)
        for image_id, name in entries.items():
            if only in (None, name):
                try:
                    purging = partial(trash.purge, image_id=image_id)
                    self._record_purge_result(image_id, await self._ceph.call(purging, self._ceph.purges, _PURGE_MAX_S))
                except GatewayError as error:
                    if not await self.reachable():
                        raise
                    logger.warning(
                        "RBD image %s can't be purged from the trash of store %s, will retry: %s",
                        name,
                        self.name,
                        error,
                    )
                    self._record_purge_result(image_id, f"their removal fails: {error}")

    def _record_purge_result(self, image_id: str, reason: str | None) -> None:
        if self._kept.pop(image_id, None) != reason:
            self.recheck.set()
        if reason:
            self._kept[image_id] = reason

    async def space_kept(self) -> str | None:
        """Return why deleted images stayed in Ceph's trash at their last purge, or None if none did."""
        by_reason: dict[str, list[str]] = {}
        for image_id, reason in sorted(self._kept.items()):
            by_reason.setdefault(reason, []).append(image_id)
        text = "; ".join(
            f"deleted images stay in the trash of pool {self._pool} ({len(ids)}, such as ID "
            f"{', '.join(ids[:_NAMED_MAX])}), because {reason}"
            for reason, ids in by_reason.items()
        )
        return text or None

    def workers(self) -> Workers:
        """Return the worker that purges Ceph's trash periodically."""
        return {f"trash of store {self.name}": Worker(self._purge_paced, self._purge_interval_s(), waits_first=True)}

    async def _purge_paced(self) -> Due:
        began = time.monotonic()
        with suppress(GatewayError):  # `check` reports it, and the retry needs a random interval too
            await self.purge()
            self._purge_rest_s = _PURGING_PACE.rest_s(time.monotonic() - began)
        return Due(self._purge_interval_s())

    def _purge_interval_s(self) -> float:
        """Return the time until the next purge of the trash.

        It is random, because two gateways that open an image at the same moment both skip it.
        """
        return max(self._purge_rest_s, self._limits.far_garbage_retry_s) * random.uniform(1, 2)

    # State.

    async def check(self) -> None:
        """Raise an error if the store's pools refuse writes, or if pool mirroring would miss new images.

        After DataUnavailable or cancellation the store reconnects, which picks up a new keyring or a recreated pool.
        """
        try:
            await self._ceph.call(Pool.check_pools_writable, self._ceph.probes)
            for name in sorted(self._ceph.denying):
                await self._ceph.call(partial(_probe_pool_if_exists, name), self._ceph.probes)
                self._ceph.denying.discard(name)
            if await self._ceph.call(Pool.mirror_misses_new_images, self._ceph.probes):
                advice = f"add `journaling` to rbd_default_features of client.{self._user}"
                raise DataUnavailable(f"the mirror of pool {self._pool} gets no new images", cause=advice)
        except NotFound:
            self._ceph.disconnect()
            raise DataUnavailable(f"store {self.name} is unavailable", cause=f"pool {self._pool} is gone") from None
        except (DataUnavailable, asyncio.CancelledError):
            self._ceph.disconnect()
            raise

    async def reachable(self) -> bool:
        try:
            async with asyncio.timeout(self._limits.store_probe_max_s):
                await self._ceph.call(lambda pool: pool.has_object("rbd_directory"), self._ceph.probes)
        except (TimeoutError, GatewayError):
            return False
        return True

    async def properties(self) -> dict[str, Any]:
        properties = {"pool": self._pool, "chunk_size": 1 << ORDER, "thin_provisioning": True}
        in_trash = len(await self._ceph.call(trash.entries))
        return properties | {"fsid": self._ceph.fsid, "images_in_trash": in_trash}

    async def close(self) -> None:
        await self._ceph.close()


def _source(name: str) -> tuple[str, str | None]:
    """Return the RBD image and snapshot that hold the object `name`; the snapshot is None to read the image itself."""
    image, place = split_place(name)
    return (image, None) if place == _HEAD else (name, SNAPSHOT)


def _create(name: str, size: int, pool: Pool) -> None:
    try:
        pool.create(name, size)
    except FileExistsError:
        trash.put(pool, name)
        pool.create(name, size)
    with open_image(
        pool, name, opener="rbd_open"
    ) as image:  # even after the caller's timeout, so that the audit finds it
        image.mark()


def _probe_pool_if_exists(name: str, pool: Pool) -> None:
    with ignoring(errno.ENOENT):
        pool.check_writable(name)


def _size(name: str, pool: Pool) -> int | None:
    with ignoring(errno.ENOENT), open_image(pool, *_source(name)) as image:
        return image.size()
    return None


def _describe(name: str, pool: Pool) -> tuple[str, int, float] | None:
    with ignoring(errno.ENOENT), open_image(pool, name) as image:
        return (name, image.size(), image.created_s()) if image.is_marked() and not image.is_replica() else None
    return None
