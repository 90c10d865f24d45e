"""Places that callers share, so that none of them can take all.

A caller may take a place while at least as many are free as it has. One caller alone gets half of the places. Each
further one gets half of the rest, however many the others hold. No configuration is needed for that.
"""

from __future__ import annotations

from contextlib import AbstractContextManager


def has_share(own: int, taken: int, total: int, wanted: int = 1) -> bool:
    """Whether a caller that has `own` of the `taken` places may take `wanted` more."""
    return own + wanted <= total - taken


class Shares:
    """Places, or bytes of memory, and who has how many of them."""

    def __init__(self, total: int) -> None:
        self.total = total
        self._taken = 0
        self._own: dict[str, int] = {}

    def free_for(self, caller: str, wanted: int = 1) -> bool:
        """Whether the caller may take so many now."""
        return has_share(self._own.get(caller, 0), self._taken, self.total, wanted)

    def take(self, caller: str, count: int = 1) -> None:
        """Give the caller so many, for which `free_for` was asked before."""
        self._taken += count
        self._own[caller] = self._own.get(caller, 0) + count

    def take_if_free(self, caller: str) -> bool:
        """Give the caller one, if it may take it now."""
        own = self._own.get(caller, 0) + 1
        if own > self.total - self._taken:
            return False
        self._own[caller] = own
        self._taken += 1
        return True

    def give_back(self, caller: str, count: int = 1) -> None:
        """The caller needs them no longer."""
        self._taken -= count
        if left := self._own.pop(caller, 0) - count:
            self._own[caller] = left

    def taken(self, caller: str, count: int = 1) -> AbstractContextManager[None]:
        """The caller has them during the block."""
        return _Taken(self, caller, count)


class _Taken:
    """Every request has several such blocks, and a generator would take three times as long."""

    __slots__ = ("_caller", "_count", "_shares")

    def __init__(self, shares: Shares, caller: str, count: int) -> None:
        self._shares = shares
        self._caller = caller
        self._count = count

    def __enter__(self) -> None:
        self._shares.take(self._caller, self._count)

    def __exit__(self, *_error: object) -> None:
        self._shares.give_back(self._caller, self._count)
