"""Remembers the other voters' durable log positions, to detect a wiped or rolled-back disk at the handshake (hello).

A position is the latest term that a voter is known to have been in, the highest index that it has acknowledged to the
leader of that term, and the ID of its store. The pair (term, index) never decreases, even while entries of older terms
are replaced. A hello with a lower pair, or with another store ID, indicates lost votes or entries.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from raftreg.storage.records import Position
from raftreg.storage.store import Store

_EMPTY = 1  # the last index of a log without entries


@dataclass(frozen=True)
class Hello:
    """A voter's report of its durable Raft state, sent when a link opens. `recovered` is the (term, index) at which it
    last finished recovery.
    """

    store_id: str
    term: int
    last_index: int
    recovering: bool = False
    recovered: tuple[int, int] | None = None
    last_log_term: int = 0
    incarnation: int = 1


def has_forgotten(known: Position | None, hello: Hello) -> bool:
    """Return whether a voter's hello shows that it has lost votes or entries since its `known` position. Return False
    if it is already recovering.
    """
    if known is None or hello.recovering:
        return False
    if hello.store_id == known.store_id:
        return (hello.term, hello.last_index) < known[:2]
    recovered = hello.recovered
    return recovered is None or recovered < known[:2] or (hello.term, hello.last_index) < recovered


class Positions:
    """The last known term, log index and store ID of each other voter. Changes are stored with the next disk commit."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._known = store.positions()
        self._changed = False

    def greet(self, peer: str, hello: Hello) -> bool:
        """Update a voter's known position from its hello, and return whether it may connect.

        It may not if the hello has less than the voter is known to have acknowledged. Either the voter has lost data
        and must recover, or a newer position came from the leader before the hello did. Only the voter can decide, by
        applying `has_forgotten` to its disk when it gets the response.

        The position of a recovering voter starts anew with its hello.
        """
        known = self._known.get(peer)
        if known is None or hello.recovering:
            self._remember(peer, Position(hello.term, 0, hello.store_id))
            return True
        if has_forgotten(known, hello):
            return False
        if hello.recovered is not None and hello.store_id != known.store_id:
            known = Position(*hello.recovered, hello.store_id)
            self._remember(peer, known)
        if hello.term > known[0]:
            # Its last index means nothing yet: the leader of the new term may still replace entries of older terms.
            self._remember(peer, Position(hello.term, 0, known.store_id))
        return True

    def expect_a_log(self, peer: str, hello: Hello) -> None:
        """Record that a voter must have log entries, so that `greet` refuses a handshake (hello) in which it reports an
        empty log. If that hello was merely delayed, the voter has the entries by now, and its next hello is accepted.
        """
        known = self._known.get(peer)
        least = Position(hello.term, _EMPTY + 1, hello.store_id)
        if known is None or (known.store_id == hello.store_id and known[:2] < least[:2]):
            self._remember(peer, least)

    def _remember(self, peer: str, position: Position) -> None:
        self._known[peer] = position
        self._changed = True
        self._store.want_commit()

    def acknowledged(self, peer: str, term: int, index: int) -> None:
        """Record that a voter has acknowledged the log up to `index` to the leader of `term`."""
        known = self._known.get(peer)
        if known is not None and known[:2] < (term, index):
            self._known[peer] = Position(term, index, known.store_id)
            self._changed = True

    def merge(self, positions: Mapping[str, Position]) -> None:
        """Merge the voters' log positions that the leader has reported. A position with a changed store ID is ignored
        until that voter's own handshake arrives.
        """
        for peer, position in positions.items():
            if peer not in self._known:
                self._remember(peer, position)
            elif self._known[peer].store_id == position.store_id:
                self.acknowledged(peer, position.term, position.log_index)

    def forget(self, peer: str) -> None:
        """Drop the position of a removed peer, because another machine may reuse its name."""
        if self._known.pop(peer, None) is not None:
            self._changed = True

    def remembered(self, peer: str) -> Position | None:
        """Return the term and log index that another voter is known to have on disk, with its store ID, or None."""
        return self._known.get(peer)

    def shared(self) -> dict[str, Position]:
        """Return a copy of the other voters' known log positions, by name."""
        return dict(self._known)

    def flush(self) -> None:
        """Write the positions to the store if they have changed. Call it right before a disk commit."""
        if self._changed:
            self._store.put_positions(self._known)
            self._changed = False
