"""Checks guarantee P7: clients of a gateway read their own writes, and reads at a gateway are monotonic.

Each operation names its `gateway`. Each response has the gateway's `revision`, as in the header: "EPOCH.REVISION".
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from chaos.checker.changes import ImageChange
from chaos.checker.history import Operation
from chaos.checker.image_histories import ImageHistory
from chaos.checker.results import Check

Revision = tuple[int, int]

UNSYNCED_MAX_S = 5.0
"""How much of the changefeed a single gateway may have to fetch again after a crash, as P7 states."""
# The commit of those changes begins after that time, and may be slow.
_COMMIT_MAX_S = 2.0


def revision_of(cursor: Any) -> Revision | None:
    """Parse a cursor "EPOCH.REVISION". Returns None for any other value, as from a gateway that has no cursor yet."""
    epoch, dot, revision = str(cursor).partition(".")
    return (int(epoch), int(revision)) if dot and epoch.isdecimal() and revision.isdecimal() else None


def check_monotonic(operations: Sequence[Operation]) -> Check:
    """Check that the revisions that a gateway returns never decrease, and are at least what a request demands
    (`after`). A crash of a single gateway may undo the revisions of its last `UNSYNCED_MAX_S`.
    """
    check = Check("reads at a gateway are monotonic", "P7")
    by_gateway: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        revision = revision_of(operation.answered.get("revision"))
        gateway = operation.value("gateway")
        if not operation.acknowledged or revision is None or gateway is None:
            continue
        by_gateway[gateway].append(operation)
        after = revision_of(operation.asked.get("after"))
        if after is not None and revision < after:
            check.reject(
                f"operation {operation.number} requested revision {after} or later, and got {revision}",
                operation.number,
            )
    for gateway, responses in by_gateway.items():
        what = f"gateway {gateway} returned revision"
        for life in _lives(responses, _crashes(operations, gateway)):
            check_never_decreases(check, life, _revision, what)
    return check


def _crashes(operations: Sequence[Operation], gateway: str) -> list[tuple[float, float]]:
    """Return the beginning and the end of each period in which a fault may have crashed a single gateway."""
    healed = [operation.completed for operation in operations if operation.kind == "healing"]
    return [
        (fault.invoked, min((end for end in healed if end > fault.invoked), default=math.inf))
        for fault in operations
        if gateway in fault.asked.get("crashed_gateways", ())
    ]


def _lives(responses: list[Operation], crashes: list[tuple[float, float]]) -> Iterator[list[Operation]]:
    """Yield lists of a gateway's responses, in each of which revisions must not decrease: one for the time before each
    crash, and one for the end.

    Each list also has the durable responses from before the earlier crashes. A response from within a crash's period is
    compared only with those.
    """
    remaining = responses
    for began, ended in crashes:
        yield [response for response in remaining if response.completed < began]
        unsynced_from = began - UNSYNCED_MAX_S - _COMMIT_MAX_S
        durable = [response for response in remaining if response.completed < unsynced_from]
        highest = [max(durable, key=_revision)] if durable else []
        for response in remaining:
            if response.completed >= began and response.invoked <= ended:
                yield [*highest, response]
        remaining = [*highest, *(response for response in remaining if response.invoked > ended)]
    yield remaining


def _revision(operation: Operation) -> Revision:
    return revision_of(operation.answered["revision"]) or (0, 0)


def check_never_decreases(
    check: Check, operations: list[Operation], value: Callable[[Operation], Any], what: str
) -> None:
    """Check that each operation's `value` is at least that of every operation that completed before it began.

    `what` is the start of a violation's description.
    """
    by_end = sorted(operations, key=lambda operation: operation.completed)
    position = 0
    highest = None
    for operation in sorted(operations, key=lambda operation: operation.invoked):
        while position < len(by_end) and by_end[position].precedes(operation):
            if highest is None or value(by_end[position]) > value(highest):
                highest = by_end[position]
            position += 1
        if highest is None or value(operation) >= value(highest):
            check.accept(operation.number)
        else:
            check.reject(
                f"{what} {value(operation)} after it had returned {value(highest)}", highest.number, operation.number
            )


def check_requested_revisions(operations: Sequence[Operation], changes: Sequence[ImageChange]) -> Check:
    """Check that a read which demands a revision (`after`) shows its image as the registry had it then, or later.

    `changes` is the complete changefeed. The zone that serves such a read must have no writes of its own to the image.
    """
    check = Check("reads show the revision that they demand", "P7")
    by_image: dict[str, list[ImageChange]] = defaultdict(list)
    for change in changes:
        by_image[change["uuid"]].append(change)
    for read in operations:
        after = revision_of(read.asked.get("after"))
        if read.kind == "get" and read.acknowledged and after is not None:
            _check_not_older(check, read, after[1], by_image[read.asked["uuid"]])
    return check


def _check_not_older(check: Check, read: Operation, revision: int, changes: list[ImageChange]) -> None:
    earlier = [change for change in changes if change["revision"] <= revision]
    if not earlier:
        return
    allowed = changes[len(earlier) - 1 :]
    if read.answered["found"]:
        name = read.answered["attributes"]["name"]
        shown = f"the name {name!r}"
        is_allowed = any("name" in change and change["name"] == name for change in allowed)
    else:
        shown = "no image"
        is_allowed = any("name" not in change for change in allowed)
    check.verify(
        is_allowed,
        f"image {read.asked['uuid']}: {read.value('gateway')} shows {shown} at revision {revision} or later, "
        f"although the registry had changed that by revision {earlier[-1]['revision']}",
        read.number,
    )


def check_own_writes(histories: Mapping[str, ImageHistory]) -> Check:
    """Check that a read through a gateway returns the last acknowledged write through it, unless another write came
    between.
    """
    check = Check("clients read their own writes", "P7")
    for history in histories.values():
        for read in history.acknowledged("get"):
            if read.value("gateway") is not None:
                _check_found(check, history, read)
                _check_attributes(check, history, read)
        for download in history.by_kind.get("download", ()):
            _check_has_data(check, history, download)
    return check


def _check_found(check: Check, history: ImageHistory, read: Operation) -> None:
    gateway = read.value("gateway")
    found = read.answered.get("found", True)
    created = _earlier_writes(history, "create", read)
    deleted = _earlier_writes(history, "delete", read)
    maybe_deleted = any(not read.precedes(delete) for delete in history.possible("delete"))
    if created and not deleted and not maybe_deleted:
        check.verify(
            found,
            f"image {history.uuid} was created through {gateway}, but {gateway} does not show it",
            created[-1].number,
            read.number,
        )
    if deleted:
        check.verify(
            not found,
            f"image {history.uuid} was deleted through {gateway}, but {gateway} still shows it",
            deleted[-1].number,
            read.number,
        )


def _check_has_data(check: Check, history: ImageHistory, download: Operation) -> None:
    """Check that a download returns neither 204 (no data) nor 404 after an acknowledged upload through its gateway,
    unless the image may have been deleted.
    """
    uploads = [upload for upload in _earlier_writes(history, "upload", download) if not upload.asked.get("staged")]
    if not uploads or not all(download.precedes(delete) for delete in history.possible("delete")):
        return
    status = download.answered.get("code")
    if download.acknowledged:
        check.accept(download.number)
    elif status in (204, 404):
        sentence = f"image {history.uuid}: {download.value('gateway')} responded with {status} after the upload"
        check.reject(sentence, uploads[0].number, download.number)


def _check_attributes(check: Check, history: ImageHistory, read: Operation) -> None:
    seen = read.answered.get("attributes") or {}
    own = _earlier_writes(history, "update", read)
    for name, value in seen.items():
        writes = [update for update in own if name in (update.asked.get("set") or {})]
        if not writes:
            continue
        last = [update for update in writes if not any(update.precedes(later) for later in writes)]
        others = [update for update in history.possible("update") if update not in writes and not read.precedes(update)]
        allowed = [update.asked["set"][name] for update in last + others if name in (update.asked.get("set") or {})]
        check.verify(
            value in allowed,
            f"image {history.uuid}: {read.value('gateway')} shows {name} {value!r} after {allowed} was written there",
            last[-1].number,
            read.number,
        )


def _earlier_writes(history: ImageHistory, kind: str, read: Operation) -> list[Operation]:
    """Return the writes of this `kind` that the read's gateway acknowledged before the read began."""
    gateway = read.value("gateway")
    return [write for write in history.acknowledged(kind) if write.value("gateway") == gateway and write.precedes(read)]
