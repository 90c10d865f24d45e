"""The spool: the single snapshot file from which a leader serves lagging peers.

It is created on demand, and deleted when no peer has needed it for a while. A separate process writes it
(`snapshot_copy`), and peers are served from it while it is still being written.
"""

from __future__ import annotations

import logging
import os
import random
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from raftreg.config import Limits
from raftreg.raft.clock import now
from raftreg.raft.flow_control import SLOW_MESSAGE_BYTES
from raftreg.service.problems import Problem
from raftreg.storage.snapshot_copy import CopyProcess
from raftreg.storage.snapshot_file import (
    CheckedRows,
    Chunk,
    Content,
    Malformed,
    check,
    copy_to_spool,
    frame_end,
    read_chunk,
    unchecked_rows,
)
from raftreg.storage.store import Store
from raftreg.storage.view import DamagedRecord, View

logger = logging.getLogger(__name__)

# The retry interval when the disk is too full for a copy. The check is cheap, and if the majority needs the lagging
# peer, no write is committed until the copy is sent.
_FULL_DISK_RETRY_S = 1.0


@dataclass
class Spool:
    """The snapshot file from which a leader serves lagging peers. Its chunks may be sent before it is `complete`.

    `index` is the snapshot's log index, or 0 until the header is written. `offsets` are the file positions of the
    chunks read so far and of the next one, for resuming a transfer.
    """

    path: Path
    since: float
    copy: CopyProcess | None = None
    used_at: float = 0.0
    index: int = 0
    snapshot_id: bytes = b""
    complete: bool = False
    failed: bool = False
    offsets: list[int] = field(default_factory=lambda: [0])

    @property
    def copying(self) -> bool:
        return not self.complete and not self.failed

    def can_resume_at(self, sequence: int) -> bool:
        """Return whether the position of the chunk number `sequence` is known."""
        return 0 <= sequence < len(self.offsets)

    def read_header(self) -> None:
        """Set `index` and `snapshot_id` as soon as the header is written. Raises Malformed, OSError."""
        if self.index or not self.path.exists():
            return
        with self.path.open("rb") as file:
            if frame_end(file, self.path.stat().st_size) is None:
                return
            first = read_chunk(file)
        assert first is not None
        content = Content(first)
        self.index = content.index
        self.snapshot_id = content.snapshot_id

    def remove(self) -> None:
        if self.copy is not None:
            self.copy.end()
        self.path.unlink(missing_ok=True)


class SpoolReader:
    """Reads the chunks of the leader's snapshot file in order, for one lagging peer."""

    def __init__(self, spool: Spool, sequence: int = 0) -> None:
        """Open the snapshot file at chunk `sequence`, to resume a transfer. If that chunk's offset is unknown, start at
        the first chunk.
        """
        self.spool = spool
        self._file: BinaryIO = spool.path.open("rb")
        if spool.can_resume_at(sequence):
            self._file.seek(spool.offsets[sequence])

    def take(self) -> tuple[Chunk, bool] | None:
        """Return the next chunk and whether it is the last, or None if it is not written yet. Raises Malformed,
        OSError.

        The newest chunk of an incomplete copy is held back, since it is not known whether it is the last.
        """
        complete = self.spool.complete
        written = os.fstat(self._file.fileno()).st_size
        end = frame_end(self._file, written)
        if end is None or (end == written and not complete):
            if complete:
                raise Malformed("the snapshot file ends before its trailer")
            return None
        chunk = read_chunk(self._file)
        assert chunk is not None
        check(chunk)  # the receiver would refuse a corrupt chunk and request it again, forever
        if chunk.sequence + 1 == len(self.spool.offsets) and end < written:
            self.spool.offsets.append(end)
        return chunk, end == written

    def close(self) -> None:
        self._file.close()


