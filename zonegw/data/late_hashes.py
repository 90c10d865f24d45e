"""Computes the missing hashes of adopted data, which became an image's data in place, without an upload.

The zone's leader reads the data, and adds the hashes through the write queue, so a partitioned zone shows them too.
There is no stored work list: the work follows from the ledger and the catalogue. Data that contradict a hash of their
image are marked corrupt.
"""

import asyncio
import logging
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial

from raftreg.service.backoff import Backoff
from raftreg.service.workers import AT_ONCE, Due, Worker, Workers
from zonegw.blobs import hashes, keys
from zonegw.blobs.checks import Findings
from zonegw.blobs.ledger import owners
from zonegw.blobs.stores import OwnStores
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn
from zonegw.errors import DataUnavailable, GatewayError
from zonegw.images.images import Images
from zonegw.records import Image, Location
from zonegw.stores.hashing import Digest, digested

logger = logging.getLogger(__name__)

_POLL_S = 0.25
_RETRY_MIN_S = 2.0
_RETRY_MAX_S = 600.0
# A periodic search finds data whose hashes the registry has refused, and corrupt data that an operator may have
# restored.
_SEARCH_S = 86_400.0
_SEARCH_ROWS = 256
_FRESH_US = 86_400_000_000


@dataclass(slots=True)
class _Queue:
    """One worker's backlog of adopted image data whose hashes are missing, as data keys.

    Keys in `failed` are retried at `retry_at`, on the event loop's clock.
    """

    waiting: set[str] = field(default_factory=set)
    failed: set[str] = field(default_factory=set)
    retry_at: float = 0.0
    backoff: Backoff = field(default_factory=lambda: Backoff(_RETRY_MIN_S, _RETRY_MAX_S))
    wake: asyncio.Event = field(default_factory=asyncio.Event)

    def add(self, added: set[str]) -> None:
        self.waiting |= added
        self.wake.set()

    def retry_later(self, key: str) -> None:
        if not self.failed:
            self.retry_at = asyncio.get_running_loop().time() + self.backoff.next_s()
        self.failed.add(key)


