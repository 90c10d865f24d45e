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

from raftreg.state import first_release, history
from raftreg.state.archiving import add_archive_file, archive_images, expire_archive
from raftreg.state.commands import COMPACT_BYTES_MAX, COMPACT_ROWS_MAX, OPS, Invalid, validate
from raftreg.state.context import Context, Refused, command_failed, context, outcome
from raftreg.state.deletions import confirm_deletions
from raftreg.state.epochs import begin_epoch
from raftreg.state.holdings import report_holdings
from raftreg.state.idempotency import once
from raftreg.state.images import create_image, delete_image, update_image
from raftreg.state.imports import finish_import, import_image, withdraw_import
from raftreg.state.levels import raise_level
from raftreg.state.metadefs import set_metadef
from raftreg.state.numbers import allocate_ids, grant_block, seal_blocks
from raftreg.state.offers import offer_copy
from raftreg.state.prefetched import set_prefetched
from raftreg.state.projects import set_quota
from raftreg.state.retirement import retire_zone
from raftreg.state.revocations import revoke_certificates
from raftreg.state.rules import apply_rules, set_rule
from raftreg.state.schema import Atomic, AtomicDone, ChangesCompacted, CompactChanges, Ok, Result
from raftreg.state.servers.changes import forget_servers, record_drill, report_servers, set_doubts, set_places
from raftreg.state.sessions import open_session, session_operation
from raftreg.state.tables import DamagedHead, DamagedRecord, UnknownLevel, View, change_key, read_shared_head, unpack
from raftreg.state.validation import digest, recompute_digest, validate_state
from raftreg.state.zones import register_gateway, register_zone, set_zone_lease

__all__ = ["UnknownEntry", "applied_index", "apply", "digest", "recompute_digest", "validate_state"]

logger = logging.getLogger(__name__)

ENTRY_VERSION = 1


class UnknownEntry(Exception):
    """This release can't read a committed entry. The peer stops: skipping the entry would make its state differ."""


_OF_THIS_PEER = (lmdb.Error, OSError, MemoryError, DamagedHead, DamagedRecord, UnknownEntry, UnknownLevel)
"""Exceptions that stop this peer, because other peers may apply the same entry without them."""


# -- the entry ----------------------------------------------------------------------------------------------------


def apply(
    view: View, index: int, payload: bytes | None, failed: Callable[[str], None] = lambda _: None
) -> list[Result]:
    """Apply one entry and return a result for each command.

    `payload` is msgpack of [version, the leader's clock in microseconds, [command, ...]], or None for an entry without
    commands. `failed` is called with a sentence about each command that is refused because of a defect. Raises
    UnknownEntry, UnknownLevel, and other exceptions that concern this peer alone.
    """
    if index <= (applied := applied_index(view)):
        raise ValueError(f"entry {index} was applied already; the state is at {applied}")
    now_us, commands = (0, []) if payload is None else _decode(payload)
    try:
        return _apply(view, index, now_us, commands, run)
    except Exception as error:
        if _stops(error):
            raise
    return [_apply_alone(view, index, now_us, command, failed) for command in commands]


def _apply(
    view: View, index: int, now_us: int, commands: list[Any], run: Callable[[Context, Any], Result]
) -> list[Result]:
    """Apply commands with `run`, all or none: an exception undoes them."""
    with view.nested() as nested:
        ctx = context(nested)
        if commands:
            first_release.follow(nested, ctx.head, commands)
            ctx.advance_time(now_us)
        results = [run(ctx, command) for command in commands]
        ctx.close(index)
        return results


def _apply_alone(view: View, index: int, now_us: int, command: Any, failed: Callable[[str], None]) -> Result:
    """Apply a single command of an entry that raised an exception, and refuse the command if it raises again.

    The refusal is stored in the command's session or under its idempotency key. If that fails too, it is only returned.
    """
    for attempt in (run, _refuse, _refuse_outright):
        try:
            return _apply(view, index, now_us, [command], attempt)[0]
        except Exception as error:
            if _stops(error) or attempt is _refuse_outright:
                raise
            if attempt is run:
                sentence = f"{_described(command)} failed at log index {index} and was refused: {type(error).__name__}"
                logger.exception("%s; this is a defect of this release, please report it", sentence)
                failed(sentence)
    raise AssertionError("unreachable")


