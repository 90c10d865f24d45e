"""Replicates each file of an unshared filesystem store to the disks of several gateways of the group.

A gateway writes an upload to its own disk and, while it arrives, to other gateways. No row records who has a copy: a
gateway that lacks a file queries the others. So an empty disk or a new gateway needs no bookkeeping, only `repair`.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

import msgspec

from raftreg.raft.clock import now
from raftreg.service.backoff import Backoff
from zonegw.api.data_transfer import PIECE_BYTES
from zonegw.blobs.checksum_files import Content, decode_page
from zonegw.blobs.data import Data
from zonegw.blobs.dedup.pack_store import Place
from zonegw.blobs.keys import name_of
from zonegw.blobs.stores import OwnStores
from zonegw.config.gateway import Config
from zonegw.config.group import GroupRules
from zonegw.errors import DataUnavailable, GatewayError, GatewaysAway, NotFound, StorageFull
from zonegw.group.peers import PeerAway, Peers
from zonegw.group.places import AtGateway
from zonegw.stores.checksums import Checksums
from zonegw.stores.filesystem import FilesystemStore
from zonegw.stores.interface import DataStore, Digests, Stored, is_container, is_key

logger = logging.getLogger(__name__)

COPIES_PATH = "/copies"
CHECKSUMS_PATH = "/checksums"
# The header with the size of the data, if that is known before they arrive.
SIZE_HEADER = "X-Zonegw-Size"
# How many pieces of an upload are buffered for another gateway. A piece is the result of one socket read.
_PIECES_AHEAD_MAX = 2
_LATE_RESPONSE_MAX_S = 2.0

Sizes = list[int | None]


class ReplicatedStores(OwnStores):
    """The zone's data stores at a gateway of a group, with the files of local stores replicated to other gateways.

    Data stores that all gateways share work as they do at a single gateway.
    """

    def __init__(self, config: Config, rules: GroupRules, peers: Peers) -> None:
        super().__init__(config)
        self._rules = rules
        self._limits = config.limits
        self._peers = peers
        self.replicated = {store.name: store for store in self.files() if not store.is_shared}

    @property
    def copies(self) -> int:
        """The target number of copies of each file: `group.copies`, capped at the number of gateways."""
        return min(self._rules.copies, 1 + len(self._peers.others()))

    @property
    def copies_needed(self) -> int:
        """The minimum number of gateways that must have stored a new file for its upload to succeed."""
        return min(self.copies, self._rules.copies_min or self.copies)

    def is_shared(self, name: str) -> bool:
        return name not in self.replicated

    def gateways(self) -> list[str]:
        return [self._peers.name, *self._peers.others()]

    def url(self, store: str, key: str) -> str | None:
        """Return the data's direct URL, or None in a replicated store, where a client can't know which gateway has the
        file.
        """
        return None if store in self.replicated else super().url(store, key)

    def _has_copies(self, store: str, key: str) -> bool:
        return store in self.replicated and (is_key(key) or is_container(key))

    def places(self, name: str, without: str | None = None) -> list[Place]:
        peers = self._peers
        others = dict.fromkeys(peers.linked() + (peers.others() if without is None else []))
        remote = [
            AtGateway(self, peers, other, name) for other in others if name in self.replicated and other != without
        ]
        return [*(super().places(name) if without != peers.name else ()), *remote]

    # Writing.

    async def _write(
        self, store: DataStore, key: str, body: AsyncIterator[bytes], size: int | None, caller: str
    ) -> Stored:
        """Write data to the data store and, if it is replicated, to other gateways.

        This returns when `copies` gateways have synced the data, or as many as can, but at least `copies_needed`. After
        a failure, the caller must see to it that the key's data are deleted.
        """
        if not self._has_copies(store.name, key):
            return await super()._write(store, key, body, size, caller)
        others = sorted(placement_order(key, self._require_enough_gateways()), key=self._peers.is_impaired)
        branches = [_Branch(self, name, store.name, key, size) for name in others[: self.copies - 1]]
        try:
            try:
                stored = await store.write(key, self._tee(body, branches), size)
            except (StorageFull, DataUnavailable) as error:
                if not branches or branches[0].has_begun:
                    raise
                able = [name for name in others if await self._has_store(name, store.name)]
                if len(able) < self.copies_needed:
                    raise
                logger.warning(
                    "this gateway's data store can't take an upload, so only other gateways store it: %s", error
                )
                more = [name for name in able if name not in others[: len(branches)]]
                lacking = self.copies - (len(able) - len(more))
                branches += [_Branch(self, name, store.name, key, size) for name in more[:lacking]]
                return await self._write_to_others_only(body, branches, store.name, key)
            problems = {branch.name: await branch.problem(stored) for branch in branches}
        finally:
            for branch in branches:
                branch.end()
        await self._complete_copies(stored, problems)
        return stored

    async def _write_to_others_only(
        self, body: AsyncIterator[bytes], branches: list["_Branch"], store: str, key: str
    ) -> Stored:
        """Store an upload only at other gateways, because the local disk is full or has failed.

        The load balancer doesn't know that, and keeps sending uploads here.
        """
        digests = Digests()
        async for _ in digests.passing(self._tee(body, branches)):
            if sum(not branch.has_ended for branch in branches) < self.copies_needed:
                break
        else:
            stored = digests.stored(key, store)
            outcomes = [await branch.problem(stored) for branch in branches]
            copy_count = outcomes.count(None)
            if copy_count >= self.copies_needed:
                if copy_count < self.copies:
                    self.shortfalls += 1
                return stored
        problems = [await branch.problem(digests.stored(key, store)) for branch in branches if branch.has_ended]
        raise next(filter(None, problems))

    def _require_enough_gateways(self) -> list[str]:
        """Return the other connected gateways. Raise GatewaysAway if they are too few for `copies_needed` copies."""
        linked = self._peers.linked()
        if 1 + len(linked) < self.copies_needed:
            raise _too_few(self.copies_needed, f"only {1 + len(linked)} gateways are connected")
        return linked

    async def _has_store(self, gateway: str, store: str) -> bool:
        try:
            await self.sizes_at(gateway, store, [], self._limits.fetch_idle_max_s)
        except DataUnavailable:
            return False
        return True

    async def _complete_copies(self, stored: Stored, problems: dict[str, GatewayError | None]) -> None:
        """Send a locally stored file to further gateways until it has enough copies; raise if it can't reach the
        minimum.

        `problems` maps each gateway that was already tried to its error, or to None if it has the file.
        """
        copy_count = 1 + sum(problem is None for problem in problems.values())
        backoff = Backoff(self._limits.retry_delay_min_s, self._limits.retry_delay_max_s)
        deadline = now() + self._limits.upload_wait_max_s  # links break while a gateway is paused
        while True:
            # The gateways that were not tried come first; then the others again, since a link may have broken briefly.
            for name in sorted(placement_order(stored.key, self._peers.linked()), key=problems.__contains__):
                if copy_count < self.copies and problems.get(name, True):
                    problems[name] = await self._send_file(name, stored)
                    if problems[name] is None:
                        copy_count += 1
            if copy_count >= self.copies_needed:
                if copy_count < self.copies:
                    self.shortfalls += 1
                return
            errors = [problem for problem in problems.values() if problem is not None]
            if errors and all(isinstance(problem, StorageFull) for problem in errors):
                raise errors[0]
            if now() > deadline:
                raise _too_few(self.copies_needed, "; ".join(map(str, errors)))
            await asyncio.sleep(backoff.next_s())

    async def _tee(self, body: AsyncIterator[bytes], branches: list["_Branch"]) -> AsyncIterator[bytes]:
        for branch in branches:
            branch.has_begun = True
        async for piece in body:
            for branch in branches:
                await branch.take(piece, self._limits.fetch_idle_max_s)
            yield piece
        for branch in branches:
            await branch.take(None, self._limits.fetch_idle_max_s)

    async def _send_file(self, name: str, stored: Stored) -> GatewayError | None:
        try:
            async with aclosing(self.replicated[stored.store].file(stored.key).read(0, None, PIECE_BYTES)) as pieces:
                sha512 = await self.send(name, stored.store, stored.key, pieces, stored.size)
                return _mismatch(name, sha512, stored)
        except GatewayError as error:
            return error

    async def send(self, name: str, store: str, key: str, body: AsyncIterator[bytes], size: int | None) -> str:
        """Write one copy at the gateway `name`, which may be this gateway, and return the SHA-512 of the synced data.

        Raises StorageFull, DataUnavailable, and the errors of `body`.
        """
        if name == self._peers.name:
            stored = await self.replicated[store].write(key, body, size)
            await self.checksums.save_written(key, stored)
            return stored.sha512
        headers = {} if size is None else {SIZE_HEADER: str(size)}
        path = f"{COPIES_PATH}/{store}/{key}"
        max_s = self._limits.file_sync_max_s + self._limits.file_call_max_s
        response = await self._peers.request(name, "PUT", path, body, headers=headers, max_s=max_s)
        if response.status == StorageFull.http_status:
            raise StorageFull(
                "another gateway of this zone has no free space for a copy", cause=f"{name}: {response.text}"
            )
        if response.status != 201:
            raise PeerAway(name, response.text)
        return response.body.decode()

    # Reading.

    async def find_elsewhere(self, name: str, key: str, size: int | None = None) -> Data | None:
        """Find a copy of the data, of `size` bytes if that is given, at another gateway of the group.

        Returns None if no other gateway has such a copy, or the data aren't replicated. Raises DataUnavailable if no
        copy was found and a gateway could not be queried.
        """
        if not self._has_copies(name, key):
            return None
        deadline = now() + self._limits.file_call_max_s
        while True:
            linked = self._peers.linked()
            try:
                return await self._find_at_connected(name, key, size)
            except GatewaysAway:
                if now() > deadline or (linked == self._peers.linked() and not self._peers.recently_disconnected()):
                    raise
            await asyncio.sleep(self._limits.retry_delay_min_s)

    async def _find_at_connected(self, name: str, key: str, size: int | None) -> Data | None:
        problem: DataUnavailable | None = None
        linked = self._peers.linked()
        queries = [asyncio.ensure_future(self._find_at(gateway, name, key, size)) for gateway in linked]
        try:
            for query in asyncio.as_completed(queries):
                try:
                    if (data := await query) is not None:
                        return data
                except DataUnavailable as error:
                    problem = error
        finally:
            _cancel_later(queries)
        if problem is not None or len(linked) < len(self._peers.others()):
            raise problem or _may_be_elsewhere()
        return None

    async def _find_at(self, gateway: str, store: str, key: str, size: int | None) -> Data | None:
        (remote_size,) = await self.sizes_at(gateway, store, [key], self._limits.fetch_idle_max_s)
        if remote_size is None or size not in (None, remote_size):
            return None
        return Data.in_store(_PeerFileReader(self._peers, f"{COPIES_PATH}/{store}", gateway), key, remote_size)

    async def checksums_elsewhere(self, key: str, content: Content, page: int) -> Checksums | None:
        path = f"{CHECKSUMS_PATH}/{key}/{page}"

        async def ask(gateway: str) -> Checksums | None:
            with suppress(PeerAway):
                response = await self._peers.request(gateway, "GET", path, max_s=self._limits.store_probe_max_s)
                return decode_page(response.body, content, page)
            return None

        queries = [asyncio.create_task(ask(gateway)) for gateway in self._peers.linked()]
        try:
            for query in asyncio.as_completed(queries):
                if checksums := await query:
                    return checksums
        finally:
            _cancel_later(queries)
        return None

    async def _whole_sizes(self, store: FilesystemStore, keys: list[str]) -> Sizes:
        """Return for each key the size of its largest copy at any gateway, or None if there is no copy.

        Raises DataUnavailable if a gateway that may have a copy can't be queried.
        """
        largest = await super()._whole_sizes(store, keys)
        if store.name not in self.replicated:
            return largest
        for gateway in self._peers.others():
            if gateway not in self._peers.linked():
                raise _may_be_elsewhere()
            remote_sizes = await self.sizes_at(gateway, store.name, list(map(name_of, keys)))
            pairs = zip(largest, remote_sizes, strict=True)
            largest = [max((size for size in pair if size is not None), default=None) for pair in pairs]
        return largest

    async def sizes_at(self, gateway: str, store: str, keys: list[str], max_s: float | None = None) -> Sizes:
        """Return the size of each key's copy at `gateway`, or None where it has none. Raises DataUnavailable.

        `gateway` may be this gateway.
        """
        if gateway == self._peers.name:
            return await self.sizes_here(store, keys)
        path = f"{COPIES_PATH}/{store}"
        max_s = max_s or self._limits.file_sync_max_s
        response = await self._peers.request(gateway, "POST", path, msgspec.json.encode(keys), max_s=max_s)
        if response.status != 200:
            raise PeerAway(gateway, response.text)
        return msgspec.json.decode(response.body, type=Sizes)

    async def sizes_here(self, store: str, keys: list[str]) -> Sizes:
        """Return the size of each key's local copy, or None where it is missing or `stat` fails.

        Raises DataUnavailable if the data store's disk is not mounted or hangs. An empty `keys` only probes the disk.
        """
        if self.replicated[store].is_absent or not (keys or await self.replicated[store].reachable()):
            raise DataUnavailable(f"the disk of data store {store} is not mounted, hangs or has failed")
        return await self.replicated[store].sizes(keys)

    async def containers_at(self, gateway: str, store: str, digit: str) -> list[tuple[str, int, float]]:
        """List the packs and manifests at `gateway`, which may be this gateway, whose names start with the hex `digit`.

        Each entry is (name, size, modification time).
        """
        if gateway == self._peers.name:
            return await self.replicated[store].containers(digit)
        path = f"{COPIES_PATH}/{store}/containers/{digit}"
        response = await self._peers.request(gateway, "GET", path, max_s=self._limits.file_sync_max_s)
        if response.status != 200:
            raise PeerAway(gateway, response.text)
        return msgspec.json.decode(response.body, type=list[tuple[str, int, float]])

    def read_at(self, gateway: str, store: str, key: str, size: int, start: int = 0) -> AsyncGenerator[bytes]:
        """Stream the bytes from `start` up to `size` of the copy at `gateway`, which may be this gateway."""
        if gateway == self._peers.name:
            return self.replicated[store].read(key, start, size)
        return self._peers.read(gateway, f"{COPIES_PATH}/{store}/{key}", start, size)

    # Deleting.

    async def delete(self, name: str, key: str) -> list[str]:
        if not self._has_copies(name, key):
            return await super().delete(name, key)
        gateways = [self._peers.name, *self._peers.linked()]
        done = await asyncio.gather(*(self.delete_at(gateway, name, key) for gateway in gateways))
        if not any(done):
            raise DataUnavailable(f"no gateway can delete data of store {name} now")
        clean = {gateway for gateway, is_done in zip(gateways, done, strict=True) if is_done}
        return sorted({self._peers.name, *self._peers.others()} - clean)

    async def delete_at(self, gateway: str, store: str, key: str) -> bool:
        """Delete the copy at `gateway`, which may be this gateway. Return False if that failed and must be retried."""
        try:
            if gateway == self._peers.name:
                await self.get(store).delete(key)
                return True
            path = f"{COPIES_PATH}/{store}/{key}"
            response = await self._peers.request(gateway, "DELETE", path, max_s=self._limits.file_sync_max_s)
            if response.status != 204:
                raise PeerAway(gateway, response.text)
        except (OSError, GatewayError) as error:
            logger.warning("a copy in store %s can't be deleted now, will retry: %s", store, error)
            return False
        return True


def placement_order(key: str, gateways: list[str]) -> list[str]:
    """Sort the gateways into the order in which they get copies of this key. The hash-based order fills disks
    evenly.
    """
    return sorted(gateways, key=lambda name: blake2b(f"{key} {name}".encode(), digest_size=8).digest())


def _too_few(needed: int, cause: str) -> GatewaysAway:
    return GatewaysAway(
        f"image data must be on {needed} gateways of this zone, and too few can take them now (group.copies_min)",
        cause=cause,
        retry_after_s=1,
    )


def _may_be_elsewhere() -> GatewaysAway:
    return GatewaysAway("the image's data may be at a gateway of this zone that is unreachable", retry_after_s=1)


def _mismatch(name: str, sha512: str, stored: Stored) -> GatewayError | None:
    return (
        None
        if sha512 == stored.sha512
        else PeerAway(name, "the SHA-512 of its copy differs from that of the data sent")
    )


class _Branch:
    """The stream that sends an arriving upload to one other gateway. If it fails or stalls, the upload continues."""

    def __init__(self, stores: ReplicatedStores, name: str, store: str, key: str, size: int | None) -> None:
        self.name = name
        self.has_begun = False
        self._pieces: asyncio.Queue[bytes | None] = asyncio.Queue(_PIECES_AHEAD_MAX)
        self._sending = asyncio.ensure_future(stores.send(name, store, key, self._body(), size))
        self._sending.add_done_callback(self._discard)

    @property
    def has_ended(self) -> bool:
        return self._sending.done()

    async def _body(self) -> AsyncIterator[bytes]:
        while (piece := await self._pieces.get()) is not None:
            yield piece

    def _discard(self, sending: asyncio.Future[str]) -> None:
        """Drop the buffered pieces once the request has ended, so that a waiting `take` returns, and log any
        failure.
        """
        while not self._pieces.empty():
            self._pieces.get_nowait()
        if not sending.cancelled() and sending.exception() is not None:
            logger.warning("copying an upload to another gateway failed: %s", sending.exception())

    async def take(self, piece: bytes | None, max_s: float) -> None:
        """Queue the next piece for sending, or None for the end. Abort this copy if the buffer stays full for
        `max_s`.
        """
        if self._sending.done():
            return
        try:
            async with asyncio.timeout(max_s):
                await self._pieces.put(piece)
        except TimeoutError:
            self.end()

    async def problem(self, stored: Stored) -> GatewayError | None:
        """Wait for the other gateway's response. Return None if it has synced exactly the `stored` data, else the
        error.
        """
        await asyncio.wait([self._sending])
        if self._sending.cancelled():
            return PeerAway(self.name, "it received the copy too slowly")
        try:
            return _mismatch(self.name, self._sending.result(), stored)
        except GatewayError as error:
            return error

    def end(self) -> None:
        """Cancel the request if it is still running. The other gateway discards an incomplete copy."""
        self._sending.cancel()


@dataclass(frozen=True, slots=True)
class _PeerFileReader:
    """A reader of the files below `path` at other gateways. It starts at the gateway `first`, and fails over to
    others.
    """

    peers: Peers
    path: str
    first: str

    async def read(self, key: str, start: int, end: int) -> AsyncGenerator[bytes]:
        problem: GatewayError = _may_be_elsewhere()
        for gateway in dict.fromkeys([self.first, *self.peers.linked()]):
            if start >= end:
                return
            try:
                async with aclosing(self.peers.read(gateway, f"{self.path}/{key}", start, end)) as body:
                    async for piece in body:
                        start += len(piece)
                        yield piece
            except PeerAway as error:
                problem = error
            except NotFound:
                continue
        if start < end:
            raise problem


def _cancel_later(queries: list[asyncio.Task[Any]]) -> None:
    """Give unneeded requests a grace period before cancelling them, because cancelling closes their TLS connections."""
    for task in queries:
        task.add_done_callback(_ignore_error)
        task.get_loop().call_later(_LATE_RESPONSE_MAX_S, task.cancel)


def _ignore_error(task: asyncio.Task[Any]) -> None:
    """Retrieve a finished task's exception, so that asyncio doesn't log it as unhandled."""
    if not task.cancelled():
        task.exception()
