"""Keeps a peer's archive files in line with the list in its state: fetches, verifies, deletes and reads them.

Files are transferred over the HTTP API of the voters. It makes no difference whether a peer is new, rejoined, restored
or an observer, or has a corrupt file: it fetches the missing files, and until then requests single records from the
others.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import random
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from raftreg import errors
from raftreg.archive.directory import Directory, matches
from raftreg.archive.file import Damaged
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt, Requests
from raftreg.model.status import (
    ArchiveStatus,
)
from raftreg.peer.peer import Peer
from raftreg.protocol import wire
from raftreg.service.backoff import Backoff
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker, Workers
from raftreg.state.encoding.tables import unpack
from raftreg.state.history import archived
from raftreg.state.history.archived import File, Totals
from raftreg.state.history.archiving import Record

logger = logging.getLogger(__name__)

_Done = TypeVar("_Done")

_CHECK_PERIOD_S = 1.0
# The scrub verifies one file in this time. With a million deletes a day, all files take a week.
_SCRUB_STEP_S = 60.0
# Fetch at most 12.5 MiB/s, to leave most of the bandwidth to log replication.
_PIECE_BYTES = 256 * 1024
_PIECE_PAUSE_S = 0.02
_REQUEST_TIMEOUT_S = 30.0
_RECORD_TIMEOUT_S = 2.0
_THREADS_MAX = 3  # each may hold a whole file


class ArchiveKeeper:
    """Stores, fetches and verifies this peer's archive files, which hold the records of deleted images."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._directory = Directory(peer.config.data_dir)
        tls = peer.holder.api_client_context(observers=False) if peer.config.api_tls else None
        # Requests name their endpoint, since the voters change.
        self._requests = Requests([f"{'https' if tls else 'http'}://{peer.config.api_listen}"], ssl=tls, adaptive=True)
        self._threads = asyncio.Semaphore(_THREADS_MAX)
        self._wake = asyncio.Event()
        self._hurry = asyncio.Event()
        self._totals = Totals()
        self._files: list[File] = []
        self._held: set[int] = set()  # serial numbers of the files on this disk
        self._lacking: dict[str, set[str]] = {}  # by missing file: the peers that lack it too
        self._missing_reason = "it is fetching them"
        self._damaged = 0
        self.problem = Problem("archive files", logger, self._describe_problem)
        self._is_fetch_wanted = False
        self._fetched_totals = Totals()
        self._fetch_retry = Backoff(_CHECK_PERIOD_S, _SCRUB_STEP_S)
        self._fetch_due_at = 0.0
        self._is_scrub_wanted = False
        self._scrub_position = random.getrandbits(30)  # so that restarts leave out no file for ever

    def workers(self) -> Workers:
        """Return the workers that fetch missing archive files, and verify the stored ones."""
        return {
            "archive files": Worker(self._fetch_if_due, _CHECK_PERIOD_S, self._wake),
            "archive scrub": Worker(self._scrub, _SCRUB_STEP_S, self._hurry, waits_first=True),
        }

    async def close(self) -> None:
        await self._requests.close()

    async def _in_thread(self, work: Callable[..., _Done], *arguments: Any) -> _Done:
        async with self._threads:
            return await asyncio.to_thread(work, *arguments)

    # -- own files ------------------------------------------------------------------------------------------------

    async def store(self, file: File, data: bytes) -> None:
        """Write an archive file durably. It may use half of the disk's reserve, since archiving frees database pages.
        Raises OSError.
        """
        if self._peer.store.free_disk_bytes() - len(data) < self._peer.limits.disk_reserve_bytes // 2:
            raise OSError(f"the disk of {self._peer.name} has no free space for archive files")
        await self._in_thread(self._directory.write, file.name, data)
        self._held.add(file.serial)

    async def holds(self, file: File) -> bool:
        """Read a whole archive file, and return whether it is intact and durable. If it isn't, it is fetched again in
        the background.
        """
        try:
            await self._in_thread(self._directory.read, file.name)
            await self._in_thread(self._directory.sync)
        except OSError as error:
            if isinstance(error, Damaged) or error.errno in (errno.EIO, errno.EACCES):
                logger.error(
                    "archive file %s is corrupt or unreadable, and will be fetched from another peer: %s",
                    file.name,
                    error,
                )
                with suppress(OSError):
                    await self._in_thread(self._directory.mark_corrupt, file.name)
                    self._damaged += 1
            elif not isinstance(error, FileNotFoundError):
                logger.error("an archive file cannot be read: %s", error)
            # Not for a file that is known to be missing: two peers that lack it would wake each other for ever.
            if file.serial in self._held or file.serial > self._totals.added:
                self._held.discard(file.serial)
                self._fetch_soon()
            return False
        return True

    async def piece(self, file: File, offset: int) -> bytes:
        """Return up to `_PIECE_BYTES` of an archive file from `offset`; the result is empty at its end. Raises
        OSError.
        """
        return await self._in_thread(self._directory.piece, file.name, min(offset, file.size), _PIECE_BYTES)

    async def own_record(self, file: File, number: int) -> bytes | None:
        """Return the packed record of image `number` from this peer's copy of an archive file, or None if it can't be
        read.
        """
        with suppress(OSError):
            if record := await self._in_thread(self._directory.record, file.name, number):
                return record
        await self.holds(file)
        return None

    async def record(self, number: int) -> Record | None:
        """Return the record of an archived image, or None if it has expired. Raises Unavailable if neither this peer
        nor another can provide it.
        """
        view = self._peer.reads.view()
        file = archived.get_file(view, archived.serial_of(view, number))
        if file is None:
            return None
        packed = await self.own_record(file, number)
        others = self._others()
        while packed is None and others:
            with suppress(errors.RegistryError):
                packed = (await self._request(others.pop(0), file, _RECORD_TIMEOUT_S, number=number))["data"]
        if packed is None:
            raise errors.Unavailable(
                f"image {number} was deleted, and no reachable peer has its archive file {file.name}; "
                "see `raftreg status`"
            )
        return Record(*unpack(packed))

    # -- other peers ----------------------------------------------------------------------------------------------

    def _others(self) -> list[str]:
        """Return the other voters and learners in the order in which to request archive files from them: connected
        voters first, and among those the leader last.
        """
        raft = self._peer.raft
        names = self._peer.addresses.api().keys() - {self._peer.name}
        return sorted(names, key=lambda name: (not raft.is_connected(name), name == raft.leader, name))

    async def _request(
        self, name: str, file: File, timeout_s: float = _REQUEST_TIMEOUT_S, **query: int
    ) -> dict[str, Any]:
        url = self._peer.addresses.api().get(name)
        if url is None:
            raise errors.Unreachable(f"api.peers has no URL of {name}")
        endpoint = Endpoint(url.rstrip("/"))
        parameters = [(key, str(value)) for key, value in query.items()]
        path = f"{wire.PREFIX}/archive/{file.name}"
        attempt = Attempt("GET", path, parameters, None, dict(self._requests.headers), is_single=True)
        answer = await self._requests.once(attempt, endpoint, timeout_s)
        if endpoint.name != name:
            raise errors.Unreachable(f"{endpoint.name} responds at {url}, not {name}; correct api.peers")
        return answer

    async def is_held_by(self, name: str, file: File) -> bool:
        """Return whether another peer confirms that it has an intact copy of an archive file."""
        try:
            await self._request(name, file)
        except errors.RegistryError:
            return False
        return True

    async def needed_from(self, name: str) -> int:
        """Return how many archive files are missing here that the peer `name` may have."""
        with suppress(OSError):  # then all files count as missing
            await self._refresh_files()
        return sum(name not in self._lacking.get(file.name, ()) for file in self._missing())

    # -- fetching -------------------------------------------------------------------------------------------------

    def _fetch_soon(self) -> None:
        self._is_fetch_wanted = True
        self._wake.set()

    async def _fetch_if_due(self) -> None:
        """Fetch the missing files at once after a change, and otherwise with backoff."""
        totals = archived.totals(self._peer.reads.view())
        if self._is_fetch_wanted or totals != self._fetched_totals:
            self._is_fetch_wanted = False
            self._fetched_totals = totals
            self._fetch_retry.reset()
            self._fetch_due_at = 0.0
        if totals.added and time.monotonic() >= self._fetch_due_at:
            try:
                await self._refresh_files()
                await self._fetch_missing()
            except OSError as error:
                logger.error("cannot update this peer's archive files: %s", error)
                self._missing_reason = str(error)
            self._fetch_due_at = time.monotonic() + self._fetch_retry.next_s()

    async def _refresh_files(self) -> None:
        """Reload the list of archive files from the state, clean up the directory, and record which files are
        present.
        """
        view = self._peer.reads.view()
        totals = archived.totals(view)
        files = archived.files(view)
        held: set[int] = set()
        try:
            if totals.added:
                held = await self._in_thread(self._directory.collect_garbage, files, totals.added)
        finally:
            self._totals = totals
            self._files = files
            self._held = held
            self._lacking = {
                file.name: self._lacking.get(file.name, set()) for file in files if file.serial not in held
            }

    async def _fetch_missing(self) -> None:
        """Fetch the missing archive files from other peers, the newest first, since the leader may wait for that file.

        A long run restarts periodically, because the leader may not have stored the newest file yet when it was
        requested.
        """
        again_at = time.monotonic() + _SCRUB_STEP_S
        sources = self._others()
        self._missing_reason = "it is fetching them"
        why = "no other peer has them: take them from a backup (see the guide)"
        for file in [file for file in reversed(self._files) if file.serial not in self._held]:
            for name in list(sources):
                try:
                    await self._fetch(name, file)
                except errors.NotFound:
                    self._lacking.setdefault(file.name, set()).add(name)
                except errors.RegistryError as error:
                    sources.remove(name)
                    why = error.message
                else:
                    if self._is_fetch_wanted or time.monotonic() > again_at:
                        self._fetch_soon()
                        return
                    break
        self._missing_reason = why

    async def _fetch(self, name: str, file: File) -> None:
        await self._request(name, file)  # makes that peer verify its copy
        self._lacking.get(file.name, set()).discard(name)
        pieces = []
        offset = 0
        while offset < file.size:
            piece = (await self._request(name, file, offset=offset))["data"]
            if not piece:
                break
            pieces.append(piece)
            offset += len(piece)
            await asyncio.sleep(_PIECE_PAUSE_S)
        data = b"".join(pieces)
        if not await self._in_thread(matches, file.name, data):
            raise errors.Unavailable(f"{name} has sent a corrupt copy of {file.name}")
        await self.store(file, data)

    # -- scrub and status -----------------------------------------------------------------------------------------

    def start_full_scrub(self) -> None:
        """Start verifying all archive files. `status` reports `scrubbing` until that is done."""
        self._is_scrub_wanted = True
        self._hurry.set()

    async def _scrub(self) -> None:
        """Verify the next archive file, or all of them after `start_full_scrub`."""
        if self._is_scrub_wanted:
            with suppress(OSError):  # then all files count as missing
                await self._refresh_files()
            for file in self._files:
                await self._verify(file)
            self._is_scrub_wanted = False
        elif self._files:
            self._scrub_position = (self._scrub_position + 1) % len(self._files)
            await self._verify(self._files[self._scrub_position])

    async def _verify(self, file: File) -> None:
        if not await self.holds(file):
            with suppress(OSError):
                if await self._in_thread(self._directory.reinstate, file.name):
                    self._held.add(file.serial)

    def _missing(self) -> list[File]:
        return [file for file in self._files if file.images and file.serial not in self._held]

    def status(self) -> ArchiveStatus:
        return {
            "images": self._totals.images,
            "files": len(self._files),
            "bytes": sum(file.size for file in self._files),
            "missing": len(self._missing()),
            "damaged": self._damaged,
            "scrubbing": self._is_scrub_wanted,
        }

    def _describe_problem(self) -> str | None:
        if not (missing := self._missing()):
            return None
        return (
            f"{self._peer.name} lacks {len(missing)} of its archive files, such as {missing[0].name}; "
            f"{self._missing_reason}"
        )
