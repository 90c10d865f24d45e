"""Runs all checks on the history and the final state of a chaos run.

python -m chaos.checker.checks DIRECTORY      check the files of a run again (history.jsonl, evidence.json)
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import takewhile
from pathlib import Path
from typing import Any

from chaos.checker import linearizability, models
from chaos.checker.acknowledged import check_acknowledged
from chaos.checker.changes import ImageChange
from chaos.checker.history import BadHistory, Operation, read
from chaos.checker.image_histories import histories as histories_of
from chaos.checker.linearizability import UNKNOWN, VIOLATION, Linearizability
from chaos.checker.parked import ParkedWrite, as_readers_saw
from chaos.checker.results import Check, Image, Result
from chaos.checker.validators.access import check_access
from chaos.checker.validators.availability import check_availability
from chaos.checker.validators.catalogues import check_listings, check_parked, check_resent_creates
from chaos.checker.validators.catch_up import CatchUp, check_catch_ups
from chaos.checker.validators.commits import check_committed
from chaos.checker.validators.dedup import check_dedup
from chaos.checker.validators.feeds import check_feeds
from chaos.checker.validators.groups import GroupEvidence, check_groups
from chaos.checker.validators.milestones import check_milestones, check_recovered, missed_situations
from chaos.checker.validators.night import NightEvidence, check_night
from chaos.checker.validators.numbers import check_uniqueness
from chaos.checker.validators.offline import check_partitioned_zones
from chaos.checker.validators.overload import check_overload
from chaos.checker.validators.peers import check_digests
from chaos.checker.validators.quorum import check_quorum
from chaos.checker.validators.retries import check_applied_once, check_retries, merge_retries
from chaos.checker.validators.servers import check_servers
from chaos.checker.validators.sessions import check_monotonic, check_own_writes, check_requested_revisions
from chaos.checker.validators.staleness import check_staleness
from chaos.checker.verdict import Verdict, decide

EVIDENCE_FILE = "evidence.json"
HISTORY_FILE = "history.jsonl"
# The kind of operation that marks when the evidence was read.
FINAL_STATE = "final-state"


@dataclass
class Evidence:
    """The final state, read after all faults were healed and all queues drained.

    `changes`: all image changes of the feed, or nothing if the feed was not read.
    `digests`: process -> applied index -> digest. `processes`: those that must have a digest.
    `parked`: the writes in dead-letter queues.
    `groups`: the zones with several gateways. `night`: the measurements of the night workload.
    `catch_ups`: how zones on packet-level links drained their backlogs.
    `troubles`: a sentence for each process that did not recover, and for other failures of the run.
    `lagging`: the gateways that had not drained or caught up when the state was read.
    `situations`: the names of the core situations that the run must exercise; empty unless it is a default run.
    """

    registry: list[Image] = field(default_factory=list)
    zones: dict[str, list[Image]] = field(default_factory=dict)
    known: list[str] = field(default_factory=list)
    parked: list[ParkedWrite] = field(default_factory=list)
    changes: list[ImageChange] = field(default_factory=list)
    digests: dict[str, dict[str, str]] = field(default_factory=dict)
    processes: list[str] = field(default_factory=list)
    troubles: list[str] = field(default_factory=list)
    groups: list[GroupEvidence] = field(default_factory=list)
    night: NightEvidence | None = None
    catch_ups: list[CatchUp] = field(default_factory=list)
    lagging: list[str] = field(default_factory=list)
    situations: list[str] = field(default_factory=list)

    def save(self, directory: Path) -> None:
        (directory / EVIDENCE_FILE).write_text(json.dumps(asdict(self)), encoding="utf-8")

    @classmethod
    def load(cls, directory: Path) -> Evidence:
        """Read the evidence that `save` wrote to a run's directory. Raises OSError, ValueError or TypeError."""
        return cls(**json.loads((directory / EVIDENCE_FILE).read_text(encoding="utf-8")))


def check_run(operations: Sequence[Operation], evidence: Evidence) -> list[Check]:
    """Run all checks that apply to a run's history and final state, and return their results."""
    return [
        *_check_history(operations, evidence.parked, evidence.changes),
        *_check_final_state(_before_final_state(operations), evidence),
        _check_troubles(evidence.troubles),
    ]


def check_history(operations: Sequence[Operation], parked: Sequence[ParkedWrite] | None) -> list[Check]:
    """Run the checks that need no final state, for a run that is still going on or could not be completed.

    `parked` must have all writes that were parked before the history's last read. If they are unknown (None), clients'
    own writes can't be checked.
    """
    requests = merge_retries(_before_final_state(operations))
    numbers = Result()
    check_uniqueness(numbers, requests, [])
    return [*_check_history(operations, parked), _as_checks(numbers, requests)["duplicate_numbers"]]


