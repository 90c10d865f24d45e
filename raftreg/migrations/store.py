"""Migrates a stopped peer's store, after a recovery or restore has appended the entry that begins its new epoch."""

from __future__ import annotations

import re
from collections.abc import Callable

from raftreg.migrations import rows
from raftreg.migrations.old_rules import Replay
from raftreg.migrations.outdated import is_outdated, read_any_head
from raftreg.raft.engine import NO_OP, payload_of
from raftreg.state import machine
from raftreg.state.encoding.tables import DIGEST_MODULUS, DIGESTED, View, pack, row_hash, unpack
from raftreg.state.integrity.scrub import Pass
from raftreg.storage.store import Store

# The scrubs of 32406e3 and 922449c each mistake the other's index of data keys for corruption.
_FALSE_ALARM = re.compile(r"a scrub found that row (I:\w+: \d+ rows of its listing indexes are missing|L:13)")
_STEP_ROWS = 10_000
_STEP_BYTES = 8 << 20


def has_false_alarm(store: Store) -> bool:
    """Return whether a store's corruption mark only concerns an index that the migration builds anew."""
    return _FALSE_ALARM.match(store.damage() or "") is not None and is_outdated(store)


class MigratingStore(Store):
    """A store that can be opened for writing in spite of a false alarm about corruption."""

    def refuse_if_marked(self) -> None:
        if has_false_alarm(self):
            self.clear_damage()
        super().refuse_if_marked()


def matches_digest(view: View) -> bool:
    """Return whether the rows of a state at any feature level are those that its digest was made of."""
    total = sum(row_hash(key, value) for key, value in view.scan(b"\x00", b"\xff") if key[0] in DIGESTED)
    return total % DIGEST_MODULUS == read_any_head(view).rows_digest % DIGEST_MODULUS


def migrate(store: Store, progress: Callable[[int, int], None]) -> None:
    """Convert the state, apply all log entries but the last, and remove them from the log. The caller commits.

    `progress` counts the rows of the final check. Raises StoreError if the store is corrupt.
    """
    view = store.view()
    if not matches_digest(view):
        raise store.damaged("the rows of the state are not those that its digest was made of")
    before = read_any_head(view)
    *log, last = store.load_log()
    unapplied = [entry for entry in log if entry.log_index > before.applied]
    replay = Replay.of(view, [payload_of(entry.command) for entry in unapplied])
    rows.convert(view)
    for entry in unapplied:
        replay.apply(view, entry.log_index, payload_of(entry.command))

    # A snapshot needs the last two applied entries. They record the state that was migrated, for `source_of`.
    note = NO_OP + pack([before.applied, before.revision, before.next_id])
    applied = last.log_index + 1
    store.delete_log(log[0].log_index, last.log_index)
    for index in (applied - 1, applied):
        store.put_log(index, last.term, note)
    machine.apply(view, applied, None)
    store.put_log(applied + 1, last.term, last.command)
    store.put_commit_index(applied)
    _scrub(store, progress)


def _scrub(store: Store, progress: Callable[[int, int], None]) -> None:
    scrub = Pass()
    total = store.state_rows()
    while not scrub.step(store.view(), _STEP_ROWS, _STEP_BYTES):
        progress(scrub.rows, total)
    if scrub.findings:
        raise store.damaged(scrub.findings[0])


def source_of(store: Store) -> tuple[int, ...] | None:
    """Return the applied index, revision and next ID that a store had before its migration, if it hasn't run since."""
    entry = next(store.log_back_from(machine.applied_index(store.view())), None)
    if entry is None or entry.command == NO_OP or not entry.command.startswith(NO_OP):
        return None
    return tuple(unpack(entry.command.removeprefix(NO_OP)))
