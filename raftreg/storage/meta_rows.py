"""The rows with fixed keys in a store's database `meta`: Raft's hard state, and what a peer knows about the voters."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, cast

from raftreg.storage.identity import RECOVERING, Identity
from raftreg.storage.records import Position

GENERATION = b"generation"
GARBAGE = b"garbage"
WRITE_AHEAD_MARK = b"write_ahead"
_HARD_STATE = b"hard_state"
_COMMIT_INDEX = b"commit_index"
_RECOVERED = b"recovered"
_POSITIONS = b"positions"
_DAMAGE = b"damage"
_VOTERS_MET = b"voters_met"
_MEMBERS = b"members"
_REMOVED = b"removed"
_LEVEL_SCHEDULE = b"level_schedule"

WRITTEN_AHEAD = frozenset((_HARD_STATE, _COMMIT_INDEX, _POSITIONS))
"""The rows that may become durable in the write-ahead file. They don't depend on the state; others need a
checkpoint.
"""


class MetaRows(ABC):
    """The typed accessors of the rows in `meta`, as a base class of `Store`, which stores them."""

    identity: Identity

    @abstractmethod
    def _get_packed(self, key: bytes, default: Any) -> Any: ...

    @abstractmethod
    def _put_packed(self, key: bytes, value: Any) -> None: ...

    @abstractmethod
    def _delete_row(self, key: bytes) -> None: ...

    @abstractmethod
    def want_commit(self) -> None: ...

    def hard_state(self) -> tuple[int, str | None]:
        """Return the current term, and the name of the peer voted for in it or None."""
        term, vote = self._get_packed(_HARD_STATE, (0, None))
        return int(term), cast("str | None", vote)

    def put_hard_state(self, term: int, vote: str | None) -> None:
        self._put_packed(_HARD_STATE, (term, vote))

    def commit_index(self) -> int:
        return int(self._get_packed(_COMMIT_INDEX, 1))

    def put_commit_index(self, index: int) -> None:
        self._put_packed(_COMMIT_INDEX, index)

    def recovering(self) -> bool:
        return bool(self._get_packed(RECOVERING, False))

    def put_recovering(self, recovering: bool) -> None:
        if recovering:
            self._put_packed(RECOVERING, True)
        else:
            self._delete_row(RECOVERING)
        self.want_commit()

    def voters_met(self) -> tuple[int, int, int] | None:
        """Return the (term, log term, log index) that limits this voter's votes after an offline change of voters.

        Return None if none is stored for the current epoch and generation; see `raftreg.raft.voter_set`.
        """
        row = self._get_packed(_VOTERS_MET, None)
        if row is None or tuple(row[0]) != (self.identity.epoch, self.identity.membership_generation):
            return None
        return int(row[1]), int(row[2]), int(row[3])

    def put_voters_met(self, term: int, log_term: int, log_index: int) -> None:
        epoch_and_generation = (self.identity.epoch, self.identity.membership_generation)
        self._put_packed(_VOTERS_MET, (epoch_and_generation, term, log_term, log_index))
        self.want_commit()

    def members(self) -> bytes | None:
        """Return the last committed membership in encoded form, or None if no log entry has ever changed it. It is
        outdated if an offline change of voters or a new epoch has followed.
        """
        return cast("bytes | None", self._get_packed(_MEMBERS, None))

    def put_members(self, encoded: bytes) -> None:
        self._put_packed(_MEMBERS, encoded)
        self.want_commit()

    def removed(self) -> dict[str, int]:
        """Return the peers that were removed up to the last offline change of voters or new epoch. Each name maps to
        the highest incarnation that counts as removed; see `raftreg.raft.membership`.
        """
        return cast("dict[str, int]", self._get_packed(_REMOVED, {}))

    def put_removed(self, removed: Mapping[str, int]) -> None:
        self._put_packed(_REMOVED, removed)

    def recovered(self) -> tuple[int, int] | None:
        """Return the (term, index) at which this voter last resumed voting after a possible loss of data, or None."""
        row = self._get_packed(_RECOVERED, None)
        return None if row is None else (int(row[0]), int(row[1]))

    def put_recovered(self, term: int, index: int) -> None:
        self._put_packed(_RECOVERED, (term, index))

    def positions(self) -> dict[str, Position]:
        """Return the log position that each other voter is known to have on disk."""
        return {name: Position(*position) for name, position in self._get_packed(_POSITIONS, {}).items()}

    def put_positions(self, positions: dict[str, Position]) -> None:
        self._put_packed(_POSITIONS, positions)

    def level_schedule(self) -> dict[str, Any]:
        """Return this voter's copy of the schedule by which the feature level rises."""
        return cast("dict[str, Any]", self._get_packed(_LEVEL_SCHEDULE, {}))

    def put_level_schedule(self, schedule: Mapping[str, Any]) -> None:
        self._put_packed(_LEVEL_SCHEDULE, schedule)
        self.want_commit()

    def damage(self) -> str | None:
        """Return why this store is marked as corrupt, or None if it isn't."""
        return cast("str | None", self._get_packed(_DAMAGE, None))

    def put_damage(self, reason: str) -> None:
        """Mark the store as corrupt. After the next commit, opening it for writing is refused."""
        self._put_packed(_DAMAGE, reason)
        self.want_commit()

    def clear_damage(self) -> None:
        self._delete_row(_DAMAGE)
