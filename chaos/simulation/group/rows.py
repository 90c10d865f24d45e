"""Checks a group's replicated state: all peers must have the same rows at the same applied index.

The first peer that applies an entry changes a model, of which a digest is kept for each index. So the rows of any peer
can be compared at any time, also after a restart or a snapshot.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from chaos.simulation.checker import Violation
from raftreg.storage.view import View
from zonegw.database import checksums
from zonegw.group import state

_CODES = sorted(code[0] for code in checksums.CODES.values())


def _rows(view: View) -> dict[bytes, bytes]:
    return dict(view.scan(bytes(_CODES[:1]), state.PARTS))


def _digest(rows: Iterable[tuple[bytes, bytes]]) -> int:
    return sum(map(hash, rows))


def _check_counts(name: str, head: state.Head, counts: Mapping[int, int]) -> None:
    actual = [counts[code] for code in _CODES]
    if head.counts != actual:
        raise Violation(f"{name} has recorded {head.counts} rows at index {head.applied}, but has {actual}")


class RowChecker:
    """A checker that compares each peer's replicated rows with a model. Its methods raise Violation.

    The model starts from `view`, the state of the group's first and only peer.
    """

    def __init__(self, view: View) -> None:
        self._rows = _rows(view)
        self._counts = Counter(key[0] for key in self._rows)
        self._applied = state.applied_index(view)
        self._digests = {self._applied: _digest(self._rows.items())}
        self._entries: dict[int, int] = {}

    def applied(self, name: str, index: int, changes: state.Changes | None, view: View) -> None:
        """Record the row changes that a peer applied at `index`, and check that they match those of the other peers."""
        entry = hash((view.get(state.HEAD), *(changes or ())))
        if self._entries.setdefault(index, entry) != entry:
            raise Violation(f"{name} applied other changes at index {index} than others did")
        if index > self._applied:
            self._digests[index] = self._digests[self._applied] + sum(self._change(*row) for row in changes or ())
            self._applied = index
            _check_counts(name, state.read_head(view), self._counts)

    def _change(self, key: bytes, value: bytes | None) -> int:
        """Set a row of the model, or delete it for None. Return the amount by which the model's digest changes."""
        before = self._rows.pop(key, None)
        difference = 0
        if before is not None:
            self._counts[key[0]] -= 1
            difference -= hash((key, before))
        if value is not None:
            self._rows[key] = value
            self._counts[key[0]] += 1
            difference += hash((key, value))
        return difference

    def compare(self, name: str, view: View) -> None:
        """Check all rows of a peer against the model at its applied index. A peer without state yet must have no
        rows.
        """
        head = state.read_head(view)
        rows = _rows(view)
        if _digest(rows.items()) != self._digests.get(head.applied, 0):
            raise Violation(f"{name} has other rows at index {head.applied} than the log gives")
        if rows and head.digest != sum(map(checksums.checksum, rows.values())):
            raise Violation(f"the digest of {name} at index {head.applied} is not that of its rows")
        _check_counts(name, head, Counter(key[0] for key in rows))
