"""Runs all checks on the history and the final state of a chaos run.

python -m chaos.checker.checks DIRECTORY      check the files of a run again (history.jsonl, evidence.json)
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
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
from chaos.checker.results import FAIL, Check, Image, Result, Violation, overall
from chaos.checker.validators.availability import EXPECTATION, check_availability
from chaos.checker.validators.catch_up import CatchUp, check_catch_ups
from chaos.checker.validators.dedup import check_dedup
from chaos.checker.validators.feeds import check_feeds
from chaos.checker.validators.groups import GroupEvidence, check_groups
from chaos.checker.validators.night import NightEvidence, check_night
from chaos.checker.validators.offline import check_partitioned_zones
from chaos.checker.validators.overload import check_overload
from chaos.checker.validators.peers import check_digests
from chaos.checker.validators.privacy import check_privacy
from chaos.checker.validators.retries import check_applied_once, check_retries, merge_retries
from chaos.checker.validators.servers import check_servers
from chaos.checker.validators.sessions import check_monotonic, check_own_writes
from chaos.checker.validators.staleness import check_staleness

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

    def save(self, directory: Path) -> None:
        (directory / EVIDENCE_FILE).write_text(json.dumps(asdict(self)), encoding="utf-8")

    @classmethod
    def load(cls, directory: Path) -> Evidence:
        """Read the evidence that `save` wrote to a run's directory. Raises OSError, ValueError or TypeError."""
        return cls(**json.loads((directory / EVIDENCE_FILE).read_text(encoding="utf-8")))


def check_run(operations: Sequence[Operation], evidence: Evidence) -> list[Check]:
    """Run all checks that apply to a run's history and final state. Return their results, the most important first."""
    server_checks = check_servers(operations)
    operations = list(takewhile(lambda operation: operation.kind != FINAL_STATE, operations))
    requests = merge_retries(operations)
    histories = histories_of(requests)
    listings = evidence.zones | {peer: rows for group in evidence.groups for peer, rows in group["listings"].items()}
    final = check_acknowledged(requests, evidence.registry, listings, known=evidence.known, parked=evidence.parked)
    checks = [
        _check_recovered(evidence),
        _check_linearizable("registers are linearizable", requests, models.Register(), _register_key),
        _check_linearizable("images at the registry are linearizable", requests, models.ImageLifecycle(), _image_key),
        _check_id_order(requests, operations),
        *_as_checks(final),
        check_retries(operations),
        check_own_writes(histories_of(as_readers_saw(requests, evidence.parked))),
        check_monotonic(operations),
        check_privacy(histories),
        check_partitioned_zones(operations),
        check_staleness(operations),
        check_feeds(operations, evidence.changes),
        check_digests(evidence.digests, evidence.processes),
        *check_groups(evidence.groups, evidence.registry, histories, operations),
        *check_dedup(operations, histories),
        *check_overload(operations),
        *server_checks,
    ]
    if any(operation.kind == EXPECTATION for operation in operations):
        checks.append(check_availability(operations))
    if evidence.night:
        checks += check_night(operations, evidence.night)
    if evidence.catch_ups:
        checks.append(check_catch_ups(evidence.catch_ups))
    if evidence.changes:
        checks.append(check_applied_once(histories, evidence.changes))
    return checks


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


def _check_linearizable(name: str, operations: Iterable[Operation], model: Any, key: Any, promise: str = "P2") -> Check:
    result: Linearizability = linearizability.check(operations, model, key)
    check = Check(
        name, promise, verified=sum(finding.checked for finding in result.having(linearizability.LINEARIZABLE))
    )
    for finding in result.having(VIOLATION):
        check.reject(finding.sentence(), *(operation.number for operation in finding.operations))
    check.unknown += [finding.sentence() for finding in result.having(UNKNOWN)]
    return check


def _check_id_order(requests: Sequence[Operation], attempts: Sequence[Operation]) -> Check:
    """Check that the registry allocated IDs in increasing order.

    In `requests`, each request is merged with its retries. The unmerged `attempts` are searched for the error
    `ids_went_back`, because the client library discards IDs that are too low, which would hide the registry's error.
    """
    check = _check_linearizable("IDs are allocated in order", requests, models.IdAllocation(), allocation, promise="P3")
    for operation in attempts:
        if operation.answered.get("code") == "ids_went_back":
            check.reject(f"{operation.process} was sent IDs below those that it had received", operation.number)
    return check


def _check_recovered(evidence: Evidence) -> Check:
    check = Check("all processes recovered after healing", "P9")
    check.verify(not evidence.troubles, "the cluster did not fully recover, or a part of the run failed")
    for trouble in evidence.troubles:
        check.reject(trouble)
    return check


# Counter of `Result` -> the name of its check, and the promises that it tests.
_COUNTED = {
    "lost": ("no acknowledged write is lost", "P1, P5"),
    "missing_in_zones": ("zones list all acknowledged images", "P5"),
    "duplicate_numbers": ("image numbers are unique", "P3"),
    "duplicate_uuids": ("image UUIDs are unique", "P4"),
    "out_of_order": ("numbers and versions increase", "P3"),
    "phantoms": ("no image exists without a request", "P4"),
    "checksums_wrong": ("image data are unchanged", "data"),
    "other": ("deletions and reported numbers are final", "P1, P3"),
}


def _as_checks(result: Result) -> list[Check]:
    """Convert the result of `check_acknowledged` into one check for each kind of violation."""
    checks = []
    for count, (name, promise) in _COUNTED.items():
        verified = result.checksums_verified if count == "checksums_wrong" else result.acknowledged
        check = Check(name, promise, verified=verified, violations=getattr(result, count))
        check.shown = [Violation(sentence) for sentence in result.sentences.get(count, ())]
        checks.append(check)
    return checks


def main(arguments: Sequence[str]) -> int:
    """Check the saved files of a run again, print the results, and return the exit status.

    The status is 0 without violations, 1 with violations or undecided checks, and 2 for wrong usage or unreadable
    files.
    """
    if len(arguments) != 1:
        print(__doc__, file=sys.stderr)
        return 2
    directory = Path(arguments[0])
    try:
        checks = check_run(read(directory / HISTORY_FILE), Evidence.load(directory))
    except (OSError, ValueError, TypeError, BadHistory) as error:
        print(f"can't check {directory}: {error}", file=sys.stderr)
        return 2
    for check in checks:
        print(
            f"{check.result:<17} {check.promise:<7} {check.name}: {check.verified} verified, {check.violations} broken"
        )
        for sentence in [*(violation.sentence for violation in check.shown), *check.unknown]:
            print(f"    {sentence}")
    print(f"verdict: {overall(checks)}")
    return int(overall(checks) in (FAIL, "unknown"))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
