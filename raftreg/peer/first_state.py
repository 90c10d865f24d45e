"""Gives the voters of a new cluster their first state, at the cluster's initial feature level.

Each of them writes the same state, as if it had applied some entries without commands in term 0. Any other peer
without a state takes a snapshot (`RaftTransport.needs_snapshot`), so no log is ever applied to an empty state.
"""

from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from raftreg.raft.engine import NO_OP
from raftreg.state.encoding.tables import read_head, write_head
from raftreg.storage.store import Store

# The log begins after Raft's first entry, so that even an empty peer of the previous release is sent a snapshot.
_ENTRIES = (2, 3)


def write_first_state(store: Store) -> None:
    """Write the first state and its log entries, if the store is that of a new cluster's voter at its first start."""
    identity = store.identity
    is_founder = (identity.epoch, identity.membership_generation) == (1, 1) and not identity.joined
    last = store.last_log_entry()
    is_empty = last is None or last.log_index < _ENTRIES[0]
    if not is_founder or not is_empty or identity.observer or store.recovering():
        return
    head = read_head(store.view())
    head.level = max(identity.initial_level, FEATURE_LEVEL_MIN)
    head.applied = _ENTRIES[-1]
    write_head(store.view(), head)
    store.delete_log(1, 1)
    for index in _ENTRIES:
        store.put_log(index, 0, NO_OP)
    store.put_commit_index(head.applied)
    store.commit()
