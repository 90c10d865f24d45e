"""How a server process searches for unreachable cycles of objects. Nothing else runs meanwhile."""

from __future__ import annotations

import gc

# Growth in objects that starts a search. With Python's 700 or 2,000, every wave of connections and every large page
# starts one, which takes up to 20 ms and finds nothing.
_GROWTH_OBJECTS = 50_000
# Searches through the youngest objects before one through older ones. All are searched after a growth of two million.
_SEARCHES_BEFORE_OLDER = 3


def spare_long_lived() -> None:
    """Call it when everything is loaded: these objects stay, and a search through them would take 0.1 s."""
    gc.freeze()
    gc.set_threshold(_GROWTH_OBJECTS, _SEARCHES_BEFORE_OLDER)
