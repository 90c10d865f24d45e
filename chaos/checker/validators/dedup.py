"""Checks the end of the dedup workload: each zone serves all backups itself, and the data stores have converged.

The hashes of downloads are checked in `contents`, as for all runs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from chaos.checker.history import Operation
from chaos.checker.image_histories import ImageHistory
from chaos.checker.results import Check

# Kinds of operations. ALONE marks the phase in which no zone can read from another. SETTLED is a wait until a condition
# on the data stores holds.
ALONE = "zones-alone"
SETTLED = "settled"


def check_dedup(operations: Sequence[Operation], histories: Mapping[str, ImageHistory]) -> list[Check]:
    """Check that each zone serves all backups by itself, and that the deduplicating data stores have converged. Returns
    no checks for a run without the dedup workload.
    """
    checks = [_check_served_locally(operation, histories) for operation in operations if operation.kind == ALONE]
    for wait in (operation for operation in operations if operation.kind == SETTLED and operation.acknowledged):
        check = Check(wait.asked["condition"], "P10")
        checks.append(check)
        check.verify(not wait.answered["exceptions"], "; ".join(wait.answered["exceptions"]), wait.number)
    return checks


def _check_served_locally(alone: Operation, histories: Mapping[str, ImageHistory]) -> Check:
    check = Check("each zone serves every acknowledged backup by itself", "P10")
    for history in histories.values():
        if history.acknowledged("upload") and all(
            delete.number > alone.number for delete in history.possible("delete")
        ):
            downloads = [download for download in history.acknowledged("download") if download.number > alone.number]
            served = {download.value("gateway") for download in downloads}
            for gateway in alone.asked["gateways"]:
                check.verify(gateway in served, f"{gateway} did not serve image {history.uuid}")
    return check
