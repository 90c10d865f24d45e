"""Divides a limited resource, such as request slots or memory, among callers, so that one doesn't starve the others.

A caller may take more units if it then holds no more than were free before. Taking one unit at a time, a single caller
thus gets half of the units, and each further caller half of the rest. This needs no configuration.
"""

from __future__ import annotations

from contextlib import AbstractContextManager


def has_share(own: int, taken: int, total: int, wanted: int = 1) -> bool:
    """Return whether a caller may take `wanted` more units of a shared resource.

    Of the `total` units, all callers together hold `taken`, and this caller holds `own`.
    """
    return own + wanted <= total - taken


class Shares:
    """Tracks each caller's share of a limited resource, such as request slots or bytes of memory."""

    def __init__(self, total: int) -> None:
        self.total = total
        self._taken = 0
        self._own: dict[str, int] = {}

    def free_for(self, caller: str, wanted: int = 1) -> bool:
        """Return whether the caller may take `wanted` more units now."""
        return has_share(self._own.get(caller, 0), self._taken, self.total, wanted)

    def take(self, caller: str, count: int = 1) -> None:
        """Assign `count` units to the caller, without checking the limit. Call `free_for` first."""
        self._taken += count
        self._own[caller] = self._own.get(caller, 0) + count

    def take_if_free(self, caller: str) -> bool:
        """Assign one unit to the caller if its share permits that, and return whether it did."""
        own = self._own.get(caller, 0) + 1
        if own > self.total - self._taken:
            return False
        self._own[caller] = own
        self._taken += 1
        return True

    def release(self, caller: str, count: int = 1) -> None:
        """Release `count` units that the caller holds."""
        self._taken -= count
        if left := self._own.pop(caller, 0) - count:
            self._own[caller] = left

    def taken(self, caller: str, count: int = 1) -> AbstractContextManager[None]:
        """Return a context manager that holds `count` units for the caller, without checking the limit."""
        return _Taken(self, caller, count)


class _Taken:
    """The context manager that holds units of `Shares` for a caller.

    It is on the path of many requests, and `contextmanager` would take three times as long.
    """

    __slots__ = ("_caller", "_count", "_shares")

    def __init__(self, shares: Shares, caller: str, count: int) -> None:
        self._shares = shares
        self._caller = caller
        self._count = count

    def __enter__(self) -> None:
        self._shares.take(self._caller, self._count)

    def __exit__(self, *_error: object) -> None:
        self._shares.release(self._caller, self._count)
