"""The Raft log as pysyncobj sees it, kept in the peer's store. Truncation is tentative.

pysyncobj deletes the tail of the log whenever an `append_entries` overlaps it, even when the overlapping entries are
equal, and deletes the whole log when it installs a snapshot. Both would lose entries that this peer has acknowledged.
So `deleteEntriesFrom` and `clear` only hide the tail while the message handler runs. An entry that is added again with
the same index and term is restored. One with another term is a real conflict, and the rest of the hidden tail is
deleted. `end_message` restores what is still hidden. While the handler runs, `journal[-1]` is therefore the last entry
that this message has verified, which is what its acknowledgement may claim.

Nothing may be committed or sent between a truncation and `end_message`.
"""

from __future__ import annotations

from collections.abc import Callable

from raftreg.storage.records import LogEntry
from raftreg.storage.store import Store

MEMBERS = b"\x10"
"""The first byte of a log entry that changes the voters or learners (`raftreg.raft.membership`)."""


class Journal:
    """The Raft log for pysyncobj, indexed like a list (`[-1]`, `[i]`, `[a:b]`), with term, vote and commit index.

    `dirty` is true after a change that must be durable before this tick's votes and acknowledgements are sent.
    `replaced` is the lowest index at which the last message replaced an entry by another one.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._log: list[LogEntry] = store.load_log()
        self._stash: list[LogEntry] = []
        self._term, self._vote = store.hard_state()
        self._commit_index = self._commit_index_written = store.commit_index()
        self.bytes = sum(len(entry.command) for entry in self._log)
        self.dirty = False
        self.replaced: int | None = None
        self.members_entries = [entry for entry in self._log if entry.command[:1] == MEMBERS]
        self._members_listeners: list[Callable[[], None]] = []
        self._members_changed = False

    def on_members(self, listener: Callable[[], None]) -> None:
        """Call `listener` when the log's membership entries change. During a tentative truncation the call is deferred,
        at most until `end_message`.
        """
        self._members_listeners.append(listener)

    def _set_members(self, entries: list[LogEntry]) -> None:
        self.members_entries = entries
        self._members_changed = True
        if self._log and not self._stash:
            self._notify_members_listeners()

    def _notify_members_listeners(self) -> None:
        if self._members_changed:
            self._members_changed = False
            for listener in self._members_listeners:
                listener()

    # -- entries --------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._log)

    def __getitem__(self, item):  # type: ignore[no-untyped-def]
        return self._log[item]

    @property
    def first_index(self) -> int:
        return self._log[0].log_index

    @property
    def last_index(self) -> int:
        return self._log[-1].log_index

    @property
    def last_term(self) -> int:
        return self._log[-1].term

    def entry(self, index: int) -> LogEntry | None:
        """Return the entry at a log index, or None if the log does not hold it."""
        offset = index - self._log[0].log_index
        return self._log[offset] if 0 <= offset < len(self._log) else None

    def is_initial(self, index: int) -> bool:
        """Return whether the entry at a log index has term 0: no leader wrote it, and a leader's log may differ."""
        entry = self.entry(index)
        return entry is not None and entry.term == 0

    def add(self, command: bytes, idx: int, term: int) -> None:
        if self._stash and self._take_back(idx, term):
            return
        if self._log and idx != self._log[-1].log_index + 1:
            raise RuntimeError(
                f"cannot append log entry {idx}: it does not follow the last entry, {self._log[-1].log_index}"
            )
        command = bytes(command)
        self._log.append(LogEntry(command, idx, term))
        self.bytes += len(command)
        self._store.put_log(idx, term, command)
        self.dirty = True
        if command[:1] == MEMBERS:
            self._set_members([*self.members_entries, self._log[-1]])

    def _take_back(self, idx: int, term: int) -> bool:
        """Restore the tentatively truncated entry with this index and term, and return True. If there is none, delete
        the truncated tail for good and return False.
        """
        offset = idx - self._stash[0].log_index
        if offset < 0:
            raise RuntimeError(
                f"cannot append log entry {idx}: the truncated part of the log begins at {self._stash[0].log_index}"
            )
        if offset < len(self._stash) and self._stash[offset].term == term:
            entry = self._stash[offset]
            self._forget(self._stash[:offset])
            self._stash = self._stash[offset + 1 :]
            self._log.append(entry)
            self.bytes += len(entry.command)
            return True
        if offset < len(self._stash):
            self.replaced = idx
        self._forget(self._stash)
        self._stash = []
        return False

    def _forget(self, entries: list[LogEntry]) -> None:
        if entries:
            self._store.delete_log(entries[0].log_index, entries[-1].log_index)
            self.dirty = True
            self._forget_members(entries)

    def _forget_members(self, entries: list[LogEntry]) -> None:
        kept = [entry for entry in self.members_entries if entry not in entries]
        if len(kept) < len(self.members_entries):
            self._set_members(kept)

    def _hide(self, position: int) -> None:
        if self._stash:
            raise RuntimeError("the Raft log got a second truncation while one message was handled")
        hidden = self._log[position:]
        self.bytes -= sum(len(entry.command) for entry in hidden)
        self._stash = hidden
        del self._log[position:]

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Truncate the log tentatively from list position `entryFrom`. `end_message` restores the entries unless they
        conflict with new ones.
        """
        self._hide(entryFrom)

    def clear(self) -> None:
        """Truncate the whole log tentatively, until `end_message`. pysyncobj calls this when it installs a snapshot."""
        self._hide(0)

    def end_message(self) -> None:
        """Restore the tentatively truncated entries that did not conflict with the message. Call it after pysyncobj's
        message handler has returned.
        """
        if self._stash:
            self._restore()
        self._notify_members_listeners()

    def _restore(self) -> None:
        if self._log and self._stash[0].log_index != self._log[-1].log_index + 1:
            raise RuntimeError(
                f"cannot restore the truncated log entries: index {self._stash[0].log_index} "
                f"does not follow the last entry, {self._log[-1].log_index}"
            )
        self._log.extend(self._stash)
        self.bytes += sum(len(entry.command) for entry in self._stash)
        self._stash = []

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Delete the `entryTo` oldest entries. The deletion becomes durable together with the applied state that covers
        them.
        """
        deleted = self._log[:entryTo]
        self.bytes -= sum(len(entry.command) for entry in deleted)
        if deleted:
            self._store.compact_log(deleted[0].log_index, deleted[-1].log_index)
            self._forget_members(deleted)
        del self._log[:entryTo]

    # -- hard state -----------------------------------------------------------------------------------------------

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        self._commit_index = raftCommitIndex

    def getRaftCommitIndex(self) -> int:
        return self._commit_index

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        if (term, votedForNodeId) != (self._term, self._vote):
            self._term = term
            self._vote = votedForNodeId
            self._store.put_hard_state(term, votedForNodeId)
            self.dirty = True

    def getCurrentTerm(self) -> int:
        return self._term

    def getVotedForNodeId(self) -> str | None:
        return self._vote

    def flush(self, committed: int = 0) -> None:
        """Write the commit index to the store, and clear `dirty`. Call it right before each disk commit; a new commit
        index alone does not need one.

        The stored index is at least `committed`, because pysyncobj's own may be lower than an applied entry's.
        """
        commit_index = max(self._commit_index, committed)
        if commit_index != self._commit_index_written:
            self._store.put_commit_index(commit_index)
            self._commit_index_written = commit_index
        self.dirty = False

    def onOneSecondTimer(self) -> None:
        """Part of pysyncobj's journal interface; nothing to do here."""

    def _destroy(self) -> None:
        """Part of pysyncobj's journal interface; the store is closed by its owner."""
