"""Exponential backoff between retries."""

from __future__ import annotations

import random


class Backoff:
    """Exponential backoff: retry delays that double from `min_s` up to `max_s`.

    With `jitter`, each delay is drawn at random between 0 and that value, so that clients which failed at the same
    moment don't return at the same moment.
    """

    def __init__(self, min_s: float, max_s: float, *, jitter: bool = False) -> None:
        self._min_s = min_s
        self._max_s = max_s
        self._jitter = jitter
        self._bound_s = min_s

    def next_s(self) -> float:
        """Return the delay before the next attempt, in seconds, and double the one after it."""
        bound_s = self._bound_s
        self._bound_s = min(bound_s * 2, self._max_s)
        return random.uniform(0, bound_s) if self._jitter else bound_s

    def reset(self) -> None:
        """Start again at `min_s`, after an attempt has succeeded."""
        self._bound_s = self._min_s
