"""Makes a tick's changes durable: usually by one record in the write-ahead file, and now and then by a checkpoint.

A checkpoint commits LMDB with all pages that have changed since the last one. The peer handles nothing meanwhile, so
the work between two checkpoints is bounded: by time, by the time spent applying, and by the size of the file.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from raftreg.raft.clock import now
from raftreg.raft.engine import Core
from raftreg.raft.journal import Journal
from raftreg.raft.positions import Positions
from raftreg.raft.snapshots import Snapshots
from raftreg.service.problems import Problem
from raftreg.storage.store import Store

logger = logging.getLogger(__name__)

CHECKPOINT_PERIOD_S = 1.0
"""How long a change waits for its checkpoint. Other processes see a state that is about this old."""
# The time for which entries may be applied between two checkpoints. It bounds the changed pages, of which a small
# command may have thousands, and so the duration of a checkpoint, its memory, and the work after a restart.
_APPLYING_MAX_S = 0.05
REPAIR_SHOWN_S = 600.0
"""How long the status shows a repair of the write-ahead file. The alerts wait longer, so only repeated harm fires them.
"""


class Commits:
    """The disk commits of one Raft node. After any exception the process must stop.

    `term_on_disk` is the latest durable term. Any thread may read `is_checkpointing`.
    """

    def __init__(self, store: Store, journal: Journal, core: Core, positions: Positions, snapshots: Snapshots) -> None:
        self._store = store
        self._journal = journal
        self._core = core
        self._positions = positions
        self._snapshots = snapshots
        self._listeners: list[Callable[[float], None]] = []
        self._changed_at: float | None = None  # the first change since the last checkpoint
        self._applying_s = 0.0
        self._file_checked_at = now()
        self._harm: str | None = None
        self._repaired_at = 0.0
        self.problem = Problem("write-ahead file", logger, self._describe_repair, level=logging.DEBUG)
        self.term_on_disk = 0
        self.is_checkpointing = False

    def on_commit(self, listener: Callable[[float], None]) -> None:
        """Call `listener(seconds)` after every disk commit of either kind, with its duration."""
        self._listeners.append(listener)

    @property
    def is_checkpointed(self) -> bool:
        """Whether LMDB's file has every entry that this node has acknowledged or applied."""
        return self._changed_at is None

    @property
    def is_checkpoint_due(self) -> bool:
        if self._changed_at is None:
            return False
        return self._applying_s > _APPLYING_MAX_S or now() - self._changed_at > CHECKPOINT_PERIOD_S

    def begin(self) -> None:
        """Make a checkpoint, after which the write-ahead file is unnecessary, and begin to use that file anew."""
        self.end()
        self._store.begin_write_ahead()

    def end(self) -> None:
        """Make a checkpoint after which LMDB holds everything, and stop using the write-ahead file."""
        self._store.end_write_ahead()
        self.commit(checkpoint=True)

    def check_file(self) -> None:
        """Make a new write-ahead file if the one in use was harmed in any way. It looks once a second.

        Nothing is lost, because the checkpoint before that takes the records from memory.
        """
        if now() - self._file_checked_at < CHECKPOINT_PERIOD_S:
            return
        self._file_checked_at = now()
        if (harm := self._store.find_write_ahead_harm()) is not None:
            logger.warning("%s; making a new one", harm)
            self.begin()
            self._harm = harm
            self._repaired_at = now()

    def _describe_repair(self) -> str | None:
        if self._harm is None or now() - self._repaired_at > REPAIR_SHOWN_S:
            return None
        return (
            f"{self._harm}. This peer has made a new one, and has lost nothing. Find the program or the fault that "
            "changed it: a crash at that moment would have lost acknowledged writes here"
        )

    def record_apply(self, began_at: float) -> None:
        """Record that an entry was applied to the state, from the time `began_at` until now."""
        self._applying_s += now() - began_at
        if self._changed_at is None:
            self._changed_at = began_at

    def commit(self, *, checkpoint: bool = False) -> None:
        """Make the log, the term and the vote durable. With `checkpoint`, or if one is due, make the state durable
        too.
        """
        began_at = now()
        self._positions.flush()
        self._journal.flush(self._committed_index())
        checkpoint = checkpoint or self.is_checkpoint_due or not self._store.write_ahead()
        if checkpoint:
            self._checkpoint()
        elif self._changed_at is None:
            self._changed_at = began_at
        self.term_on_disk = self._core.term
        seconds = now() - began_at
        for listener in self._listeners:
            listener(seconds)
        if checkpoint:
            self._snapshots.after_commit()

    def _committed_index(self) -> int:
        """Return an index that is committed once this commit is durable. For a sole voter that is its whole log."""
        return self._journal.last_index if self._core.leads_alone else self._core.applied

    def _checkpoint(self) -> None:
        self.is_checkpointing = True
        self._store.commit()
        self.is_checkpointing = False
        self._changed_at = None
        self._applying_s = 0.0
