"""The context through which commands read and write the state while a log entry is applied. It keeps the state's digest
up to date.

The head, sessions, projects, accounts of idempotency keys and listing indexes are written once per entry,
however many commands it has. All other rows are written when they change.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

from raftreg.state.encoding.indexes import data_keys, moved_keys
from raftreg.state.encoding.tables import (
    CLOCK_JUMPS,
    DIGEST_MODULUS,
    EPOCHS,
    RowWatch,
    View,
    change_key,
    key_account_key,
    new_project,
    pack,
    prefix_end,
    project_key,
    read_head,
    result_key,
    row_hash,
    session_key,
    unpack,
    unpack_row,
    write_head,
)
from raftreg.state.limits import CLOCK_BACK_IGNORED_US, CLOCK_STEP_MAX_US, EPOCH_IDS
from raftreg.state.schema import (
    ChangeKind,
    Command,
    Epoch,
    Image,
    Ok,
    Project,
    Refusal,
    Rejected,
    Result,
    Session,
    SessionResult,
)
from raftreg.state.validators.image_rules import TIME_US_MAX

_FIRST_EPOCH: Epoch = {"epoch": 1, "next_id": 1, "skipped_from": 1, "revision": 0, "time": 0}


Handler = Callable[..., Ok]
"""A function that applies a command. It takes the `Context`, the command, and perhaps the session that sent it."""

_Done = TypeVar("_Done")


class Refused(Exception):
    """Raised by a handler to refuse a command. It becomes the command's result.

    Earlier writes of the handler are not undone, except within `Context.run_atomically`.
    """

    def __init__(self, code: str, message: str, **details: Any) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.details = details

    def refusal(self) -> Refusal:
        return cast(Refusal, {"code": self.code, "message": self.message, **self.details})

    def result(self) -> Rejected:
        return {"error": self.refusal()}


class Unchanged(dict[str, Any]):
    """The result of a command that has succeeded without changing the state, apart from its idempotency key.

    It equals the plain result and is encoded like it. Only the request log tells them apart.
    """

    __slots__ = ()


def command_failed() -> Refused:
    """Return the refusal for a command that hit a bug in apply. Its message is stored, so it contains no details."""
    return Refused("command_failed", "the registry could not apply this command; the log of its peers has the cause")


class Context:
    """Access to the state's rows and counters while one log entry is applied.

    - `time_us` is the state's clock, used for timestamps. It follows the leader's clock, but ignores small steps back.
    - `age_us` is the clock for measuring ages. It never decreases, and a forward jump of the leader's clock advances it
      by at most CLOCK_STEP_MAX_US.
    - `refusing` is set when the command has raised an exception (`raftreg.state.machine`), and is now to be refused.

    Two fields cache lookups for the entry's later commands. `is_pruned` means that no expired idempotency row is left.
    `last_block` is the key of the ID block that was looked up last.
    """

    __slots__ = (
        "_changed_projects",
        "_changed_sessions",
        "_deferred",
        "_delete",
        "_epoch",
        "_jumped",
        "_key_accounts",
        "_projects",
        "_put",
        "_reindexed",
        "_sessions",
        "get",
        "head",
        "is_pruned",
        "last_block",
        "refusing",
        "view",
    )

    get: Callable[[bytes], bytes | None]
    _put: Callable[[bytes, bytes], None]
    _delete: Callable[[bytes], bool]

    def __init__(self, view: View) -> None:
        self._use(view)
        self.head = read_head(view)
        self.refusing = False
        self.is_pruned = False
        self.last_block: bytes | None = None
        self._epoch: Epoch | None = None
        self._jumped: int | None = None
        self._deferred = 0  # the number of changes to sessions and projects, which only `close` writes
        self._sessions: dict[str, Session | None] = {}
        self._changed_sessions: set[str] = set()
        self._projects: dict[str, Project] = {}
        self._changed_projects: set[str] = set()
        self._key_accounts: dict[str, int] = {}
        self._reindexed: dict[int, tuple[Image | None, Image | None]] = {}

    def _use(self, view: View) -> None:
        self.view = view
        self.get = view.get
        self._put = view.put
        self._delete = view.delete

    @property
    def time_us(self) -> int:
        return self.head.time_us

    @property
    def age_us(self) -> int:
        return self.head.time_us - self._jumped_us()

    def _jumped_us(self) -> int:
        """Return the sum of all jumps of the state's clock, in microseconds. Backward jumps are negative."""
        if self._jumped is None:
            self._jumped = self.row(CLOCK_JUMPS) or 0
        return self._jumped

    def advance_time(self, now_us: int) -> None:
        """Set the state's clock to the leader's time `now_us`, and record any jump, which `age_us` leaves out.

        A small step back is ignored. A large one is followed: the leader's clock was either wrong before, or is wrong
        now.
        """
        now_us = min(max(now_us, 1), TIME_US_MAX)  # 0: no entry had a time yet
        passed = now_us - self.head.time_us
        if -CLOCK_BACK_IGNORED_US <= passed <= 0:
            return
        jump = passed - min(max(passed, 0), CLOCK_STEP_MAX_US)
        if jump and self.head.time_us:
            self._jumped = self._jumped_us() + jump
            self.put(CLOCK_JUMPS, pack(self._jumped))
        self.head.time_us = now_us

    def fingerprint(self) -> tuple[int, ...]:
        """Return a value that differs after a change of the state."""
        head = self.head
        return head.rows_digest, head.revision, head.next_id, head.floor, head.level, head.raising, self._deferred

    def handler_for(self, op: str, usual: Handler) -> Handler:
        """Return the function that applies a command. A migration overrides this for the commands of an old log."""
        return usual

    def close(self, index: int) -> None:
        """Finish the entry at `index`: write its sessions, projects, key accounts, listing indexes and the head."""
        for session in sorted(self._changed_sessions):
            row = self._sessions[session]
            assert row is not None
            self.put(session_key(session), pack(row))
        for project in sorted(self._changed_projects):
            self._write_project(self._projects[project])
        for account, keys in self._key_accounts.items():
            if keys:
                self.put(key_account_key(account), pack((account, keys)))
            else:
                self.delete(key_account_key(account))
        if self._reindexed:
            self._write_listings()
        self.head.applied = index
        self.head.rows_digest %= DIGEST_MODULUS
        write_head(self.view, self.head)

    # -- canonical rows, which the digest covers ------------------------------------------------------------------

    def row(self, key: bytes) -> Any:
        """Return the decoded row, or None."""
        value = self.get(key)
        return None if value is None else unpack_row(value)

    def insert(self, key: bytes, value: bytes) -> None:
        """Write a row that does not exist yet."""
        self._put(key, value)
        self.head.rows_digest += row_hash(key, value)

    def put(self, key: bytes, value: bytes) -> None:
        """Write a row that may exist."""
        old = self.get(key)
        if old is None:
            self.insert(key, value)
        else:
            self.replace(key, old, value)

    def replace(self, key: bytes, old: bytes, value: bytes) -> None:
        """Overwrite a row and update the digest. `old` must be the row's present value."""
        self._put(key, value)
        self.head.rows_digest += row_hash(key, value) - row_hash(key, old)

    def delete(self, key: bytes) -> bool:
        """Delete a row; return whether it existed."""
        old = self.get(key)
        if old is None:
            return False
        self._delete(key)
        self.head.rows_digest -= row_hash(key, old)
        return True

    # -- derived rows ---------------------------------------------------------------------------------------------

    def put_derived(self, key: bytes, value: bytes = b"") -> None:
        self._put(key, value)

    def delete_derived(self, key: bytes) -> None:
        self._delete(key)

    def reindex(self, number: int, before: Image | None, after: Image | None) -> None:
        """Update the indexes for an image's change from `before` to `after`. None means no image.

        Don't modify either image afterwards: the listing indexes are written only by `close`.
        """
        earlier = self._reindexed.get(number)
        before_entry = before if earlier is None else earlier[0]
        self._reindexed[number] = before_entry, after
        old_locations = before["locations"] if before else None
        new_locations = after["locations"] if after else None
        if old_locations == new_locations:
            return
        if before and old_locations:
            for key in data_keys(before):
                self._delete(key)
        if after and new_locations:
            for key in data_keys(after):
                self._put(key, b"")

    def _write_listings(self) -> None:
        """Write the entry's changes of the listing indexes, in key order so that consecutive rows mostly share a
        page.
        """
        new: list[bytes] = []
        for before, after in self._reindexed.values():
            lost, gained = moved_keys(before, after)
            for key in sorted(lost):
                self._delete(key)
            new += gained
        self.view.put_keys(sorted(new))

    # -- all or nothing -------------------------------------------------------------------------------------------

    def run_atomically(self, action: Callable[[], _Done]) -> _Done:
        """Run `action`, and undo its writes if it raises Refused. The action must not change sessions."""
        outer = self.view
        counters = self.head.counters()
        rows_digest = self.head.rows_digest
        projects = dict(self._projects)
        changed_projects = set(self._changed_projects)
        reindexed = dict(self._reindexed)
        try:
            with outer.nested() as view:
                self._use(view)
                return action()
        except Refused:
            self._projects = projects
            self._changed_projects = changed_projects
            self._reindexed = reindexed
            self.head.restore(counters)
            self.head.rows_digest = rows_digest
            raise
        finally:
            self._use(outer)

    # -- the epoch ------------------------------------------------------------------------------------------------

    def epoch(self) -> Epoch:
        """Return the current epoch. The first one has no stored row."""
        if self._epoch is None:
            newest = next(self.view.scan(EPOCHS, prefix_end(EPOCHS), reverse=True), None)
            self._epoch = _FIRST_EPOCH if newest is None else unpack(newest[1])
        return self._epoch

    def enter_epoch(self, row: Epoch) -> None:
        """Make `row`, which was just written, the current epoch."""
        self._epoch = row

    # -- sessions -------------------------------------------------------------------------------------------------

    def session(self, session: str) -> Session | None:
        """Return a session, or None. Call `touch` after changing it."""
        if session not in self._sessions:
            self._sessions[session] = self.row(session_key(session))
        return self._sessions[session]

    def session_result(self, session: str, sequence: int) -> SessionResult | None:
        """Return the stored result of a gateway session's operation, or None. Only the results of recent operations are
        kept.
        """
        value = self.get(result_key(session, sequence))
        return None if value is None else SessionResult(*unpack(value))

    def new_session(self, row: Session) -> Session:
        self._sessions[row["session"]] = row
        self.touch(row)
        return row

    def touch(self, row: Session) -> None:
        """Mark a session as changed, so that `close` writes it."""
        self._changed_sessions.add(row["session"])
        self._deferred += 1

    def forget_session(self, session: str) -> None:
        self._sessions[session] = None
        self._changed_sessions.discard(session)
        self.delete(session_key(session))

    # -- projects -------------------------------------------------------------------------------------------------

    def project(self, project: str) -> Project:
        """Return a project. Don't change it: pass a changed copy to `save_project`."""
        row = self._projects.get(project)
        if row is None:
            row = self._projects[project] = self.row(project_key(project)) or new_project(project)
        return row

    def save_project(self, row: Project) -> None:
        """Replace a project's usage and quota by `row`, which `close` writes to the state."""
        self._projects[row["project"]] = row
        self._changed_projects.add(row["project"])
        self._deferred += 1

    def _write_project(self, row: Project) -> None:
        """Write a project, or delete its row if it owns nothing and has no quota."""
        key = project_key(row["project"])
        if row == new_project(row["project"]):
            if self.delete(key):
                self.head.projects -= 1
            return
        old = self.get(key)
        packed = pack(row)
        if old is None:
            self.head.projects += 1
            self.insert(key, packed)
        else:
            self.replace(key, old, packed)

    # -- accounts of idempotency keys (`raftreg.state.key_shares`) -------------------------------------------------

    def keys_of(self, account: str) -> int:
        """Return the number of stored idempotency keys that are charged to an account."""
        if account in self._key_accounts:
            return self._key_accounts[account]
        row = self.row(key_account_key(account))
        return 0 if row is None else int(row[1])

    def charge_keys(self, account: str, keys: int) -> None:
        """Add `keys` to an account, or subtract them if negative. An account without keys has no row."""
        self._key_accounts[account] = self.keys_of(account) + keys

    # -- counters -------------------------------------------------------------------------------------------------

    def ids_left(self) -> int:
        """Return how many image numbers the epoch's range still has."""
        return EPOCH_IDS - 1 - (self.head.next_id - 1) % EPOCH_IDS

    def issue_ids(self, count: int) -> int:
        """Issue `count` image numbers of the epoch's range; return the first."""
        first = self.head.next_id
        left = self.ids_left()
        if count > left:
            raise Refused(
                "ids_exhausted", f"only {left} image numbers of this epoch are left; `raftreg recover` begins another"
            )
        self.head.next_id = first + count
        return first

    def next_revision(self) -> int:
        self.head.revision += 1
        return self.head.revision

    def record(
        self,
        kind: ChangeKind,
        command: Command,
        fields: Mapping[str, object],
        body_name: str | None = None,
        body: bytes | None = None,
    ) -> None:
        """Append a record with `fields` to the changefeed, under the current revision.

        `body` is a value that is already encoded as msgpack. It is added as the field `body_name`.
        """
        revision = self.head.revision
        change = {
            "revision": revision,
            "time": self.head.time_us,
            "kind": kind,
            "op": command["op"],
            **fields,
            "actor": command.get("actor") or {},
        }
        packed = pack(change)
        if body_name is not None and body is not None:
            # Append one pair to the packed map. A map of up to 15 pairs has their number in its first byte.
            packed = b"".join(((packed[0] + 1).to_bytes(), packed[1:], pack(body_name), body))
        self.insert(change_key(revision), packed)
        self.head.changes += 1


