"""Recognizes a store that needs the migration, and reads its counters."""

from __future__ import annotations

from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from raftreg.state.encoding.tables import HEAD, Head, View, decode_any_head, read_head
from raftreg.storage.store import Store

LEVEL = 8
"""The feature level to which the migration leads."""


def read_any_head(view: View) -> Head:
    """Return a state's head row at any feature level up to this release's. Raises DamagedHead, UnknownLevel.

    Up to release 0.6.0, an empty state had level 1.
    """
    if (row := view.get(HEAD)) is not None:
        return decode_any_head(row)
    head = read_head(view)
    head.level = 1
    return head


def is_outdated(store: Store) -> bool:
    """Return whether a store needs the migration. Raises DamagedHead, UnknownLevel.

    An empty state needs it only with log entries, which a peer of this release never has without a state.
    """
    head = read_any_head(store.view())
    last = store.last_log_entry()
    has_content = head.applied > 0 or (last is not None and last.term > 0)
    return has_content and head.level < FEATURE_LEVEL_MIN


def advice(store: Store) -> str:
    """Return the message that tells an operator what to do with a store that needs the migration."""
    rejoin = f"raftreg rejoin --replace {store.data_dir}"
    problem = (
        f"{store.path} has feature level {read_any_head(store.view()).level}, and this release needs "
        f"{FEATURE_LEVEL_MIN}; nothing was changed"
    )
    if store.identity.observer:
        return f"{problem}. When the voters have that level, run `{rejoin}`"
    return (
        f"{problem}. Stop all peers, and run `raftreg migrate {store.data_dir}`. To avoid that downtime, run release "
        f"0.6.0 on all peers and gateways instead, and `raftreg level raise` there. If the other voters already run "
        f"this release, run `{rejoin}`"
    )
