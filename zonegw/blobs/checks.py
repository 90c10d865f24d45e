"""Verifies single copies of image data against their sha512, and takes corrupt copies out of service.

A corrupt file that a gateway wrote to a data store is quarantined, a cached file is evicted, and other data are marked
corrupt in the ledger. Readers and repair then treat the copy as missing. A store's copy is deleted only when a good
copy replaces it, or with its image.

Only such a check marks a copy corrupt. A read whose checksum fails merely starts it, and a copy that passes gets new
checksums.
"""

import asyncio
import errno
import logging
import time
from contextlib import aclosing, suppress
from typing import NamedTuple

from zonegw.blobs import keys
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.checksum_files import Content
from zonegw.blobs.data import Data
from zonegw.blobs.ledger import owners
from zonegw.blobs.steps import Handlers, SendStep, Step
from zonegw.blobs.stores import OwnStores
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store
from zonegw.errors import DataUnavailable, GatewayError, NotFound
from zonegw.stores.checksums import Checksums, Corrupt, Recorder
from zonegw.stores.disk import File
from zonegw.stores.hashing import Digest, digested

logger = logging.getLogger(__name__)

# The store name that stands for the data cache.
CACHE = ""
# Checks read small pieces, because hundreds of downloads may start with a check at once.
_PIECE_BYTES = 256 << 10
_REPORT_MAX_S = 2.0


class Copy(NamedTuple):
    store: str
    key: str


class NoteChecked(Step[None]):
    """A step that reports an integrity check to the leader: the measured sha512, and whether the data are corrupt."""

    key: str
    sha512: str
    is_damaged: bool


class Measurement:
    """Computes the size, sha512 and block checksums of a stream, and its hash of another `algorithm`."""

    def __init__(self, algorithm: str) -> None:
        self.size = 0
        self._recorder = Recorder()
        self._digests = {algorithm: Digest(algorithm)} | {"sha512": Digest("sha512", self._recorder)}

    async def add(self, piece: bytes) -> None:
        self.size += len(piece)
        await digested(*[digest.add([piece]) for digest in self._digests.values()])

    @property
    def sha512(self) -> str:
        return self._digests["sha512"].hexdigest()

    def content(self, algorithm: str) -> Content:
        return Content(self.size, algorithm, self._digests[algorithm].hexdigest())

    def checksums(self) -> Checksums:
        return self._recorder.finish()


class Findings:
    """The results, tasks and rate limit of this process's integrity checks. They survive changes of leadership."""

    def __init__(self, bytes_per_s: int) -> None:
        # The checks that reads have started, by copy, by whether it is local, and by the content that it must have.
        self.running: dict[tuple[Copy, bool, Content], asyncio.Task[bool]] = {}
        self.checked_bytes = 0
        self.damaged = 0
        self._bytes_per_s = bytes_per_s
        self._free_at = 0.0

    async def pace(self, size: int) -> None:
        """Sleep long enough to keep the checks within their rate limit, given a read of `size` bytes."""
        self._free_at = max(self._free_at, time.monotonic() - 0.1) + size / self._bytes_per_s
        await asyncio.sleep(max(0, self._free_at - time.monotonic()))


