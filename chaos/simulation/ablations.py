"""Disables single safety rules of the product, to prove that the simulation detects their absence.

If random runs pass with a rule disabled, they don't test that rule. Scripted tests in `tests/raftreg/raft` cover the
consensus rules that random runs exercise too rarely; docs/testing.md names them.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable
from typing import Any

from chaos.simulation import checker, rpc
from chaos.simulation.patches import Patches, replaced
from raftreg.links import founding
from raftreg.offline import recovery, voter_change
from raftreg.offline.recovery import begin_epoch_entry
from raftreg.peer import leadership
from raftreg.peer.reads import Reads
from raftreg.peer.registry_time import RegistryTime
from raftreg.peer.submissions import MergedAllocations
from raftreg.raft import clock, engine
from raftreg.raft.founding import Join, decide
from raftreg.raft.journal import Journal
from raftreg.raft.pace import Pace
from raftreg.raft.read_rounds import ReadRounds
from raftreg.raft.snapshots import Snapshots
from raftreg.raft.transport import RaftTransport
from raftreg.service.age_clock import AgeClock
from raftreg.state import commands, idempotency, machine
from raftreg.state.context import Context, run_handler
from raftreg.state.queries import get_image
from raftreg.state.zones import sessions
from raftreg.storage import write_ahead
from raftreg.storage.store import Store
from raftreg.storage.write_ahead import Replay, replay
from zonegw.blobs.ledger.arrivals import Arrivals
from zonegw.group import state
from zonegw.group.replica import Replica
from zonegw.group.roles import Roles
from zonegw.group.store import ReplicatedStore


def _forget_the_hidden_tail(journal: Journal) -> None:
    journal._forget(journal._stash)
    journal._stash = []


async def _no_barrier(*_: object, **_options: object) -> None:
    return None


def _confirm_at_once(rounds: ReadRounds, *_: object) -> list[Any]:
    completions = [(read.complete, read.index) for read in rounds._sent]
    rounds._sent.clear()
    return completions


def _apply_again(ctx: Any, command: Any, session: Any) -> Any:
    """Replace the session's duplicate detection: apply a repeated operation again instead of replaying its result."""
    return {"sequence": command["sequence"], "result": sessions._perform(ctx, command, session, commands.validate)}


def _continue_numbers(epoch: int, _id_floor: int | None, now_us: int, _age_us: int = 0) -> bytes:
    """Build an unsafe `begin_epoch` entry whose image numbers stay in the old epoch's range, and may be reused."""
    return begin_epoch_entry(epoch, 1, now_us)


def _all_begin_at_first(merged: MergedAllocations, ok: Any) -> None:
    for member, count in zip(merged.members, merged._counts, strict=True):
        if not member.future.done():
            member.future.set_result([{"ok": ok | {"last": ok["first"] + count - 1}}])


def _invented(view: Any, ref: Any) -> Any:
    image = get_image(view, ref)
    return image and {**image, "name": "invented"}


def _durable_at_once(_store: ReplicatedStore) -> asyncio.Future[None]:
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    future.set_result(None)
    return future


def _leaders_begin_at_once() -> Patches:
    """Return patches that let a group's new leader accept writes before it has applied its log.

    They also disable the check that an entry builds on the previous commit, which would skip such a leader's entries.
    """
    take = state._take

    def on_any_base(view: Any, head: state.Head, entry: Any) -> Any:
        entry.base = head.commit
        return take(view, head, entry)

    def is_elected(roles: Roles) -> bool:
        return roles._replica.raft.is_leader and not roles._is_handing_over

    return [(Roles, "_may_lead", is_elected), (state, "_take", on_any_base)]


def _votes_at_once(*arguments: Any) -> Any:
    decision = decide(*arguments)
    return dataclasses.replace(decision, recovering=False) if isinstance(decision, Join) else decision


def _ignores_silence(name: str, own: Any, responses: dict[str, Any], *arguments: Any) -> Any:
    heard = {other: response for other, response in responses.items() if not isinstance(response, str)}
    return decide(name, own, heard if 2 * len(heard) >= len(responses) else responses, *arguments)


