"""Checks: compares one copy of image data with its sha512, and withholds it if it is damaged.

A damaged file of a data store is set aside, a cached one is dropped, and any other object is marked in the ledger. To
readers and to repair it is then missing. It is deleted only when a good copy replaces it, or with its image.

Data in use are checked first: a small file before its first download of the day, a large one beside it.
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
from zonegw.blobs.steps import Ask, Handlers, Step
from zonegw.blobs.stores import OwnStores
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store
from zonegw.errors import DataUnavailable, GatewayError, NotFound
from zonegw.stores.disk import File
from zonegw.stores.hashing import Digest, digested

logger = logging.getLogger(__name__)

# In place of the name of a store.
CACHE = ""
# Takes 40 ms.
_WAITED_FOR_MAX_BYTES = 16 << 20
_TRUSTED_S = 86_400
_REMEMBERED_MAX = 20_000
_QUEUED_MAX = 1024
# Hundreds of downloads may begin with a check.
_PIECE_BYTES = 256 << 10
_WITHHOLD_MAX_S = 2.0


class Copy(NamedTuple):
    store: str
    key: str


class NoteChecked(Step[None]):
    """An object that all gateways share was read to its end, and had this sha512."""

    key: str
    sha512: str
    is_damaged: bool


class Findings:
    """What the checks of one process know. It lasts through all roles of its gateway."""

    def __init__(self, bytes_per_s: int) -> None:
        self.sound_at: OrderedDict[Copy, float] = OrderedDict()
        self.running: dict[Copy, asyncio.Task[bool]] = {}
        self.queued: dict[Copy, None] = {}
        self.checked_bytes = self.damaged = 0
        self._bytes_per_s = bytes_per_s
        self._free_at = 0.0

    async def pace(self, size: int) -> None:
        """Wait as long as reading so many bytes may take."""
        self._free_at = max(self._free_at, time.monotonic() - 0.1) + size / self._bytes_per_s
        await asyncio.sleep(max(0, self._free_at - time.monotonic()))


class Checks:
    """The checks of one gateway."""

    def __init__(
        self, store: Store, catalogue: Catalogue, own: OwnStores, cache: DataCache, findings: Findings, ask: Ask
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
        """The copy, if this gateway has it. Raises DataUnavailable."""
        if copy.store != CACHE:
            return await self._own.find_here(copy.store, copy.key)
        found = self.cache.peek(copy.key)
        return None if found is None else Data.in_file(File(found[0], self.cache.disk), found[1])

    def expected(self, copy: Copy) -> str | None:
        """The sha512 that the copy must have, if one is known."""
        if copy.store == CACHE:
            return self.cache.sha512(copy.key)
        read = self._store.committed()
        if (measured := owners.measured(read, copy.key)) or (uuid := owners.owner(read, copy.key)) is None:
            return measured
        return next((at["sha512"] for at in self._catalogue.data_locations(read, uuid) if at["key"] == copy.key), None)

    async def admits(self, copy: Copy, data: Data) -> bool:
        """Whether a client may get this copy. Raises DataUnavailable."""
        findings = self.findings
        if data.file is None or time.monotonic() - findings.sound_at.get(copy, float("-inf")) < _TRUSTED_S:
            return True
        if data.size > _WAITED_FOR_MAX_BYTES:
            if len(findings.queued) < _QUEUED_MAX:
                findings.queued[copy] = None
            return True
        if copy not in findings.running:
            task = findings.running[copy] = asyncio.create_task(self.check(copy, data, is_paced=False))
            task.add_done_callback(lambda _: findings.running.pop(copy).cancelled() or task.exception())
        return await asyncio.shield(findings.running[copy])

    async def check(self, copy: Copy, data: Data, *, is_paced: bool = True) -> bool:
        """Whether the copy is intact, as far as can be known; if not, it is withheld. Adopted data without a digest get
        theirs. Raises DataUnavailable."""
        expected = self.expected(copy)
        if expected is None and (copy.store == CACHE or not keys.is_adopted(copy.key)):
            return True
        try:
            found = await self.sha512(data, is_paced=is_paced)
            if expected not in (None, found):  # memory or a cable may have been at fault
                found = await self.sha512(data, is_paced=False)
        except NotFound:
            return False
        if not found or expected not in (None, found):
            await self._withhold(copy, data, found)
            return False
        if copy.store != CACHE and (expected is None or owners.is_damaged(self._store.committed(), copy.key)):
            await self._report(NoteChecked(copy.key, found, is_damaged=False))
        self.findings.sound_at[copy] = time.monotonic()
        if len(self.findings.sound_at) > _REMEMBERED_MAX:
            self.findings.sound_at.popitem(last=False)
        return True

    async def sha512(self, data: Data, *, is_paced: bool) -> str:
        """Empty if the disk can't read the data. Raises NotFound, DataUnavailable."""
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

    async def _withhold(self, copy: Copy, data: Data, found: str) -> None:
        where = "the cache" if copy.store == CACHE else f"store {copy.store}"
        logger.error("data %s in %s are damaged; they are withheld until a good copy replaces them", copy.key, where)
        self.findings.damaged += 1
        self.findings.sound_at.pop(copy, None)
        if copy.store == CACHE:
            self.cache.discard_damaged(copy.key)
        elif data.chunked or not await self._own.set_aside(copy.store, copy.key):
            await self._report(NoteChecked(copy.key, found, is_damaged=True))

    async def _report(self, step: NoteChecked) -> None:
        """A client may be waiting. Without a leader, the next check reports it."""
        with suppress(GatewayError, TimeoutError):
            async with asyncio.timeout(_WITHHOLD_MAX_S):
                await self._ask(step)
