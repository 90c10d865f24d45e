"""Long histories of a correct register, for the linearizability checker."""

from __future__ import annotations

import random
from dataclasses import replace

from chaos.checker.history import INFO, OK, Operation

# More writes than can be in progress at the same time.
STALE_BY = 24
# Shares: of all operations, of the writes, of the writes without an answer.
READS, UNKNOWN, NEVER_HAPPENED = 0.4, 0.05, 0.1


def register_history(seed: int, count: int, clients: int) -> list[Operation]:
    """Operations on a correct register, with some lost answers.

    Each client has one operation at a time. The answers are determined at the invocation, so the order of the
    invocations explains them.
    """
    chance, free = random.Random(seed), [0.0] * clients
    held: tuple[int, int | None] = 0, None
    operations = []
    for number in range(1, count + 1):
        client = min(range(clients), key=free.__getitem__)
        at, took = free[client], chance.uniform(0.5, 1.0)
        free[client] = at + took + chance.random()
        version, value = held
        one = Operation(number, f"client-{client}", "read", at, {}, OK, at + took)
        if chance.random() < READS:
            one.answered = {"version": version, "value": value}
        else:
            known, happens = chance.random() >= UNKNOWN, chance.random() >= NEVER_HAPPENED
            one.kind, one.asked = "write", {"value": number}
            if known or happens:
                held = version + 1, number
            if known:
                one.answered = {"version": version + 1}
            else:
                one.outcome, one.completed = INFO, float("inf")
        operations.append(one)
    return operations


def with_stale_read(operations: list[Operation]) -> list[Operation]:
    """The same history, but the last read returns the answer of an older one."""
    reads = [one for one in operations if one.kind == "read"]
    last = reads[-1]
    newest = last.answered["version"] - STALE_BY
    old = next(one for one in reversed(reads) if one.answered["version"] <= newest)
    return [replace(one, answered=old.answered) if one is last else one for one in operations]
