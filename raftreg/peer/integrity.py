"""Whether the data of one peer are sound: digests, scrub and known damage."""

from __future__ import annotations

from typing import Any

from raftreg.raft.node import RaftNode
from raftreg.raft.scrub import Scrubber


class Integrity:
    """The integrity checks of one peer, for the API. `scrubber` is None for a state without a digest."""

    def __init__(self, raft: RaftNode, scrubber: Scrubber | None) -> None:
        self._raft = raft
        self._scrubber = scrubber

    def tick(self) -> None:
        """Continue the scrub. Call it between two ticks, once per `tick_s`."""
        if self._scrubber is not None:
            self._scrubber.tick()

    @property
    def hurries(self) -> bool:
        """Whether an operator waits for the scrub."""
        return self._scrubber is not None and self._scrubber.hurries

    def status(self) -> dict[str, Any]:
        return {
            "digest": self._raft.digests.status(),
            "scrub": None if self._scrubber is None else self._scrubber.status(),
            "damage": self._raft.damage.found,
        }

    def errors(self) -> list[str]:
        return self._raft.damage.errors()

    def report(self, wanted: int | None = None) -> dict[str, Any]:
        """The noted digests by index. The digest at a later index, `wanted`, is noted when it is reached; ask again
        then."""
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
            "errors": self.errors(),
            **self.status(),
        }

    def scrub(self) -> int | None:
        """Read all rows now. Returns the number of the pass, which `status` shows as finished at its end."""
        return None if self._scrubber is None else self._scrubber.hurry()
