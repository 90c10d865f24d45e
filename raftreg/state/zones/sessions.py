"""Gateway sessions, which apply each operation of a gateway once and in order, and fence outdated gateways.

A session has the sequence number of its last operation, a running hash over all operations, and the results of the
last `SESSION_WINDOW` operations. An operation is applied only if it has the next sequence number and the right hash. An
older one gets its stored result. Any contradiction means that the gateway's disk was rolled back or cloned: its session
is fenced.

An operation is `ahead` if it was sent before the responses to earlier batches arrived. It widens the window, up to
`SESSION_WINDOW_AHEAD`, until the next ordinary operation. It never fences: the gateway may since have taken back a
write before it, and given its sequence number to another.

A gateway may have more acknowledged operations from an older epoch than this state has. That is no contradiction: the
epoch ended without them. The gateway learns the last operation of the session here, and sends the later ones again, in
the same session and with the same image numbers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal, Protocol

from raftreg.state.context import Context, Refused, command_failed, run_handler
from raftreg.state.encoding.tables import hash16, pack, result_key, unpack
from raftreg.state.ids.allocator import check_floor, live_session, raise_floor, seal_all, transfer_blocks
from raftreg.state.images.image_commands import create_image, delete_image, update_image
from raftreg.state.limits import PAYLOAD_DEPTH_MAX, SESSION_WINDOW, SESSION_WINDOW_AHEAD, SESSIONS_PER_GATEWAY_MAX
from raftreg.state.queries import may_have_had_session
from raftreg.state.schema import (
    Actor,
    Command,
    Fenced,
    Ok,
    OpenSession,
    OperationApplied,
    Result,
    Session,
    SessionBefore,
    SessionCommand,
    SessionOpened,
    SessionOperation,
    SessionResult,
)
from raftreg.state.stored_results import with_current_images, without_images
from raftreg.state.validators.values import Invalid
from raftreg.state.zones.registration import ensure_gateway, refuse_retired, save_gateway

CHAIN_START = bytes(16)
_UNREADABLE = "the payload is not msgpack"

_INNER_HANDLERS: dict[str, Callable[[Context, Any, Session], Ok]] = {
    "create_image": create_image,
    "update_image": update_image,
    "delete_image": delete_image,
}
SESSION_OPS = frozenset(_INNER_HANDLERS)
"""The commands that a session operation can contain."""


class Validate(Protocol):
    """The type of `commands.validate`, which is passed in because that module imports this one."""

    def __call__(self, command: Any, level: int, *, in_session: bool) -> Command: ...


# -- opening ------------------------------------------------------------------------------------------------------


def open_session(ctx: Context, command: OpenSession) -> SessionOpened:
    """Open a new session and fence the gateway's older one, or return the state of a known session.

    The session is fenced if the gateway's own state contradicts it.
    """
    refuse_retired(ctx, command["zone"])
    older_epoch = _is_from_older_epoch(ctx, command)
    highest = command.get("highest_number", 0)
    if older_epoch:
        check_floor(ctx, highest)
    session = _find_session(ctx, command)
    if session is None:
        session = _create_session(ctx, command, older_epoch)
    if session is None:
        return _result_for_unknown(ctx, command)
    if session["fenced"] is None and _contradicts(ctx, session, command, older_epoch):
        fence(ctx, command, session, "diverged")
    if older_epoch:
        raise_floor(ctx, command, highest)
        _record_lacking(ctx, command, session)
    return _result_for(ctx, session)


def _is_from_older_epoch(ctx: Context, command: OpenSession) -> bool:
    """Return whether the gateway's last acknowledgement is from an older epoch. Refuse an epoch that is unknown here.

    A gateway without any acknowledgement sends epoch 0, which does not count as older.
    """
    acked = command.get("epoch", 0)
    began = command.get("epoch_began", 0)
    epoch = ctx.epoch()["epoch"]
    time_us = ctx.epoch()["time"]
    if acked > epoch or (acked == epoch and began != time_us):
        raise Refused(
            "epoch_unknown",
            f"gateway {command['gateway']} was acknowledged in an epoch {acked} that this cluster, in its epoch "
            f"{epoch}, never was in: restore it once more with --epoch {acked + 1} or higher",
            epoch=epoch,
        )
    return 0 < acked < epoch


def _find_session(ctx: Context, command: OpenSession) -> Session | None:
    session = ctx.session(command["session"])
    if session is None:
        return None
    if (session["gateway"], session["zone"]) != (command["gateway"], command["zone"]):
        raise Refused("session_unknown", f"session {command['session']} belongs to another gateway; mint a new UUID")
    if session["fenced"] == "superseded":
        raise Refused(
            "session_fenced",
            f"session {command['session']} was superseded by a newer one of its gateway; open one under a new UUID",
            token=session["token"],
        )
    return session


def _create_session(ctx: Context, command: OpenSession, older_epoch: bool) -> Session | None:
    """Create a session, fence the gateway's previous session, and return the new one.

    With `older_epoch`, the session dates from before a restore of the registry. It then inherits the previous session's
    ID blocks, because the gateway has used their numbers.

    Return None if the gateway reports acknowledged operations in this unknown session, and a restore is not the only
    explanation: there was none, or the registry has pruned old sessions of this gateway. Also return None if the
    session was deleted when the gateway was removed.
    """
    gateway = ensure_gateway(ctx, command, command["gateway"], command["zone"])
    has_past = command["acked_sequence"] > 0 or command["acked_hash"] != CHAIN_START
    if command["session"] in gateway.get("ended", ()):
        return None
    if has_past and (may_have_had_session(gateway, command["session"]) or not older_epoch):
        return None
    older = ctx.session(gateway["session"]) if gateway["session"] is not None else None
    gateway["token"] += 1
    blocks = []
    if older is not None and older_epoch:
        blocks = transfer_blocks(ctx, older, command["session"], gateway["token"])
    if older is not None and older["fenced"] is None:
        fence(ctx, command, older, "superseded")
    gateway["session"] = command["session"]
    gateway["sessions"].append(command["session"])
    while len(gateway["sessions"]) > SESSIONS_PER_GATEWAY_MAX:
        ctx.forget_session(gateway["sessions"].pop(0))
        ctx.head.sessions -= 1
    save_gateway(ctx, gateway)
    session = ctx.new_session(
        {
            "session": command["session"],
            "gateway": command["gateway"],
            "zone": command["zone"],
            "token": gateway["token"],
            "last_sequence": 0,
            "last_hash": CHAIN_START,
            "opened_at": ctx.time_us,
            "fenced": None,
            "blocks": blocks,
            "follows": older["session"] if older is not None else None,
            "lacked": 0,
        }
    )
    ctx.head.sessions += 1
    _record(ctx, command, session)
    return session


def _result_for_unknown(ctx: Context, command: OpenSession) -> SessionOpened:
    return _opened(ctx, command["session"], 0, CHAIN_START, token=0, diverged=True, follows=None)


def _result_for(ctx: Context, session: Session) -> SessionOpened:
    before = ctx.session(session["follows"]) if session["follows"] is not None else None
    return _opened(
        ctx,
        session["session"],
        session["last_sequence"],
        session["last_hash"],
        token=session["token"],
        diverged=session["fenced"] is not None,
        follows=None if before is None else {"session": before["session"], "last_sequence": before["last_sequence"]},
    )


def _opened(
    ctx: Context,
    session: str,
    last_sequence: int,
    last_hash: bytes,
    *,
    token: int,
    diverged: bool,
    follows: SessionBefore | None,
) -> SessionOpened:
    epoch = ctx.epoch()
    return {
        "session": session,
        "last_sequence": last_sequence,
        "last_hash": last_hash,
        "token": token,
        "diverged": diverged,
        "follows": follows,
        "epoch": epoch["epoch"],
        "epoch_revision": epoch["revision"],
        "epoch_began": epoch["time"],
        "revision": ctx.head.revision,
        "window": SESSION_WINDOW_AHEAD,
    }


def _record_lacking(ctx: Context, command: OpenSession, session: Session) -> None:
    """Record, for operators, how many operations of an older epoch the gateway has to send again."""
    lacked = command["acked_sequence"] - session["last_sequence"]
    if lacked > 0 and session["fenced"] is None and session["lacked"] != lacked:
        session["lacked"] = lacked
        ctx.touch(session)
        _record(ctx, command, session)


def _contradicts(ctx: Context, session: Session, command: OpenSession, older_epoch: bool) -> bool:
    """Return whether the gateway's state contradicts its session, so that the session must be fenced.

    It does if the hashes differ, or if the gateway has acknowledgements for operations that were not applied, unless
    they are from an older epoch. A gateway that lacks applied operations is not fenced, since its request may be a
    delayed duplicate. If its database was really rolled back, the gateway learns that from the response, and its next
    session ends this one.
    """
    acked = command["acked_sequence"]
    last = session["last_sequence"]
    if last > command["highest_sequence"]:
        return False
    if acked > last:
        return not older_epoch
    if acked == last:
        return command["acked_hash"] != session["last_hash"]
    if acked == 0:
        return command["acked_hash"] != CHAIN_START
    stored = ctx.session_result(session["session"], acked)
    if stored is None:
        # The result has left the window. The hash of the next operation will show a contradiction.
        return False
    return stored.hash != command["acked_hash"]


# -- fencing ------------------------------------------------------------------------------------------------------


def fence(ctx: Context, command: Command, session: Session, reason: Fenced) -> None:
    """Fence a session: refuse all its further operations, seal its ID blocks and delete its stored results."""
    kept = window(session)
    session["fenced"] = reason
    session.pop("oldest", None)
    seal_all(ctx, session)
    for sequence in kept:
        ctx.delete(result_key(session["session"], sequence))
    _record(ctx, command, session)


def _record(ctx: Context, command: Command, session: Session) -> None:
    ctx.next_revision()
    fields = {
        "session": session["session"],
        "gateway": session["gateway"],
        "zone": session["zone"],
        "token": session["token"],
        "last_sequence": session["last_sequence"],
        "fenced": session["fenced"],
        "lacked": session["lacked"],
    }
    ctx.record("session", command, fields)


# -- operations ---------------------------------------------------------------------------------------------------


def window(session: Session) -> range:
    """Return the sequence numbers whose results a session stores; none if it is fenced."""
    if session["fenced"]:
        return range(0)
    end = session["last_sequence"] + 1
    start = session.get("oldest") or max(1, end - SESSION_WINDOW)
    return range(start, end)


def session_operation(ctx: Context, command: SessionOperation, validate: Validate) -> OperationApplied:
    """Apply a gateway session's next operation, or return the stored result of a repeated one.

    An operation that contradicts the session fences it, unless it may just be late or was sent `ahead`. In all other
    cases in which this raises Refused, the state is unchanged.
    """
    session = live_session(ctx, command["session"], command["gateway"])
    sequence = command["sequence"]
    last = session["last_sequence"]
    if sequence > last + 1:
        raise Refused(
            "sequence_gap",
            f"operation {sequence} came before {last + 1}; send the ones between first",
            last_sequence=last,
        )
    if sequence <= last:
        return _replay(ctx, command, session)
    if command["previous_hash"] != session["last_hash"]:
        raise _handle_divergence(ctx, command, session)
    return _advance(ctx, command, session, validate)


def _replay(ctx: Context, command: SessionOperation, session: Session) -> OperationApplied:
    sequence = command["sequence"]
    stored = ctx.session_result(session["session"], sequence)
    if stored is None:
        raise Refused(
            "session_diverged",
            f"operation {sequence} is too old to tell whether it is what this session holds",
            sequence=sequence,
            last_sequence=session["last_sequence"],
        )
    if stored.hash != hash16(command["previous_hash"] + command["payload"]):
        raise _handle_divergence(ctx, command, session)
    return {"sequence": sequence, "result": with_current_images(ctx, stored.result), "replayed": True}


def _handle_divergence(ctx: Context, command: SessionOperation, session: Session) -> Refused:
    """Return the refusal for an operation that contradicts its session, and fence the session.

    An operation that was sent before earlier batches were acknowledged (`ahead`) is only refused.
    """
    if command.get("ahead"):
        return Refused(
            "sequence_gap",
            f"operation {command['sequence']} does not follow those before it; send it without `ahead`",
            last_sequence=session["last_sequence"],
        )
    fence(ctx, command, session, "diverged")
    return Refused(
        "session_diverged",
        f"operation {command['sequence']} is not what this session holds (or is too old to tell); it is fenced now",
        sequence=command["sequence"],
        last_sequence=session["last_sequence"],
    )


def _advance(ctx: Context, command: SessionOperation, session: Session, validate: Validate) -> OperationApplied:
    sequence = command["sequence"]
    result = _perform(ctx, command, session, validate)
    session["last_sequence"] = sequence
    session["last_hash"] = hash16(command["previous_hash"] + command["payload"])
    ctx.touch(session)
    stored = SessionResult(session["last_hash"], without_images(result))
    ctx.insert(result_key(session["session"], sequence), pack(stored))
    if sequence > SESSION_WINDOW:
        oldest = session.pop("oldest", sequence - SESSION_WINDOW)
        kept_from = sequence + 1 - (SESSION_WINDOW_AHEAD if command.get("ahead") else SESSION_WINDOW)
        for old in range(oldest, kept_from):
            ctx.delete(result_key(session["session"], old))
        if command.get("ahead"):
            session["oldest"] = max(oldest, kept_from)
    return {"sequence": sequence, "result": result}


def _perform(ctx: Context, command: SessionOperation, session: Session, validate: Validate) -> Result:
    """Apply the command in the payload and return its result. A refused command uses up its sequence number, too."""
    if ctx.refusing:
        return command_failed().result()
    try:
        inner = unpack(command["payload"])
    except ValueError:  # its text differs between releases of Python and msgpack
        return Refused("invalid", _UNREADABLE).result()
    try:
        validate(inner, ctx.head.level, in_session=True)
        if inner["op"] not in SESSION_OPS:
            raise Invalid(f"op {inner['op']} cannot come in a session; {', '.join(sorted(SESSION_OPS))} can")
    except Invalid as invalid:
        return Refused("invalid", _UNREADABLE if _is_too_deep(inner) else str(invalid)).result()
    return run_handler(_run_inner, ctx, inner, session, (command.get("actor") or {}).get("peer"))


def _is_too_deep(value: Any) -> bool:
    """Return whether a decoded payload is nested so deeply that another peer's msgpack may have failed to decode it."""
    level = [value]
    for _ in range(PAYLOAD_DEPTH_MAX):
        level = [
            item
            for outer in level
            if type(outer) in (list, dict)
            for item in (outer.values() if type(outer) is dict else outer)
        ]
    return bool(level)


def _set_origin(actor: Actor, name: Literal["zone", "gateway"], value: str) -> None:
    """Set the actor's zone or gateway to the session's `value`. Refuse a command that names a different one."""
    if actor.get(name) not in (None, value):
        raise Refused("invalid", f"the actor's {name} is {actor[name]}, the session's is {value}")
    actor[name] = value


def _run_inner(ctx: Context, inner: SessionCommand, session: Session, peer: str | None) -> Ok:
    actor: Actor = {**(inner.get("actor") or {})}
    _set_origin(actor, "zone", session["zone"])
    _set_origin(actor, "gateway", session["gateway"])
    # A gateway can't vouch for administrators or other certificates.
    actor.pop("admin", None)
    actor.pop("certificate", None)
    actor.pop("peer", None)
    if peer is not None:
        actor["peer"] = peer
    handler = ctx.handler_for(inner["op"], _INNER_HANDLERS[inner["op"]])
    return handler(ctx, {**inner, "actor": actor}, session)