class LateHashes:
    """Hashes data that were adopted in place, and adds the hashes to their images. It runs at the zone's leader.

    Other components add the keys of newly adopted data to the shared set `adopted`.
    """

    def __init__(self, images: Images, own: OwnStores, findings: Findings, adopted: set[str]) -> None:
        self._images = images
        self._store = images.store
        self._own = own
        self._findings = findings
        self._adopted = adopted
        # Nova's snapshots don't wait for the terabytes of a takeover, which are read at the scrub's rate.
        self._fresh = _Queue()
        self._backlog = _Queue()

    def workers(self) -> Workers:
        """Return the workers that find adopted data and compute their missing hashes.

        The steps that write already run in `Store.writer`.
        """
        writer = self._store.writer
        return {
            "late hashes": Worker(partial(writer, self._hash_next, self._fresh), wake=self._fresh.wake),
            "late hashes of old data": Worker(partial(writer, self._hash_next, self._backlog), wake=self._backlog.wake),
            "search for late hashes": Worker(self._search, _SEARCH_S),
            "admission of late hashes": Worker(self._admit, _POLL_S, waits_first=True),
        }

    async def _search(self) -> None:
        after = ""
        rows = 0
        while (key := owners.next_key(self._store.committed(), after)) is not None:
            if keys.is_adopted(key):
                self._adopted.add(key)
            after = key
            rows += 1
            if rows % _SEARCH_ROWS == 0:
                await asyncio.sleep(0)

    async def _admit(self) -> None:
        if self._adopted:
            self._fresh.add(self._adopted)
            self._adopted.clear()

    async def _hash_next(self, queue: _Queue) -> Due | None:
        if not queue.waiting:
            if not queue.failed:
                queue.backoff.reset()
                return None
            if (left_s := queue.retry_at - asyncio.get_running_loop().time()) > 0:
                return Due(left_s)
            queue.waiting |= queue.failed
            queue.failed.clear()
        key = queue.waiting.pop()
        is_done = False
        try:
            is_done = await self._attempt(key, is_backlog=queue is self._backlog)
        finally:
            if not is_done:
                queue.retry_later(key)
        return AT_ONCE

    async def _attempt(self, key: str, *, is_backlog: bool) -> bool:
        """Compute and record the missing hashes of the data with this key. Return False if a retry is needed.

        Unless `is_backlog`, old data and data borrowed from Glance are only moved to the backlog, which is read slowly.
        """
        try:
            with skip_bad_record(f"the hashes of data {key}"):
                if (lacking := self._find_unhashed(self._store.read(), key)) is None:
                    return True
                age_us = self._images.catalogue.now_us() - lacking[0]["updated_at"]
                if not is_backlog and (keys.is_borrowed(key) or age_us > _FRESH_US):
                    self._backlog.add({key})
                elif found := await self._compute_hashes(*lacking, is_paced=is_backlog):
                    self._add(key, found)
                    await self._store.durable()
        except (GatewayError, OSError) as error:
            logger.warning("can't add the missing hashes of data key %s now, will retry: %s", key, error)
            return False
        return True

    def _find_unhashed(self, txn: Txn, key: str) -> tuple[Image, Location] | None:
        """Return the image and the location of the data with this key if they still need hashing, else None."""
        uuid = owners.owner(txn, key)
        image = self._images.catalogue.get(txn, uuid) if uuid else None
        if image is None or image["status"] not in ("active", "deactivated"):
            return None
        location = next(
            (
                location
                for location in image["locations"]
                if (location["zone"], location["key"]) == (self._own.zone, key)
            ),
            None,
        )
        if location is None:
            return None
        has_all_hashes = location["sha512"] and image["checksum"] and image["os_hash_value"]
        return None if has_all_hashes else (image, location)

    async def _compute_hashes(self, image: Image, location: Location, *, is_paced: bool) -> dict[str, str] | None:
        """Read the data at `location`, and return their hashes by algorithm.

        Stops and returns None if the data lose their owner in the ledger meanwhile, because a reader would delay their
        removal.
        """
        key = location["key"]
        known = hashes.strongest(image)
        data = await self._own.find_here(location["store"], key, location["size"])
        if data is None:
            raise DataUnavailable(f"store {location['store']} lacks the data of image {image['uuid']}")
        digests = {name: Digest(name) for name in ("md5", "sha512", known[0] if known else "md5")}
        async with aclosing(data.whole(self._store.limits.data_chunk_bytes)) as pieces:
            async for piece in pieces:
                await digested(*[digest.add([piece]) for digest in digests.values()])
                if owners.owner(self._store.read(), key) is None:
                    return None
                if is_paced:
                    await self._findings.pace(len(piece))
        return {name: digest.hexdigest() for name, digest in digests.items()}

    def _add(self, key: str, computed: dict[str, str]) -> None:
        with self._store.transaction() as txn:
            if (lacking := self._find_unhashed(txn, key)) is None:
                return
            image, location = lacking
            sha512 = computed["sha512"]
            algorithm, value = hashes.strongest(image) or ("sha512", owners.measured(txn, key) or sha512)
            is_damaged = computed.get(algorithm) != value
            if is_damaged != owners.is_damaged(txn, key):
                self._own.rechecks += 1
            owners.replace_sha512(txn, key, value if algorithm == "sha512" else None)
            owners.note_checked(txn, key, sha512, is_damaged=is_damaged)
            if is_damaged:
                logger.error(
                    "the data with key %s don't match the %s of image %s, and are marked corrupt",
                    key,
                    algorithm,
                    image["uuid"],
                )
            else:
                self._images.append_hashes(txn, image, {**location, "md5": computed["md5"], "sha512": sha512})
