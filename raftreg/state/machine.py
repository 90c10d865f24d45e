"""The replicated state machine: applies committed entries to the state.

Apply is deterministic: it depends on the state and the entry only. All peers that applied the same commands have the
same rows and the same digest, however the commands were batched into entries.

A refusal is a result. An unexpected exception in a command is a defect of the release, which all peers have: it becomes
a refusal too, the same on all of them. Otherwise one command would end every peer, and end it again after each restart.
Only a local problem stops a peer: a failed disk, a lack of memory, corrupt rows, or entries of a newer release.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import lmdb

from raftreg.state.commands import COMMANDS, validate
from raftreg.state.context import Context, Refused, command_failed, context, run_command
from raftreg.state.encoding.tables import DamagedHead, DamagedRecord, UnknownLevel, View, read_shared_head, unpack
from raftreg.state.idempotency import run_once
from raftreg.state.integrity.invariants import digest, recompute_digest, validate_state
from raftreg.state.schema import Ok, Result
from raftreg.state.validators.values import Invalid

__all__ = ["UnknownEntry", "applied_index", "apply", "digest", "recompute_digest", "validate_state"]

logger = logging.getLogger(__name__)

ENTRY_VERSION = 1

NewContext = Callable[[View], Context]


class UnknownEntry(Exception):
    """This release can't read a committed entry. The peer stops: skipping the entry would make its state differ."""


_LOCAL_ERRORS = (lmdb.Error, OSError, MemoryError, DamagedHead, DamagedRecord, UnknownEntry, UnknownLevel)
"""The exceptions in apply that stop this peer. They can't become a refusal, since other peers may apply the same entry
successfully.
"""


# -- the entry ----------------------------------------------------------------------------------------------------


def apply(
    view: View,
    index: int,
    payload: bytes | None,
    failed: Callable[[str], None] = lambda _: None,
    new_context: NewContext = context,
) -> list[Result]:
    """Apply one entry and return a result for each command.

    `payload` is msgpack of [version, the leader's clock in microseconds, [command, ...]], or None for an entry without
    commands. `failed` is called with a sentence about each command that is refused because of a defect. Raises
    UnknownEntry, UnknownLevel, and other exceptions that concern this peer alone.
    """
    if index <= (applied := applied_index(view)):
        raise ValueError(f"entry {index} was applied already; the state is at {applied}")
    now_us, commands = (0, []) if payload is None else decode_entry(payload)
    try:
        return _apply(view, index, now_us, commands, run, new_context)
    except Exception as error:
        if _stops_peer(error):
            raise
    return [_apply_alone(view, index, now_us, command, failed, new_context) for command in commands]


def _apply(
    view: View,
    index: int,
    now_us: int,
    commands: list[Any],
    run: Callable[[Context, Any], Result],
    new_context: NewContext,
) -> list[Result]:
    """Apply commands with `run`, all or none: an exception undoes them."""
    with view.nested() as nested:
        ctx = new_context(nested)
        if commands:
            ctx.advance_time(now_us)
        results = [run(ctx, command) for command in commands]
        ctx.close(index)
        return results


def _apply_alone(
    view: View, index: int, now_us: int, command: Any, failed: Callable[[str], None], new_context: NewContext
) -> Result:
    """Apply a single command of an entry that raised an exception, and refuse the command if it raises again.

    The refusal is stored in the command's session or under its idempotency key. If that fails too, it is only returned.
    """
    for attempt in (run, _refuse, _refuse_outright):
        try:
            return _apply(view, index, now_us, [command], attempt, new_context)[0]
        except Exception as error:
            if _stops_peer(error) or attempt is _refuse_outright:
                raise
            if attempt is run:
                sentence = (
                    f"{_describe_command(command)} failed at log index {index} and was refused: {type(error).__name__}"
                )
                logger.exception("%s; this is a defect of this release, please report it", sentence)
                failed(sentence)
    raise AssertionError("unreachable")


def _describe_command(command: Any) -> str:
    """Describe a command by its op and caller, for the log. The command need not be valid."""
    fields = command if type(command) is dict else {}
    op = fields.get("op")
    actor = fields.get("actor")
    named = actor if type(actor) is dict else {}
    caller = [f"{kind} {named[kind]:.60}" for kind in ("gateway", "user", "project") if type(named.get(kind)) is str]
    return f"{op if type(op) is str else 'a command':.60} of {', '.join(caller) or 'an unnamed caller'}"


def _stops_peer(error: Exception) -> bool:
    # A key that LMDB does not take is the command's fault.
    return isinstance(error, _LOCAL_ERRORS) and not isinstance(error, lmdb.BadValsizeError)


def decode_entry(payload: bytes) -> tuple[int, list[Any]]:
    """Return the time and the commands of a log entry. Raises UnknownEntry."""
    try:
        version, now_us, commands = unpack(payload)
    except (ValueError, TypeError) as error:
        raise UnknownEntry(f"the entry cannot be decoded: {error}") from error
    if version != ENTRY_VERSION or type(now_us) is not int or type(commands) is not list:
        raise UnknownEntry(f"the entry has version {version!r}; this release reads {ENTRY_VERSION}; upgrade this peer")
    return now_us, commands


def applied_index(view: View) -> int:
    """Return the index of the last applied entry; 0 for an empty state."""
    return read_shared_head(view).applied


# -- the command --------------------------------------------------------------------------------------------------


def run(ctx: Context, command: Any) -> Result:
    """Apply one command and return its result. Raises UnknownEntry if this release does not know it."""
    try:
        validate(command, ctx.head.level)
    except Invalid as invalid:
        if type(command) is dict and command.get("op") not in COMMANDS:
            raise UnknownEntry(
                f"the entry holds a command {command.get('op')!r}, which this release does not know; upgrade this peer"
            ) from None
        return Refused("invalid", str(invalid)).result()
    action = ctx.handler_for(command["op"], COMMANDS[command["op"]].handler)
    if ctx.refusing and command["op"] != "session_operation":  # a session refuses what the operation holds
        action = _fail
    if command.get("key") is not None:
        return run_once(ctx, command, action)
    return run_command(action, ctx, command)


def _refuse(ctx: Context, command: Any) -> Result:
    ctx.refusing = True
    return run(ctx, command)


def _refuse_outright(_ctx: Context, _command: Any) -> Result:
    return command_failed().result()


def _fail(_ctx: Context, _command: Any) -> Ok:
    raise command_failed()
