"""Checks that peers without a quorum acknowledge no write (P1), and serve no linearizable read (P2).

A `no-quorum` operation lasts while the voters in its `peers` certainly reach no majority. With `is_total`, no voter
does. A request to a single voter names it as `peer`.
"""

from __future__ import annotations

from collections.abc import Sequence

from chaos.checker.history import Operation
from chaos.checker.results import Check
from chaos.checker.validators.retries import WRITES

NO_QUORUM = "no-quorum"
_READS = ("read", "get", "list")


def check_quorum(requests: Sequence[Operation]) -> list[Check]:
    """Check the requests that began while their peer had no quorum. Returns no checks if that never happened.

    Pass `requests` with merged retries.
    """
    periods = [operation for operation in requests if operation.kind == NO_QUORUM and operation.acknowledged]
    writes = Check("peers without a quorum acknowledge no write", "P1", is_partial=True)
    reads = Check("peers without a quorum serve no linearizable read", "P2", is_partial=True)
    for period in periods:
        for request in requests:
            if not _needs_peers_of(request, period):
                continue
            if request.kind in (*WRITES, "allocate"):
                _check_refused(writes, request, period)
            elif request.kind in _READS and "max_staleness_s" not in request.asked:
                _check_refused(reads, request, period)
    return [writes, reads] if periods else []


def _needs_peers_of(request: Operation, period: Operation) -> bool:
    """Return whether a request began during the period, and could reach only peers that had no quorum."""
    if request.is_at_zone or not period.invoked < request.invoked < period.completed:
        return False
    return bool(period.asked["is_total"]) or request.asked.get("peer") in period.asked["peers"]


def _check_refused(check: Check, request: Operation, period: Operation) -> None:
    if not request.acknowledged:
        check.accept(request.number)
    elif request.completed < period.completed:
        peer = request.asked.get("peer", "the registry")
        sentence = f"{peer} could reach no majority of the voters, but this {request.kind} succeeded"
        check.reject(sentence, period.number, request.number)