def _check_history(
    operations: Sequence[Operation], parked: Sequence[ParkedWrite] | None, changes: Sequence[ImageChange] = ()
) -> list[Check]:
    server_checks = check_servers(operations)
    operations = _before_final_state(operations)
    requests = merge_retries(operations)
    checks = [
        check_recovered(operations),
        *check_milestones(operations),
        *check_quorum(requests),
        _check_linearizable("registers are linearizable", _widen_bounded(requests), models.Register(), _register_key),
        _check_linearizable("images at the registry are linearizable", requests, models.ImageLifecycle(), _image_key),
        _check_id_order(requests, operations),
        check_retries(operations),
        check_monotonic(operations),
        *check_access(operations, parked, changes),
        check_partitioned_zones(operations),
        check_staleness(operations),
        *check_availability(operations),
        *check_overload(operations),
        *server_checks,
    ]
    if parked is not None:
        checks.append(check_own_writes(histories_of(as_readers_saw(requests, parked))))
    return checks


def verdict_of(checks: Sequence[Check], operations: Sequence[Operation], evidence: Evidence) -> Verdict:
    """Return the verdict of a run from its checks, and from the core situations that it had to exercise."""
    missed = missed_situations(operations, evidence.situations)
    return decide(checks, is_default=bool(evidence.situations), missed_situations=missed)


def _before_final_state(operations: Sequence[Operation]) -> list[Operation]:
    return list(takewhile(lambda operation: operation.kind != FINAL_STATE, operations))


def _check_final_state(operations: Sequence[Operation], evidence: Evidence) -> list[Check]:
    requests = merge_retries(operations)
    histories = histories_of(requests)
    listings = evidence.zones | {peer: rows for group in evidence.groups for peer, rows in group["listings"].items()}
    final = check_acknowledged(requests, evidence.registry, listings, known=evidence.known, parked=evidence.parked)
    counted = _as_checks(final, requests)
    listed = check_listings(listings, evidence.registry, histories, evidence.parked)
    if evidence.lagging:
        for check in (counted["lost_by_zones"], counted["missing_in_zones"], listed):
            _leave_undecided(check, evidence.lagging)
    checks = [
        *counted.values(),
        listed,
        check_feeds(operations, evidence.changes),
        check_digests(evidence.digests, evidence.processes),
        *check_groups(evidence.groups, evidence.registry, operations),
        *check_dedup(operations, histories),
    ]
    if evidence.parked:
        checks += [
            check_resent_creates(evidence.parked, histories),
            check_parked(evidence.parked, histories, operations),
        ]
    if evidence.night:
        checks += check_night(operations, evidence.night)
    if evidence.catch_ups:
        checks.append(check_catch_ups(evidence.catch_ups))
    if evidence.changes:
        checks += [
            check_committed(histories, evidence.changes),
            check_applied_once(histories, evidence.changes),
            check_requested_revisions(requests, evidence.changes),
        ]
    return checks


def _check_troubles(troubles: Sequence[str]) -> Check:
    check = Check("no process ends, no client gives up, and the cluster settles", "P9", is_partial=True)
    for trouble in troubles:
        check.reject(trouble)
    if not troubles:
        check.accept()
    return check


def _leave_undecided(check: Check, lagging: Sequence[str]) -> None:
    """Turn the violations of a check that needs drained zones into an undecided case: a pending write is not lost."""
    if check.violations:
        check.unknown.append(f"{check.violations} writes had not arrived, because {', '.join(lagging)} still lagged")
        check.violations = 0
        check.shown = []


def _widen_bounded(requests: Sequence[Operation]) -> list[Operation]:
    """Return the requests, with each bounded read beginning earlier by the staleness that it allows."""
    return [
        replace(request, invoked=request.invoked - request.asked["max_staleness_s"])
        if "max_staleness_s" in request.asked
        else request
        for request in requests
    ]


def _register_key(operation: Operation) -> str | None:
    """Return the UUID by which the linearizability check groups a register operation; None for other operations."""
    return operation.asked.get("uuid") if operation.kind in ("write", "cas", "read") else None


def _image_key(operation: Operation) -> str | None:
    """Return the UUID by which the linearizability check groups an image operation, or None to skip the operation.

    Only writes and linearizable reads that went directly to the registry are checked.
    """
    if operation.kind not in ("create", "update", "delete", "get") or "gateway" in operation.asked:
        return None
    return operation.asked.get("uuid") if operation.asked.get("consistency", "linearizable") == "linearizable" else None


def allocation(operation: Operation) -> str | None:
    """Return the key under which `linearizability.check` groups all ID allocations; None for other operations."""
    return "IDs" if operation.kind == "allocate" else None


