"""Runs the blocking calls to a store's Ceph pool in that store's threads, with deadlines.

One librbd call makes many requests, each with its own timeout. Callers therefore have their own deadline, as with a
disk that may hang; Ceph's slightly longer timeouts only free the threads. A call that has timed out may still take
effect.
"""

import asyncio
import errno
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TypeVar

from zonegw.config.limits import Limits
from zonegw.config.stores import RbdConfig
from zonegw.errors import ConfigError, DataUnavailable, GatewayError, NotFound, StorageFull, StoreAway
from zonegw.stores.disk import Call, Disk, Lane
from zonegw.stores.rbd.image import Image
from zonegw.stores.rbd.library import RefCount, library
from zonegw.stores.rbd.pool import Pool

T = TypeVar("T")


class Connection:
    """The asynchronous connection of one store to its Ceph pool, opened on first use.

    Failed calls raise NotFound, StorageFull or DataUnavailable.
    """

    def __init__(self, config: RbdConfig, limits: Limits) -> None:
        try:
            library()
        except (OSError, AttributeError) as error:
            advice = "install the package librbd1, of Ceph 16 or later"
            raise ConfigError(f'{config.key}: type = "rbd" needs Ceph\'s library ({error}): {advice}') from None
        self._config = config
        self._limits = limits
        self._threads = threads = Disk(f"store {config.name}", limits, medium="Ceph cluster")
        # Separate threads, so that uploads, downloads, probes and long removals don't wait for each other.
        self.writes = threads.syncs
        self.probes = threads.lane()
        self.purges = threads.lane()
        self._connects = threads.lane()
        self._closes = threads.writes
        self._connected: Call[Pool] | None = None
        # The ID of the Ceph cluster; None until the first connection.
        self.fsid: str | None = None
        # Set when a call fails for any reason other than a missing image.
        self.failed = asyncio.Event()
        # Pools that have denied access to the data of an image. New images may have another data pool.
        self.denying: set[str] = set()

    async def pool(self) -> Pool:
        """Return the connected pool, and connect first if necessary. Concurrent callers share one attempt."""
        call = self._connected
        limits = self._limits
        if call is None or (call.done() and call.exception()):
            connect = partial(Pool, self._config, limits.store_connect_max_s, limits.store_idle_max_s + 1)
            call = self._connected = self._threads.start(connect, lane=self._connects, max_s=limits.store_idle_max_s)
        try:
            pool = await self._threads.outcome(call)
        except OSError as error:
            self.failed.set()
            raise self._unavailable(error) from error
        self.fsid = pool.fsid
        return pool

    def start(self, users: RefCount, work: Callable[[], T], lane: Lane | None = None, max_s: float = 0) -> Call[T]:
        """Queue `work` for a thread. While it runs, it holds a reference in `users`, which keeps its Ceph handle
        open.
        """

        def using() -> T:
            with users:
                return work()

        return self._threads.start(using, lane=lane, max_s=max_s or self._limits.store_idle_max_s)

    async def result(self, call: Call[T]) -> T:
        try:
            return await self._threads.result(call)
        except OSError as error:
            if error.errno == errno.ESHUTDOWN:  # this connection is on the cluster's blocklist
                self.disconnect()
            raise self._translate_error(error) from error
        except DataUnavailable:  # the deadline has passed
            self.failed.set()
            raise

    async def call(self, work: Callable[[Pool], T], lane: Lane | None = None, max_s: float = 0) -> T:
        pool = await self.pool()
        return await self.result(self.start(pool.users, partial(work, pool), lane, max_s))

    async def use(self, image: Image, work: Callable[[], T], lane: Lane | None = None) -> T:
        return await self.result(self.start(image.users, work, lane))

    @asynccontextmanager
    async def image(self, name: str, snapshot: str | None = None) -> AsyncIterator[Image]:
        """Open an RBD image or its snapshot for the duration of the block. An open image is not purged."""
        image = Image(await self.pool(), name, snapshot)
        try:
            await self.use(image, image.open)
            yield image
        finally:
            await self._wait_briefly(self._closes.start(image.users.end, self._limits.store_idle_max_s))

    async def _wait_briefly(self, call: Call[None]) -> None:
        if not self._threads.describe_problem():
            with suppress(TimeoutError, DataUnavailable):
                async with asyncio.timeout(self._limits.store_probe_max_s):
                    await self._threads.outcome(call)

    def _translate_error(self, error: OSError) -> GatewayError:
        if error.errno == errno.ENOENT and not error.filename2:
            return NotFound("the image's data are gone")
        self.failed.set()
        if isinstance(error, PermissionError) and error.filename == "rbd_read":
            self.denying.add(error.filename2)
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            message = f"store {self._config.name} is full or over its quota; nothing was kept of this upload"
            return StorageFull(message, cause=f"pool {error.filename2 or self._config.pool}: {error.strerror}")
        return self._unavailable(error)

    def _unavailable(self, error: OSError) -> DataUnavailable:
        config = self._config
        problem = "is unavailable"
        pool = error.filename2 or self._config.pool
        cause = f"pool {pool}: {error.filename or 'librbd'}: {error.strerror}"
        if error.filename == "rados_conf_read_file":
            cause = f"{config.ceph_conf} can't be read as Ceph's configuration: {error.strerror}"
        elif isinstance(error, TimeoutError):
            return StoreAway(f"store {config.name} can't be reached", cause=cause)
        elif isinstance(error, PermissionError):
            problem = "denies access to this gateway"
            cause += f"; check the keyring of client.{config.user}, and its capability `profile rbd pool={pool}`"
        elif error.filename == "rados_connect" and error.errno == errno.EIO:
            cause += f"; the keyring of client.{config.user} is corrupt, or librbd is too old for its key (aes256k)"
        elif error.filename == "rados_connect":
            cause += f"; check `mon host` in {config.ceph_conf}, and the keyring of client.{config.user}"
        elif error.filename == "rados_ioctx_create" and error.errno == errno.ENOENT:
            cause = f"the cluster has no pool {pool}"
            if error.filename2:
                cause += ", which Ceph's settings name for new RBD images"
        elif error.filename == "rados_write" and error.errno == errno.EOPNOTSUPP:
            cause += "; an erasure-coded pool can only be a data pool, and needs `allow_ec_overwrites`"
        return DataUnavailable(f"store {config.name} {problem}", cause=cause)

    def disconnect(self) -> Call[None]:
        """Close the connection in the background, so that the next call rereads the configuration and the keyring.

        Open images keep the old connection until they are closed.
        """
        call = self._connected
        self._connected = None

        def end() -> None:
            if call is not None and not call.exception():
                call.result().users.end()

        return self._closes.start(end, self._limits.store_idle_max_s)

    async def close(self) -> None:
        await self._wait_briefly(self.disconnect())
        for lane in (self._threads.shared, self.writes, self.probes, self.purges, self._connects, self._closes):
            lane.end()
