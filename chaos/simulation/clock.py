"""A manual clock for tests and simulations."""

from __future__ import annotations


class Clock:
    """A fake clock. Calling it returns `now`, in seconds, which changes only when its owner sets it."""

    def __init__(self, now: float = 1000.0) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now