def _check_linearizable(
    name: str, operations: Sequence[Operation], model: Any, key: Any, guarantee: str = "P2"
) -> Check:
    result: Linearizability = linearizability.check(operations, model, key)
    verified = sum(finding.checked for finding in result.having(linearizability.LINEARIZABLE))
    tested = {operation.number for operation in operations if operation.acknowledged and key(operation) is not None}
    check = Check(name, guarantee, verified=verified, tested=tested)
    for finding in result.having(VIOLATION):
        check.reject(finding.sentence(), *(operation.number for operation in finding.operations))
    check.unknown += [finding.sentence() for finding in result.having(UNKNOWN)]
    return check


def _check_id_order(requests: Sequence[Operation], attempts: Sequence[Operation]) -> Check:
    """Check that the registry allocated IDs in increasing order.

    In `requests`, each request is merged with its retries. The unmerged `attempts` are searched for the error
    `ids_went_back`, because the client library discards IDs that are too low, which would hide the registry's error.
    """
    check = _check_linearizable(
        "IDs are allocated in order", requests, models.IdAllocation(), allocation, guarantee="P3"
    )
    for operation in attempts:
        if operation.answered.get("code") == "ids_went_back":
            check.reject(f"{operation.process} was sent IDs below those that it had received", operation.number)
    return check


def _is_registry_write(request: Operation) -> bool:
    return request.kind in ("create", "update", "delete") and not request.is_at_zone


def _is_zone_write(request: Operation) -> bool:
    return request.kind in ("create", "update", "delete", "upload") and request.is_at_zone


def _is_create(request: Operation) -> bool:
    return request.kind == "create"


def _returns_numbers(request: Operation) -> bool:
    return request.kind in ("create", "allocate")


def _moves_data(request: Operation) -> bool:
    return request.kind in ("upload", "download")


# Counter of `Result` -> the name of its check, its guarantee, and which acknowledged requests test it.
_COUNTED: dict[str, tuple[str, str, Callable[[Operation], bool]]] = {
    "lost_by_registry": ("the final state has each write that the registry acknowledged", "P1", _is_registry_write),
    "lost_by_zones": ("the final state has each write that a zone acknowledged", "P5", _is_zone_write),
    "missing_in_zones": ("zones list all acknowledged images", "feed", _is_create),
    "duplicate_numbers": ("image numbers are unique", "P3", _returns_numbers),
    "renumbered": ("images keep their numbers", "P3", _is_create),
    "out_of_order": ("numbers and versions increase", "P3", _is_create),
    "duplicate_uuids": ("image UUIDs are unique", "P4", _is_create),
    "phantoms": ("no image exists without a request", "P4", _is_create),
    "checksums_wrong": ("image data are unchanged", "P10", _moves_data),
}


def _as_checks(result: Result, requests: Sequence[Operation]) -> dict[str, Check]:
    """Convert the result of `check_acknowledged` into one check for each kind of violation, by its counter."""
    checks = {}
    for counter, (name, guarantee, tests_it) in _COUNTED.items():
        tested = {request.number for request in requests if request.acknowledged and tests_it(request)}
        checks[counter] = Check(
            name,
            guarantee,
            verified=len(tested),
            violations=getattr(result, counter),
            shown=result.shown.get(counter, []),
            tested=tested,
            is_partial=guarantee == "P4",  # only a retry exercises it
        )
    return checks


def main(arguments: Sequence[str]) -> int:
    """Check the saved files of a run again, print the results, and return the exit status.

    The status is that of the run, or 2 for wrong usage or unreadable files.
    """
    if len(arguments) != 1 or arguments[0].startswith("-"):
        print(__doc__, file=sys.stderr)
        return 2
    directory = Path(arguments[0])
    try:
        operations = read(directory / HISTORY_FILE)
        evidence = Evidence.load(directory)
        checks = check_run(operations, evidence)
    except (OSError, ValueError, TypeError, BadHistory) as error:
        print(f"can't check {directory}: {error}; give the directory that has a run's report", file=sys.stderr)
        return 2
    for check in checks:
        counts = f"{check.verified} verified, {check.violations} violations"
        print(f"{check.result:<17} {check.guarantee:<5} {check.name}: {counts}")
        for sentence in [*(violation.sentence for violation in check.shown), *check.unknown]:
            print(f"    {sentence}")
    verdict = verdict_of(checks, operations, evidence)
    for guarantee in verdict.guarantees:
        print(f"{guarantee.key:<5} {guarantee.state:<14} {guarantee.title}")
    print(verdict.sentence)
    print(f"verdict: {verdict.result}")
    return verdict.exit_status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