class Checks:
    """Verifies copies of image data against their sha512 at this gateway, and takes corrupt ones out of service."""

    def __init__(
        self, store: Store, catalogue: Catalogue, own: OwnStores, cache: DataCache, findings: Findings, ask: SendStep
    ) -> None:
        self._store = store
        self._catalogue = catalogue
        self._own = own
        self._ask = ask
        self.cache = cache
        self.findings = findings

    def handlers(self) -> Handlers:
        return {NoteChecked: self._note}

    async def _note(self, step: NoteChecked) -> None:
        with self._store.transaction() as txn:
            if not owners.is_refuted(txn, step.key, step.sha512):
                owners.note_checked(txn, step.key, step.sha512, is_damaged=step.is_damaged)
        self._own.rechecks += 1

    async def data_of(self, copy: Copy) -> Data | None:
        """Return the copy's data, if this gateway has them as a whole object or cached file. Raises DataUnavailable."""
        if copy.store != CACHE:
            return await self._own.find_here(copy.store, copy.key)
        cached = self.cache.peek(copy.key)
        return None if cached is None else Data.in_file(File(cached[0], self.cache.disk), cached[1])

    def expected(self, copy: Copy) -> str | None:
        """Return the sha512 that the copy must have, or None if none is known."""
        if copy.store == CACHE:
            return self.cache.sha512(copy.key)
        read = self._store.committed()
        measured = owners.measured(read, copy.key)
        uuid = None if measured else owners.owner(read, copy.key)
        if uuid is None:
            return measured
        return next(
            (
                location["sha512"]
                for location in self._catalogue.data_locations(read, uuid)
                if location["key"] == copy.key
            ),
            None,
        )

    def suspect(self, copy: Copy, data: Data, content: Content, error: GatewayError) -> None:
        """Start a check of a local copy if the `error` of a read suggests that it is corrupt."""
        if data.is_local and (isinstance(error, Corrupt) or _is_unreadable(data, error)):
            logger.warning("the data of key %s are checked, because a read has failed: %s", copy.key, error)
            self._started(copy, data, content)

    async def wait_for(self, copy: Copy, data: Data, content: Content) -> bool:
        """Run `check` at full speed, once for all who wait. It continues if they give up."""
        return await asyncio.shield(self._started(copy, data, content))

    async def wait_briefly(self, copy: Copy) -> None:
        """Give the running checks of the copy a moment to end, so that a client's retry finds it marked."""
        if tasks := [task for subject, task in self.findings.running.items() if subject[0] == copy]:
            await asyncio.wait(tasks, timeout=_REPORT_MAX_S)

    def _started(self, copy: Copy, data: Data, content: Content) -> asyncio.Task[bool]:
        running = self.findings.running
        subject = (copy, data.is_local, content)

        def forget(task: asyncio.Task[bool]) -> None:
            if not running.pop(subject).cancelled():
                task.exception()  # or asyncio would log it, if no client waits any more

        if subject not in running:
            running[subject] = asyncio.create_task(self.check(copy, data, content, is_paced=False))
            running[subject].add_done_callback(forget)
        return running[subject]

    async def check(self, copy: Copy, data: Data, content: Content | None = None, *, is_paced: bool = True) -> bool:
        """Verify the copy against `content`, or else its known sha512; return False if it is corrupt or gone. Raises
        DataUnavailable.

        A corrupt copy is taken out of service, unless another gateway has it. A copy without a known hash passes
        unread, except for data adopted from another service, whose digest is then measured and recorded.
        """
        recorded = self.expected(copy)
        is_adopted = copy.store != CACHE and keys.is_adopted(copy.key)
        if content is None and recorded is not None:
            content = Content(data.size, "sha512", recorded)
        if content is None and not is_adopted:
            return True
        algorithm = "sha512" if content is None else content.algorithm
        is_here = data.is_local or data.chunked is not None
        try:
            measured = await self.measure(data, algorithm, is_paced=is_paced)
            if is_here and not _matches(measured, content):  # memory or a cable may have been at fault
                measured = await self.measure(data, algorithm, is_paced=False)
        except NotFound:
            return False
        if measured is None or not _matches(measured, content):
            # A hash that only the registry states must not take the data of another image out of service.
            if is_here and (recorded is not None or is_adopted):
                await self._take_out_of_service(copy, data, "" if measured is None else measured.sha512)
            return False
        if not data.is_verified:
            await self._own.checksums.save(copy.key, measured.content(algorithm), measured.checksums())
        if copy.store != CACHE and (
            (recorded is None and is_adopted) or owners.is_damaged(self._store.committed(), copy.key)
        ):
            await self._report(NoteChecked(copy.key, measured.sha512, is_damaged=False))
        return True

    async def measure(self, data: Data, algorithm: str = "sha512", *, is_paced: bool) -> Measurement | None:
        """Read the data and return their hashes, or None on an I/O error of the disk. Raises NotFound,
        DataUnavailable.
        """
        measurement = Measurement(algorithm)
        try:
            async with aclosing(data.whole(_PIECE_BYTES)) as pieces:
                async for piece in pieces:
                    await measurement.add(piece)
                    self.findings.checked_bytes += len(piece)
                    if is_paced:
                        await self.findings.pace(len(piece))
        except DataUnavailable as error:
            if not _is_unreadable(data, error):
                raise
            return None
        return measurement

    async def _take_out_of_service(self, copy: Copy, data: Data, measured: str) -> None:
        where = "the cache" if copy.store == CACHE else f"store {copy.store}"
        logger.error(
            "the data of key %s in %s are corrupt, and won't be served until a good copy replaces them", copy.key, where
        )
        self.findings.damaged += 1
        if copy.store == CACHE:
            self.cache.discard_damaged(copy.key)
        elif data.chunked or not await self._own.quarantine_file(copy.store, copy.key):
            await self._report(NoteChecked(copy.key, measured, is_damaged=True))

    async def _report(self, step: NoteChecked) -> None:
        """Send a check's result to the leader, with a short timeout because a client may be waiting.

        A failure is ignored: the next check reports the result again.
        """
        with suppress(GatewayError, TimeoutError):
            async with asyncio.timeout(_REPORT_MAX_S):
                await self._ask(step)


def _matches(measured: Measurement | None, content: Content | None) -> bool:
    return measured is not None and (content is None or measured.content(content.algorithm) == content)


def _is_unreadable(data: Data, error: GatewayError) -> bool:
    return data.file is not None and getattr(error.__cause__, "errno", None) == errno.EIO
