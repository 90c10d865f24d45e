"""Checks guarantee P14: overload causes refusals, not collapse.

An `overload` operation has the useful throughput of a flood of clients: `before_per_s` and `after_per_s` with `few`
clients, and `during_per_s` with `many`. `out_of_order` counts their calls whose IDs were not monotonic.
"""

from __future__ import annotations

from collections.abc import Sequence

from chaos.checker.history import Operation
from chaos.checker.results import Check

OVERLOAD = "overload"
# The workloads share the machine, so throughput varies more than in the benchmark. A collapse leaves a tenth.
USEFUL_PART_MIN = 0.5


def check_overload(operations: Sequence[Operation]) -> list[Check]:
    """Check useful throughput and the order of IDs in each overload. Return no checks if the run had none."""
    overloads = [operation for operation in operations if operation.kind == OVERLOAD]
    throughput = Check("useful throughput holds during and after overload", "P14")
    order = Check("IDs stay in order under overload", "P3", is_partial=True)
    for overload in overloads:
        if not (overload.acknowledged and overload.value("before_per_s")):
            throughput.unknown.append("the throughput before the overload was not measured")
            continue
        before_per_s = overload.value("before_per_s")
        for phase in ("during", "after"):
            per_s = overload.value(f"{phase}_per_s")
            sentence = (
                f"{per_s:.0f} IDs/s {phase} the overload by {overload.value('many')} clients, "
                f"and {before_per_s:.0f} before it with {overload.value('few')}"
            )
            throughput.verify(per_s >= USEFUL_PART_MIN * before_per_s, sentence, overload.number)
        wrong = overload.value("out_of_order")
        order.verify(not wrong, f"{wrong} calls got a duplicate ID, or one below an earlier call's", overload.number)
    return [throughput, order] if overloads else []
