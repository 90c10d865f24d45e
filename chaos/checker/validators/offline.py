"""Checks guarantee P6: a partitioned zone serves requests for its own images, and in time.

The history contains the faults too. The `fault` operation of a partition lasts from when the links are cut until
healing begins. A fault's values are the partitioned zones (`cut`), the processes that are `down`, and when the
injection `began`.
"""

from __future__ import annotations

from collections.abc import Iterable

from chaos import config
from chaos.checker.history import Operation
from chaos.checker.results import Check

FAULT = "fault"
# The kinds of requests that a partitioned zone must serve for its own images.
PROMISED = ("create", "upload", "update", "delete", "get", "download", "list", "share")


def check_partitioned_zones(operations: Iterable[Operation]) -> Check:
    """Check that partitioned zones served the requests in PROMISED in time, except while their gateway was down."""
    check = Check("partitioned zones serve requests", "P6")
    all_operations = list(operations)
    faults = [operation for operation in all_operations if operation.kind == FAULT]
    cuts = [fault for fault in faults if fault.asked.get("cut")]
    stops = [fault for fault in faults if fault.asked.get("down")]
    for operation in all_operations:
        if operation.kind in PROMISED and _is_partitioned(operation, cuts) and not _is_down(operation, stops):
            _check_response(check, operation)
    return check


def _is_partitioned(operation: Operation, cuts: Iterable[Operation]) -> bool:
    """Return whether the zone was isolated during the whole operation."""
    zone = operation.value("zone")
    return any(
        zone in cut.asked["cut"] and cut.invoked < operation.invoked and _gave_up(operation) < cut.completed
        for cut in cuts
    )


def _is_down(operation: Operation, stops: Iterable[Operation]) -> bool:
    """Return whether the gateway may have been down or starting during the operation."""
    gateway = operation.value("gateway")
    return any(
        gateway in stop.asked["down"]
        and stop.asked.get("began", stop.invoked) <= _gave_up(operation)
        and operation.invoked <= stop.completed + config.START_MAX_S
        for stop in stops
    )


def _gave_up(operation: Operation) -> float:
    """Return the time at which the client learned the outcome or stopped waiting for it; infinite if it still waits."""
    return float(operation.answered.get("gave_up", operation.completed))


def _check_response(check: Check, operation: Operation) -> None:
    request = f"zone {operation.value('zone')} was partitioned, and must still serve this {operation.kind}"
    took = _gave_up(operation) - operation.invoked
    if not operation.acknowledged:
        refused = operation.answered.get("code", "no response")
        # A refusal that the client has caused, such as for an existing UUID, shows that the gateway works.
        check.verify(refused in config.CLIENT_ERROR_STATUSES, f"{request}; it failed with {refused}", operation.number)
    else:
        check.verify(
            took <= config.PARTITIONED_RESPONSE_MAX_S, f"{request}; the response took {took:.1f} s", operation.number
        )
