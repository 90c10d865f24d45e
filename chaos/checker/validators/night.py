"""Checks the night workload, which runs hundreds of concurrent transfers at one group.

No request may fail unless its gateway is killed, load must cause no election, and memory and traffic must stay bounded.

A fault's `killed` names the process that it kills. A request that was not acknowledged has `code` and `gave_up`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import TypedDict

from chaos.checker.history import FAIL, Operation
from chaos.checker.results import Check

MEMORY_MAX_BYTES = 2**30
# Bytes that gateways may exchange per upload: the messages that create the image and begin and finish the upload, with
# their TLS handshakes.
MESSAGES_MAX_BYTES = 16 * 1024
_REQUESTS = ("create", "upload", "download")


class NightEvidence(TypedDict):
    """The measurements of the night workload (many concurrent transfers at one group) that are not in the history.

    `gateway`: the group's name in the history.
    `sent_to`: for failed uploads, image UUID -> the process that received the upload.
    `elections`: the number of elections in each phase without faults.
    `peak_bytes`: the peak memory of each gateway process; 0 if unknown.
    `bytes_between_gateways`: the API traffic within the group during uploads; measured only with a shared data store.
    """

    gateway: str
    sent_to: dict[str, str]
    elections: dict[str, int]
    peak_bytes: dict[str, int]
    bytes_between_gateways: int | None


def check_night(operations: Sequence[Operation], night: NightEvidence) -> list[Check]:
    served = Check("no request fails unless its own gateway is killed", "P9")
    faults = _faults(operations)
    uploads = _uploads(operations, night)
    for request in (operation for operation in operations if operation.kind in _REQUESTS):
        if request.acknowledged:
            served.accept(request.number)
        elif not _is_excused(request, faults, night):
            gateway = night["sent_to"].get(request.asked["uuid"], request.value("gateway"))
            sentence = (
                f"{request.kind} of {request.asked['uuid']} by {request.process} at {gateway} failed: {_code(request)}"
            )
            served.reject(sentence, request.number)

    overlap = Check("each fault is injected during uploads", "P9")
    for fault in faults:
        if any(upload.invoked < fault.invoked < _end(upload) for upload in uploads):
            overlap.verified += 1
        else:
            overlap.unknown.append(f"no upload was running when the fault {fault.asked['name']} was injected")

    elections = Check("load alone causes no election", "P9")
    for phase, count in night["elections"].items():
        elections.verify(count == 0, f"elections without a fault in the {phase}: {count}")

    memory = Check("a gateway needs at most 1 GiB of memory", "P9")
    for name, peak in night["peak_bytes"].items():
        if peak:
            memory.verify(
                peak <= MEMORY_MAX_BYTES,
                f"{name} needed {peak / 2**20:.0f} MiB of memory, more than the limit of 1 GiB",
            )
        else:
            memory.unknown.append(f"the memory of {name} was not measured, which needs Linux")

    direct = Check("uploads to a shared store pass no second gateway", "P10")
    if (between := night["bytes_between_gateways"]) is not None:
        # Zero bytes mean that the wrong links were measured, because followers must talk to the leader.
        limit = MESSAGES_MAX_BYTES * len(uploads)
        direct.verify(
            0 < between <= limit,
            f"gateways exchanged {between:,} bytes; without image data, 1 to {limit:,} are expected",
        )
    return [served, overlap, elections, memory, direct]


def figures(operations: Sequence[Operation], night: NightEvidence) -> dict[str, str]:
    """Summarize the night workload's requests, elections, memory and traffic for the report, as text by subject."""
    summary = {}
    faults = _faults(operations)
    for kind in _REQUESTS:
        requests = [request for request in operations if request.kind == kind]
        durations = [request.completed - request.invoked for request in requests if request.acknowledged]
        failed = Counter(
            _code(request)
            for request in requests
            if not request.acknowledged and not _is_excused(request, faults, night)
        )
        summary[f"{kind}s"] = (
            f"{len(durations)} served, the slowest in {max(durations, default=0):.1f} s; "
            f"{len(requests) - len(durations) - failed.total()} excused by a kill; {failed.total()} failed"
            + "".join(f", {count} with {code}" for code, count in failed.most_common())
        )
    summary["elections without a fault"] = ", ".join(f"{phase} {count}" for phase, count in night["elections"].items())
    summary["peak memory"] = ", ".join(f"{name} {peak / 2**20:.0f} MiB" for name, peak in night["peak_bytes"].items())
    if (between := night["bytes_between_gateways"]) is not None:
        sent = sum(request.asked["size"] for request in _uploads(operations, night) if request.acknowledged)
        summary["between the gateways"] = f"{between / 2**20:.2f} MiB while {sent / 2**20:.0f} MiB were uploaded"
    return summary


def _is_excused(request: Operation, faults: Sequence[Operation], night: NightEvidence) -> bool:
    """Return whether a failed request is acceptable: it is an upload whose gateway was killed during the transfer.

    A definite refusal is never acceptable, because it comes from a running gateway.
    """
    gateway = night["sent_to"].get(request.asked["uuid"])
    if request.kind != "upload" or request.outcome == FAIL or gateway is None:
        return False
    kills = (fault for fault in faults if fault.asked.get("killed") == gateway)
    return any(request.invoked < kill.completed and kill.invoked < _end(request) for kill in kills)


def _faults(operations: Sequence[Operation]) -> list[Operation]:
    return [operation for operation in operations if operation.kind == "fault"]


def _uploads(operations: Sequence[Operation], night: NightEvidence) -> list[Operation]:
    return [
        operation
        for operation in operations
        if operation.kind == "upload" and operation.value("gateway") == night["gateway"]
    ]


def _end(request: Operation) -> float:
    return min(request.completed, float(request.answered.get("gave_up", math.inf)))


def _code(request: Operation) -> str:
    return str(request.answered.get("code", "no response"))
