"""The leader's task that writes old tombstones to archive files, and deletes their rows once the voters have the files.

A pass reads all tombstones, and keeps nothing in the state: after an interruption, the next pass puts the remaining
tombstones into a new file.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import cast

from raftreg import errors
from raftreg.archive.file import Writer, digest_of
from raftreg.peer.archive_keeper import ArchiveKeeper
from raftreg.peer.peer import Peer
from raftreg.peer.voter_changes import VoterChanges
from raftreg.service.backoff import Backoff
from raftreg.service.problems import Problem
from raftreg.service.workers import Delays, Due, Worker
from raftreg.state.context import Context
from raftreg.state.encoding.tables import NUMBER_MAX
from raftreg.state.history import archived, archiving
from raftreg.state.history.archived import File
from raftreg.state.limits import CONFIRMATIONS_MAX
from raftreg.state.schema import ArchiveChanged, Command

logger = logging.getLogger(__name__)

_CHECK_PERIOD_S = 1.0
# Each pass ends with a small file. A short `archive_after_s` shortens the pause only while there are few files.
_PAUSE_S = 6 * 3600.0
_FEW_FILES = 1000
_RETRY_MAX_S = 600.0
_COPIES_LATE_S = 60.0
# Clients go first: a pass takes about a quarter of the event loop.
_READ_PAUSE_S = 0.005
_MOVE_PAUSE_S = 0.02
_REMOVAL_CHECKS = 10
_REMOVAL_CHECK_PERIOD_S = 0.3


class Archiver:
    """Moves the tombstones of deleted images from the database into archive files while this peer leads."""

    def __init__(self, peer: Peer, keeper: ArchiveKeeper) -> None:
        self._peer = peer
        self._keeper = keeper
        self.problem = Problem("archiving", logger, lambda: self._blocked if peer.raft.is_leader else None)
        self._blocked: str | None = None

    def _report_blocked(self, reason: object) -> None:
        self._blocked = f"archiving is blocked, so deleted images stay in the database: {reason}"

    def worker(self) -> Worker:
        """Return the worker that runs archive passes periodically while this peer leads."""
        return Worker(
            self._archive_if_leading,
            _CHECK_PERIOD_S,
            waits_first=True,
            retry_on=(errors.RegistryError, OSError),
            retry=Delays(_CHECK_PERIOD_S, _RETRY_MAX_S),
        )

    async def _archive_if_leading(self) -> Due | None:
        peer = self._peer
        if not peer.raft.is_leader:
            return None
        try:
            await self.run_pass(peer.time.now_us() - int(min(peer.limits.archive_after_s * 1e6, NUMBER_MAX)))
        except OSError as error:
            self._report_blocked(error)
            raise
        except errors.RegistryError:
            self._blocked = None
            raise
        self._blocked = None
        has_few = self._keeper.status()["files"] < _FEW_FILES
        pause_s = min(_PAUSE_S, peer.limits.archive_after_s / 8) if has_few else _PAUSE_S
        return Due(_CHECK_PERIOD_S + pause_s)

    async def run_pass(self, until_us: int) -> None:
        """Expire old archive files, and move the tombstones that are due into new ones. Only images whose deletion was
        confirmed by `until_us` can be due.

        Raises RegistryError, OSError.
        """
        await self._expire()
        after: int | None = 0
        while after is not None:
            writer = Writer()
            steps = []
            while after is not None and not writer.is_full:
                self._require_leadership()
                due, after = archiving.find_due(self._peer.reads.view(), after, until_us)
                if due:
                    await asyncio.to_thread(writer.add, due)
                    steps.append(([image.number for image in due], [image.checksum for image in due]))
                await asyncio.sleep(_READ_PAUSE_S)
            if steps:
                await self._move(await asyncio.to_thread(writer.finish), steps)

    async def _expire(self) -> None:
        view = self._peer.reads.view()
        keep_s = int(min(self._peer.limits.history_keep_s, NUMBER_MAX))
        age_us = Context(view).age_us
        expired = [file.serial for file in archived.files(view) if archiving.is_expired(file, age_us, keep_s)]
        for start in range(0, len(expired), CONFIRMATIONS_MAX):
            serials = expired[start : start + CONFIRMATIONS_MAX]
            await self._propose({"op": "expire_archive", "serials": serials, "history_keep_s": keep_s})

    async def _move(self, data: bytes, steps: list[tuple[list[int], list[int]]]) -> None:
        digest = await asyncio.to_thread(digest_of, data)
        serial = (await self._propose({"op": "add_archive_file", "digest": digest, "size": len(data)}))["serial"]
        file = File(serial, digest, len(data))
        await self._keeper.store(file, data)
        await self._wait_until_copied(file)
        for numbers, checksums in steps:
            await self._propose({"op": "archive_images", "serial": serial, "numbers": numbers, "checksums": checksums})
            await asyncio.sleep(_MOVE_PAUSE_S)
        logger.info(
            "archive: moved the records of %d deleted images to file %s",
            sum(len(numbers) for numbers, _ in steps),
            file.name,
        )

    async def _wait_until_copied(self, file: File) -> None:
        """Wait until a majority of the voters has an archive file, including every connected voter: each may become the
        only survivor.
        """
        raft = self._peer.raft
        began = time.monotonic()
        pause = Backoff(0.05, 10.0)
        while True:
            self._require_leadership()
            if not await self._keeper.holds(file):
                raise OSError(f"archive file {file.name} was not read back as it was written")
            asked = [name for name in raft.status.voters if name != raft.name and raft.is_connected(name)]
            lacking = [name for name in asked if not await self._keeper.is_held_by(name, file)]
            voters = set(raft.status.voters)
            if not lacking and 2 * len(voters & {raft.name, *asked}) > len(voters):
                self._blocked = None
                return
            if lacking and time.monotonic() - began > _COPIES_LATE_S:
                self._report_blocked(
                    f"archive file {file.name} has not reached {', '.join(sorted(lacking))}; check the disk there, "
                    "and that the voters reach each other at the URLs of api.peers"
                )
            await asyncio.sleep(pause.next_s())

    def _require_leadership(self) -> None:
        if not self._peer.raft.is_leader:
            raise errors.NotLeader(self._peer.raft.leader)

    async def _propose(self, command: Command) -> ArchiveChanged:
        (result,) = await self._peer.proposer.propose([command])
        if "error" in result:
            raise errors.refusal(result["error"])
        return cast(ArchiveChanged, result["ok"])


class GuardedVoterChanges(VoterChanges):
    """Membership changes that don't remove a connected voter or learner while the leader may need its archive files.

    New voters have the log long before the archive, and replacing all voters in a row must not lose it.
    """

    def __init__(self, peer: Peer, keeper: ArchiveKeeper) -> None:
        super().__init__(peer)
        self._keeper = keeper

    async def remove(self, name: str) -> None:
        """Remove a voter or learner from the cluster. Raise Conflict if it is connected and may have archive files
        that this leader lacks.
        """
        raft = self._raft
        for _ in range(_REMOVAL_CHECKS):
            is_other_peer = name != raft.name and name in raft.members.effect.members
            can_give = raft.is_leader and is_other_peer and raft.status.is_linked(name)
            count = await self._keeper.needed_from(name) if can_give else 0
            if not count:
                return await super().remove(name)
            await asyncio.sleep(_REMOVAL_CHECK_PERIOD_S)
        raise errors.Conflict(
            f"the leader {raft.name} lacks {count} archive files that {name} may have; repeat this when "
            f"`raftreg status` shows none as missing, or stop {name} to remove it anyway"
        )
