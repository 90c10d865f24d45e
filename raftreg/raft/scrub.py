"""The scrub, which checks all rows of this peer's state for corruption: slowly in the background, or at full speed at
an operator's request.

The steps run between two ticks, on the owner's open transaction; no read transaction pins pages across them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import lmdb

from raftreg.config import Limits, Timing
from raftreg.model.status import (
    ScrubStatus,
)
from raftreg.raft.clock import now
from raftreg.raft.digests import Pass
from raftreg.storage.store import Store

logger = logging.getLogger(__name__)

# The check of an image reads a dozen scattered pages. If these are not in memory, a step ends after a few images.
_STEP_MAX_S = 0.01
_SLICE_ROWS = 10


class Scrubber:
    """Checks the state's rows for corruption in small steps.

    Call `tick` at least once per timer period. `found(message)` is called as soon as a step finds corruption.
    """

    def __init__(
        self,
        store: Store,
        *,
        begin_pass: Callable[[], Pass],
        found: Callable[[str], None],
        limits: Limits,
        timing: Timing,
    ) -> None:
        self._store = store
        self._begin_pass = begin_pass
        self._found = found
        self._limits = limits
        self._timing = timing
        self._pass: Pass | None = None
        self._generation = store.generation
        self._fast = False
        self._step_at = now() + timing.scrub_step_s
        self._finished_at: float | None = None
        self._findings: list[str] = []
        self.begun = self.finished = 0

    def start_fast_pass(self) -> int:
        """Start a full-speed scrub pass, unless one is running. Return the number of the pass."""
        if not (self._fast and self._pass is not None):
            self._drop()
            self._fast = True
            self._begin()
        self._step_at = now()
        return self.begun

    @property
    def hurries(self) -> bool:
        """Whether a full-speed pass is running, which takes a step in every `tick`."""
        return self._fast

    def tick(self) -> None:
        if now() < self._step_at:
            return
        if self._pass is None or self._store.generation != self._generation:
            self._begin()
        if self._step():
            self._finish()
        else:
            self._step_at = now() + (0.0 if self._fast else self._timing.scrub_step_s)

    def _begin(self) -> None:
        if self._pass is None:
            self.begun += 1
        self._pass = self._begin_pass()
        self._generation = self._store.generation
        self._store.watch_rows(self._pass.watch)

    def _drop(self) -> None:
        self._pass = None
        self._store.watch_rows(None)

    def _step(self) -> bool:
        """Check the next rows and report corruption. Return whether the pass is over, which a read error also
        causes.
        """
        running = self._pass
        limits = self._limits
        assert running is not None
        rows = limits.scrub_fast_step_rows if self._fast else limits.scrub_step_rows
        size = limits.scrub_fast_step_bytes if self._fast else limits.scrub_step_bytes
        known = len(running.findings)
        over = False
        end = now() + _STEP_MAX_S
        slices = range(0, rows, _SLICE_ROWS)
        try:
            for first in slices:
                over = running.step(self._store.view(), min(_SLICE_ROWS, rows - first), max(1, size // len(slices)))
                if over or now() >= end:
                    break
        except (lmdb.Error, ValueError) as error:
            running.findings.append(f"the rows cannot be read: {error!r}")
            over = True
        for sentence in running.findings[known:]:
            logger.critical("the scrub found corruption: %s", sentence)
        if len(running.findings) > known:
            self._found(f"a scrub found that {running.findings[0]}")
        return over

    def _finish(self) -> None:
        assert self._pass is not None
        logger.info(
            "scrub: pass %d checked %d rows and found %d problems",
            self.begun,
            self._pass.rows,
            len(self._pass.findings),
        )
        self._findings = self._pass.findings
        self._drop()
        self._fast = False
        self.finished = self.begun
        self._finished_at = now()
        self._step_at = now() + self._timing.scrub_pass_s

    def status(self) -> ScrubStatus:
        running = self._pass
        return {
            "running": running is not None,
            "fast": self._fast,
            "pass": self.begun,
            "rows": 0 if running is None else running.rows,
            "rows_total": self._store.state_rows(),
            "finished": self.finished,
            "finished_age_s": None if self._finished_at is None else now() - self._finished_at,
            "findings": list(running.findings if running is not None and running.findings else self._findings),
        }