class SpoolKeeper:
    """Creates the leader's snapshot file (the spool) on demand, monitors the copying, and deletes the unused file.

    `trouble` is why the last copy failed, and `damage` is the corruption that a copy has found in this peer's own data.
    `applied_index(view)` returns the log index that a state has applied. With `threaded=False`, for simulations, or
    without `copy_module` the state is copied within `after_commit`. `on_end` is called before the file of a spool is
    deleted.
    """

    def __init__(
        self,
        store: Store,
        limits: Limits,
        *,
        applied_index: Callable[[View], int],
        on_end: Callable[[], None],
        threaded: bool,
        checked_rows: CheckedRows = unchecked_rows,
        copy_module: str | None = None,
    ) -> None:
        self._store = store
        self._limits = limits
        self._applied_index = applied_index
        self._on_end = on_end
        self._threaded = threaded
        self._directory = store.data_dir / "spool"
        self._spool: Spool | None = None
        self._wanted_chunk_bytes: int | None = None  # None: no copy is wanted
        self._not_before = float("-inf")
        self._removal: threading.Thread | None = None
        self._checked_rows = checked_rows
        self._copy_module = copy_module
        self.problem = Problem("snapshot copy", logger, level=logging.ERROR)
        self.damage: str | None = None
        self._directory.mkdir(exist_ok=True)
        for leftover in self._directory.iterdir():
            if not leftover.is_dir():  # a disk of its own has lost+found
                leftover.unlink()

    def ready(self, first_index: int, *, for_slow_link: bool = False) -> Spool | None:
        """Return the snapshot file, if there is one that is recent enough: the log, which begins at `first_index`, must
        reach back to the snapshot's index.

        Otherwise return None, and request a new copy unless one is starting or has just failed. A copy `for_slow_link`
        has small chunks.
        """
        spool = self._spool
        if spool is not None and not spool.failed:
            if spool.index == 0:
                return None
            if spool.index >= first_index:
                return spool
        # There is none, it failed, or it is so old that its reader would need another snapshot at once.
        if now() >= self._not_before:
            chunk_bytes = self._wanted_chunk_bytes or self._limits.snapshot_chunk_bytes
            self._wanted_chunk_bytes = min(chunk_bytes, SLOW_MESSAGE_BYTES) if for_slow_link else chunk_bytes
            self._store.want_commit()
        return None

    def use(self, snapshot_id: bytes) -> Spool | None:
        """Return the file of this snapshot and postpone its deletion, or return None if this peer doesn't have it."""
        spool = self._spool
        if spool is None or spool.index == 0 or spool.snapshot_id != snapshot_id:
            return None
        spool.used_at = now()
        return spool

    def after_commit(self) -> None:
        """Start copying the state to a snapshot file, if one was requested. Call it right after a checkpoint, so that
        state and log agree.
        """
        chunk_bytes = self._wanted_chunk_bytes
        if chunk_bytes is None:
            return
        self._wanted_chunk_bytes = None
        index = self._applied_index(self._store.view())
        if index < 2:
            return
        self.drop()
        missing = self._store.used_bytes() + self._limits.disk_reserve_bytes - self._store.free_disk_bytes()
        if missing > 0:
            why = f"the disk lacks {missing / 1e6:,.0f} MB for the copy of a snapshot that a peer waits for"
            self.fail(why, retry_s=_FULL_DISK_RETRY_S)
            return
        spool = self._spool = Spool(self._directory / f"{index}-{random.randbytes(4).hex()}", now())
        if self._threaded and self._copy_module is not None:
            self._copy_in_subprocess(spool, self._copy_module, chunk_bytes)
        else:
            self._copy_inline(spool, index, chunk_bytes)

    def _copy_in_subprocess(self, spool: Spool, module: str, chunk_bytes: int) -> None:
        try:
            spool.copy = CopyProcess(
                self._store.data_dir,
                spool.path,
                module=module,
                chunk_bytes=chunk_bytes,
                reader_max_s=self._limits.snapshot_reader_max_s,
            )
        except OSError as error:
            self.fail(f"cannot start the process that copies a snapshot: {error}")

    def _copy_inline(self, spool: Spool, index: int, chunk_bytes: int) -> None:
        limits = self._limits
        reader = self._store.begin_read()
        try:
            copy_to_spool(
                reader,
                index,
                spool.path,
                chunk_bytes,
                limits.snapshot_reader_max_s,
                checked_rows=self._checked_rows,
            )
            spool.read_header()
            self._mark_complete(spool)
        except DamagedRecord as error:
            self._found_damage(str(error))
        except Exception as error:
            self.fail(f"copying a snapshot failed: {error!r}")
        finally:
            reader.close()

    def follow(self, in_use: bool) -> None:
        """Poll the process that writes the snapshot file, or delete a file that was unused for `snapshot_resume_s`.
        Call it once per tick.
        """
        spool = self._spool
        if spool is None:
            return
        if spool.copy is not None:
            self._follow_copy(spool, spool.copy)
        elif in_use:
            spool.used_at = now()
        elif now() - spool.used_at > self._limits.snapshot_resume_s:
            self.drop()

    def _follow_copy(self, spool: Spool, copy: CopyProcess) -> None:
        succeeded = copy.succeeded()
        try:
            if copy.damaged:
                self._found_damage("the rows are not what was written")
                return
            if succeeded is False:
                raise OSError("the copying process ended early; see its messages earlier in the log")
            spool.read_header()
        except (Malformed, OSError) as error:
            self.fail(f"copying a snapshot failed: {error}")
            return
        if succeeded:
            self._mark_complete(spool)

    def _mark_complete(self, spool: Spool) -> None:
        spool.copy = None
        spool.complete = True
        spool.used_at = now()
        self.problem.clear()
        logger.info("copied a snapshot of index %d in %.1f s", spool.index, now() - spool.since)

    def fail(self, why: str, retry_s: float | None = None) -> None:
        """Record why the snapshot copy failed, and delete its file. A waiting peer triggers a new copy after `retry_s`,
        by default `snapshot_retry_s`.
        """
        self.problem.set(why)
        self._not_before = now() + (self._limits.snapshot_retry_s if retry_s is None else retry_s)
        self.drop()

    def _found_damage(self, what: str) -> None:
        """Record that copying found the state corrupt, and discard the copy. The waiting peer gets its snapshot from
        another leader.
        """
        self.damage = f"a copy of it for another peer failed: {what}"
        self.fail(self.damage)

    def drop(self) -> None:
        """Delete the snapshot file, and stop the process that may still be writing it."""
        spool = self._spool
        self._spool = None
        if spool is None:
            return
        self._on_end()
        if self._threaded:
            # Deleting a file of gigabytes takes the file system long.
            self._removal = threading.Thread(target=spool.remove, name="remove-snapshot")
            self._removal.start()
        else:
            spool.remove()

    def close(self) -> None:
        """Stop writing the snapshot file, and wait until it is deleted."""
        self.drop()
        if self._removal is not None:
            self._removal.join()