class WatchedContext(Context):
    """A `Context` for use while a scrub checks all rows for corruption: changes to rows that the scrub has already read
    update its sum of row hashes.
    """

    __slots__ = ("_watch",)

    def __init__(self, view: View, watch: RowWatch) -> None:
        super().__init__(view)
        self._watch = watch

    def insert(self, key: bytes, value: bytes) -> None:
        before = self.head.rows_digest
        super().insert(key, value)
        self._update_watch(key, before)

    def replace(self, key: bytes, old: bytes, value: bytes) -> None:
        before = self.head.rows_digest
        super().replace(key, old, value)
        self._update_watch(key, before)

    def delete(self, key: bytes) -> bool:
        before = self.head.rows_digest
        deleted = super().delete(key)
        self._update_watch(key, before)
        return deleted

    def _update_watch(self, key: bytes, rows_digest_before: int) -> None:
        if key < self._watch.position:
            self._watch.total += self.head.rows_digest - rows_digest_before


def context(view: View) -> Context:
    """Create the `Context` for applying one log entry to `view`; during a scrub, a `WatchedContext`."""
    return Context(view) if view.watch is None else WatchedContext(view, view.watch)


def run_handler(action: Handler, *arguments: Any) -> Result:
    """Call a command's handler, and return its value or its refusal as a `Result`."""
    try:
        return {"ok": action(*arguments)}
    except Refused as refused:
        return refused.result()


def run_command(action: Handler, ctx: Context, command: Command) -> Result:
    """Run a command as `run_handler` does, and return a success without effect as `Unchanged`."""
    before = ctx.fingerprint()
    result = run_handler(action, ctx, command)
    return cast(Result, Unchanged(result)) if ctx.fingerprint() == before and "ok" in result else result


def has_changed(result: Result) -> bool:
    """Return whether the result is that of a command that has succeeded and changed the state."""
    return "ok" in result and type(result) is not Unchanged


def gateway_of(command: Command) -> str | None:
    """Return the gateway that sent the command, by its certificate."""
    actor = command.get("actor")
    return actor.get("gateway") if actor else None
