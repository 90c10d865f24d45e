"""What the other voters are known to hold durably, so that a wiped or rolled-back disk is noticed at its hello.

A position is the latest term that a voter is known to have been in, the highest index that it has acknowledged to the
leader of that term, and the ID of its store. Within a term neither of the two ever decreases, even while entries of
older terms are replaced. A voter whose hello has less, or another store ID, has forgotten promises.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from raftreg.storage.records import Position
from raftreg.storage.store import Store

_EMPTY = 1  # the last index of a log without entries


@dataclass(frozen=True)
class Hello:
    """What a voter's disk holds when a link opens. `recovered` is the (term, index) at which it last left recovery."""

    store_id: str
    term: int
    last_index: int
    recovering: bool = False
    recovered: tuple[int, int] | None = None
    last_log_term: int = 0
    incarnation: int = 1


def has_forgotten(known: Position | None, hello: Hello) -> bool:
    """Whether a voter has forgotten some of its `known` position, according to its hello."""
    if known is None or hello.recovering:
        return False
    if hello.store_id == known.store_id:
        return (hello.term, hello.last_index) < known[:2]
    recovered = hello.recovered
    return recovered is None or recovered < known[:2] or (hello.term, hello.last_index) < recovered


class Positions:
    """The positions of the other voters, in memory and, after the next commit, in the store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._known = store.positions()
        self._changed = False

    def greet(self, peer: str, hello: Hello) -> bool:
        """False: the hello has less than the voter is known to have acknowledged, so it gets no link.

        Either the voter has forgotten promises and must recover, or a newer position came from the leader before the
        hello did. Only the voter can decide, by `has_forgotten` on what its disk holds when it gets the answer.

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
        """This voter has acknowledged entries, but its hello is of an empty log. If that was only late, the voter has
        them by now, and its next hello is accepted."""
        known = self._known.get(peer)
        least = Position(hello.term, _EMPTY + 1, hello.store_id)
        if known is None or (known.store_id == hello.store_id and known[:2] < least[:2]):
            self._remember(peer, least)

    def _remember(self, peer: str, position: Position) -> None:
        self._known[peer] = position
        self._changed = True
        self._store.want_commit()

    def acknowledged(self, peer: str, term: int, index: int) -> None:
        """A voter has acknowledged the log up to `index` to the leader of `term`."""
        known = self._known.get(peer)
        if known is not None and known[:2] < (term, index):
            self._known[peer] = Position(term, index, known.store_id)
            self._changed = True

    def merge(self, positions: Mapping[str, Position]) -> None:
        """Take over what the leader knows. A position of another store than the known one waits for the hello."""
        for peer, position in positions.items():
            if peer not in self._known:
                self._remember(peer, position)
            elif self._known[peer].store_id == position.store_id:
                self.acknowledged(peer, position.term, position.log_index)

    def forget(self, peer: str) -> None:
        """This peer was removed: another machine may get its name."""
        if self._known.pop(peer, None) is not None:
            self._changed = True

    def remembered(self, peer: str) -> Position | None:
        """The highest position that another voter is known to have acknowledged."""
        return self._known.get(peer)

    def shared(self) -> dict[str, Position]:
        """The positions by voter."""
        return dict(self._known)

    def flush(self) -> None:
        """Write what changed; call it right before a commit."""
        if self._changed:
            self._store.put_positions(self._known)
            self._changed = False