RULES: dict[str, Callable[[], Patches]] = {
    "votes-are-durable": lambda: [(Store, "put_hard_state", lambda *_: None)],
    "records-are-replayed": lambda: [(write_ahead, "replay", lambda *_: Replay([]))],
    "lost-records-are-noticed": lambda: [(write_ahead, "replay", lambda *found: Replay(replay(*found).records))],
    "truncations-are-checkpointed": lambda: [(Store, "delete_log", Store.compact_log)],
    "restart-resumes": lambda: [(engine.Core, "resume", lambda *_: None)],
    "truncation-is-tentative": lambda: [(Journal, "end_message", _forget_the_hidden_tail)],
    "older-snapshots-are-refused": lambda: [
        (Snapshots, "_is_newer", lambda *_: True),
        (RaftTransport, "is_repeated_reset", lambda *_: False),  # or a second copy is too rare to be found
    ],
    "chunks-commit-nothing": lambda: [(RaftTransport, "without_unchecked_commit", lambda _, message: message)],
    "reads-have-a-barrier": lambda: [(Reads, "barrier", _no_barrier)],
    "reads-wait-for-a-majority": lambda: [(ReadRounds, "confirm", _confirm_at_once)],
    "reads-return-the-state": lambda: [(rpc, "get_image", _invented)],
    "keys-are-remembered": lambda: [
        (machine, "run_once", lambda ctx, command, action: run_handler(action, ctx, command))
    ],
    "keys-belong-to-callers": lambda: [(idempotency, "SCOPE", ())],
    "merged-allocations-are-divided": lambda: [(MergedAllocations, "divide", _all_begin_at_first)],
    "sessions-apply-once": lambda: [(sessions, "_replay", _apply_again)],
    "epochs-have-numbers-of-their-own": lambda: [(recovery, "begin_epoch_entry", _continue_numbers)],
    "grown-sets-elect-a-leader": lambda: [(voter_change, "new_voters_recover", lambda **_: True)],
    "ages-count-suspensions": lambda: [(AgeClock, "__call__", lambda _clock: clock.now())],
    "dates-are-of-the-majority": lambda: [(RegistryTime, "now_us", lambda time: time._wall_us())],
    "keys-outlive-clock-jumps": lambda: [
        (RegistryTime, "now_us", lambda time: time._wall_us()),
        (Context, "age_us", property(lambda ctx: ctx.time_us)),
        (checker, "CLOCK_OFF_MAX_US", float("inf")),
    ],
    "stores-appear-complete": lambda: [(recovery, "new_store", contextlib.nullcontext)],
    "stuck-voters-name-the-way-out": lambda: [(leadership, "why_no_leader", lambda _raft: "none is elected yet")],
    "timeouts-grow-with-commits": lambda: [(Pace, "extra_s", property(lambda _pace: 0.0))],
    # With --declared.
    "later-disks-recover": lambda: [(founding, "decide", _votes_at_once)],
    "founders-hear-all": lambda: [(founding, "decide", _ignores_silence)],
    "founders-void-earlier-answers": lambda: [(founding, "may_bootstrap", lambda *_: False)],
    # With --groups.
    "groups-acknowledge-commits": lambda: [(ReplicatedStore, "durable", _durable_at_once)],
    "group-reads-catch-up": lambda: [(Replica, "caught_up", _no_barrier)],
    "uploads-leave-receipts": lambda: [(Arrivals, "receipt", lambda _self, _txn, _key: None)],
    "group-leaders-apply-their-log": _leaders_begin_at_once,
    "recovered-groups-give-up-numbers": lambda: [(ReplicatedStore, "was_copied", lambda *_: False)],
    "group-refusals-are-confirmed": lambda: [(Roles, "_confirm", _no_barrier)],
}


def without(rule: str | None) -> contextlib.AbstractContextManager[None]:
    """Disable the named safety rule of RULES during the block. None disables nothing."""
    return replaced(RULES[rule]() if rule is not None else [])
