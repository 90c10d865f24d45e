"""Verifies single copies of image data against their sha512, and takes corrupt copies out of service.

A corrupt file that a gateway wrote to a data store is quarantined, a cached file is evicted, and other data are marked
corrupt in the ledger. Readers and repair then treat the copy as missing. A store's copy is deleted only when a good
copy replaces it, or with its image.

A download triggers a check of a file that had none for a day: beforehand if it is small, else in the background.
"""

import asyncio
import errno
import logging
import time
from collections import OrderedDict
from contextlib import aclosing, suppress
from typing import NamedTuple

from zonegw.blobs import keys
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.data import Data
from zonegw.blobs.ledger import owners
from zonegw.blobs.steps import Handlers, SendStep, Step
from zonegw.blobs.stores import OwnStores
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store
from zonegw.errors import DataUnavailable, GatewayError, NotFound
from zonegw.stores.disk import File
from zonegw.stores.hashing import Digest, digested

logger = logging.getLogger(__name__)

# The store name that stands for the data cache.
CACHE = ""
# The largest file for whose check a download waits. That takes 40 ms.
_WAITED_FOR_MAX_BYTES = 16 << 20
_TRUSTED_S = 86_400
_REMEMBERED_MAX = 20_000
_QUEUED_MAX = 1024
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


class Findings:
    """The results, queue and rate limit of this process's integrity checks. They survive changes of leadership."""

    def __init__(self, bytes_per_s: int) -> None:
        self.sound_at: OrderedDict[Copy, float] = OrderedDict()
        self.running: dict[Copy, asyncio.Task[bool]] = {}
        self.queued: dict[Copy, None] = {}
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

    async def admits(self, copy: Copy, data: Data) -> bool:
        """Return whether the copy may be served to a client. Raises DataUnavailable.

        A local file without a recent check is verified first if it is small, and queued for a check if it is large.
        """
        findings = self.findings
        if data.file is None or time.monotonic() - findings.sound_at.get(copy, float("-inf")) < _TRUSTED_S:
            return True
        if data.size > _WAITED_FOR_MAX_BYTES:
            if len(findings.queued) < _QUEUED_MAX:
                findings.queued[copy] = None
            return True
        if copy not in findings.running:

            def forget(task: asyncio.Task[bool]) -> None:
                if not findings.running.pop(copy).cancelled():
                    task.exception()  # or asyncio would log it, if no client waits any more

            findings.running[copy] = asyncio.create_task(self.check(copy, data, is_paced=False))
            findings.running[copy].add_done_callback(forget)
        return await asyncio.shield(findings.running[copy])

    async def check(self, copy: Copy, data: Data, *, is_paced: bool = True) -> bool:
        """Verify the copy against its known sha512; return False if it is corrupt or gone. Raises DataUnavailable.

        A corrupt copy is taken out of service. A copy without a known sha512 passes unread, except for data adopted
        from another service, whose digest is then measured and recorded.
        """
        expected = self.expected(copy)
        if expected is None and (copy.store == CACHE or not keys.is_adopted(copy.key)):
            return True
        try:
            measured = await self.sha512(data, is_paced=is_paced)
            if expected not in (None, measured):  # memory or a cable may have been at fault
                measured = await self.sha512(data, is_paced=False)
        except NotFound:
            return False
        if not measured or expected not in (None, measured):
            await self._take_out_of_service(copy, data, measured)
            return False
        if copy.store != CACHE and (expected is None or owners.is_damaged(self._store.committed(), copy.key)):
            await self._report(NoteChecked(copy.key, measured, is_damaged=False))
        self.findings.sound_at[copy] = time.monotonic()
        if len(self.findings.sound_at) > _REMEMBERED_MAX:
            self.findings.sound_at.popitem(last=False)
        return True

    async def sha512(self, data: Data, *, is_paced: bool) -> str:
        """Read the data and return their sha512, or "" on an I/O error of the disk. Raises NotFound,
        DataUnavailable.
        """
        digest = Digest("sha512")
        try:
            async with aclosing(data.whole(_PIECE_BYTES)) as pieces:
                async for piece in pieces:
                    await digested(digest.add([piece]))
                    self.findings.checked_bytes += len(piece)
                    if is_paced:
                        await self.findings.pace(len(piece))
        except DataUnavailable as error:
            if data.file is None or getattr(error.__cause__, "errno", None) != errno.EIO:
                raise
            return ""
        return digest.hexdigest()

    async def _take_out_of_service(self, copy: Copy, data: Data, measured: str) -> None:
        where = "the cache" if copy.store == CACHE else f"store {copy.store}"
        logger.error(
            "the data of key %s in %s are corrupt, and won't be served until a good copy replaces them", copy.key, where
        )
        self.findings.damaged += 1
        self.findings.sound_at.pop(copy, None)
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
