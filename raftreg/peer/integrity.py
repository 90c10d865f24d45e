"""Access to a peer's checks for corruption: digest comparisons, the scrub, and their findings."""

from __future__ import annotations

from typing import Any

from raftreg.model.status import (
    IntegrityStatus,
)
from raftreg.raft.node import RaftNode
from raftreg.raft.scrub import Scrubber
from raftreg.service.problems import messages_of


class Integrity:
    """The integrity checks of one peer, for the API. `scrubber` is None for a state without a digest."""

    def __init__(self, raft: RaftNode, scrubber: Scrubber | None) -> None:
        self._raft = raft
        self._scrubber = scrubber

    def tick(self) -> None:
        """Continue the scrub, which checks the state's rows for corruption. Call it between ticks, once per
        `tick_s`.
        """
        if self._scrubber is not None:
            self._scrubber.tick()

    @property
    def hurries(self) -> bool:
        """Whether a full-speed scrub, requested by an operator, is running."""
        return self._scrubber is not None and self._scrubber.hurries

    def status(self) -> IntegrityStatus:
        return {
            "digest": self._raft.digests.status(),
            "scrub": None if self._scrubber is None else self._scrubber.status(),
            "damage": self._raft.damage.found,
        }

    def report(self, wanted: int | None = None) -> dict[str, Any]:
        """Return this peer's recorded state digests by log index, with its integrity status.

        The digest at a future index `wanted` is recorded when that entry is applied, unless too many such requests
        wait. Call again to get it.
        """
        digests = self._raft.digests
        if wanted is not None:
            digests.want(wanted)
        known = digests.noted()
        current = digests.now()
        if current is not None:
            known[self._raft.applied] = current
        return {
            "name": self._raft.name,
            "role": self._raft.role,
            "term": self._raft.term,
            "applied": self._raft.applied,
            "version": digests.version,
            "digests": {str(index): digest for index, digest in known.items()},
            "errors": self._errors(),
            **self.status(),
        }

    def _errors(self) -> list[str]:
        """Return the corruption of this peer's data, and any harm to its write-ahead file that is not repaired yet."""
        raft = self._raft
        errors = messages_of([raft.damage.problem, raft.recovery.loss])
        if (harm := raft.store.find_write_ahead_harm()) is not None:
            errors.append(f"{harm}. This peer makes a new one within seconds: verify again")
        return errors

    def scrub(self) -> int | None:
        """Start a full-speed scrub of all rows, unless one is running. Return the pass number, which `status` later
        reports as finished, or None if there is no scrubber.
        """
        return None if self._scrubber is None else self._scrubber.start_fast_pass()