def _described(command: Any) -> str:
    """Describe a command by its op and caller, for the log. The command need not be valid."""
    fields = command if type(command) is dict else {}
    op = fields.get("op")
    actor = fields.get("actor")
    named = actor if type(actor) is dict else {}
    caller = [f"{kind} {named[kind]:.60}" for kind in ("gateway", "user", "project") if type(named.get(kind)) is str]
    return f"{op if type(op) is str else 'a command':.60} of {', '.join(caller) or 'an unnamed caller'}"


def _stops(error: Exception) -> bool:
    # A key that LMDB does not take is the command's fault.
    return isinstance(error, _OF_THIS_PEER) and not isinstance(error, lmdb.BadValsizeError)


def _decode(payload: bytes) -> tuple[int, list[Any]]:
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
        if ctx.head.is_first_release:
            first_release.validate(command)
    except Invalid as invalid:
        if type(command) is dict and command.get("op") not in OPS:
            raise UnknownEntry(
                f"the entry holds a command {command.get('op')!r}, which this release does not know; upgrade this peer"
            ) from None
        return Refused("invalid", str(invalid)).result()
    action = _OPS[command["op"]]
    if ctx.refusing and action is not session_operation:  # a session refuses what the operation holds
        action = _fail
    if command.get("key") is not None:
        return once(ctx, command, action)
    return outcome(action, ctx, command)


def _refuse(ctx: Context, command: Any) -> Result:
    ctx.refusing = True
    return run(ctx, command)


def _refuse_outright(_ctx: Context, _command: Any) -> Result:
    return command_failed().result()


def _fail(_ctx: Context, _command: Any) -> Ok:
    raise command_failed()


def atomic(ctx: Context, command: Atomic) -> AtomicDone:
    """Apply all operations or none."""

    def action() -> AtomicDone:
        return {"results": _all(ctx, command), "revision": ctx.head.revision}

    return ctx.attempt(action)


def _all(ctx: Context, command: Atomic) -> list[Result]:
    results: list[Result] = []
    for position, operation in enumerate(command["operations"]):
        try:
            results.append({"ok": _OPS[operation["op"]](ctx, operation)})
        except Refused as refused:
            raise Refused(
                "atomic_refused",
                f"nothing was done: operation {position} was refused: {refused.message}",
                failed=position,
                cause=refused.refusal(),
            ) from None
    return results


def compact_changes(ctx: Context, command: CompactChanges) -> ChangesCompacted:
    """Remove changefeed records below `floor`, a bounded number of rows and bytes per command.

    The user actions in these records move to the histories of their images.
    """
    keeper = history.Keeper(ctx)
    wanted = min(command["floor"], ctx.head.revision + 1)
    floor = ctx.head.floor
    end = min(wanted, ctx.head.floor + COMPACT_ROWS_MAX)
    removed_bytes = 0
    while floor < end and (removed_bytes < COMPACT_BYTES_MAX or ctx.head.is_first_release):
        key = change_key(floor)
        if (change := ctx.get(key)) is not None:
            removed_bytes += len(change) + keeper.keep(change)
        ctx.delete(key)
        ctx.head.changes -= 1
        floor += 1
    ctx.head.floor = floor
    keeper.close()
    if "history_keep_s" in command:
        history.expire(ctx, command["history_keep_s"])
    return {"floor": floor, "more": floor < wanted, "revision": ctx.head.revision}


_OPS: dict[str, Callable[[Context, Any], Ok]] = {
    "create_image": create_image,
    "update_image": update_image,
    "delete_image": delete_image,
    "import_image": import_image,
    "offer_copy": offer_copy,
    "withdraw_import": withdraw_import,
    "finish_import": finish_import,
    "confirm_deletions": confirm_deletions,
    "allocate_ids": allocate_ids,
    "open_session": open_session,
    "grant_block": grant_block,
    "seal_blocks": seal_blocks,
    "session_operation": session_operation,
    "register_zone": register_zone,
    "register_gateway": register_gateway,
    "set_zone_lease": set_zone_lease,
    "retire_zone": retire_zone,
    "revoke_certificates": revoke_certificates,
    "compact_changes": compact_changes,
    "add_archive_file": add_archive_file,
    "archive_images": archive_images,
    "expire_archive": expire_archive,
    "set_quota": set_quota,
    "set_metadef": set_metadef,
    "set_rule": set_rule,
    "apply_rules": apply_rules,
    "forget_servers": forget_servers,
    "set_doubts": set_doubts,
    "record_drill": record_drill,
    "report_servers": report_servers,
    "set_prefetched": set_prefetched,
    "report_holdings": report_holdings,
    "set_places": set_places,
    "begin_epoch": begin_epoch,
    "raise_level": raise_level,
    "atomic": atomic,
}
