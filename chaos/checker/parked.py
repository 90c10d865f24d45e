"""Adjusts a history for parked writes, which a gateway acknowledged and then moved to its dead-letter queue.

A parked write does not count as lost. This exempts only the operation that made it, and no other operation on its
image.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, TypedDict

from chaos.checker.history import FAIL, INFO, Operation


class ParkedWrite(TypedDict):
    """A write in a gateway's dead-letter queue, reduced to what the checker needs.

    `op` is create_image, update_image or delete_image. `set` has the attribute values of an update, and `data` the
    SHA-512 hashes of the data that it adds. `reason` is the code with which the write was parked.
    """

    uuid: str
    op: str
    set: dict[str, Any]
    data: list[str]
    reason: str


def parked_write(row: Mapping[str, Any]) -> ParkedWrite:
    """Convert a row of `zonegw parked list --json` into a `ParkedWrite`."""
    command = row["write"]["command"]
    return {
        "uuid": row["write"]["uuid"],
        "op": command["op"],
        "set": command.get("set", {}),
        "data": [location["sha512"] for location in command.get("add_locations", ())],
        "reason": row["reason"]["code"],
    }


def images_with(parked: Iterable[ParkedWrite], op: str) -> set[str]:
    """Return the UUIDs of the images that have a parked write with this `op`."""
    return {write["uuid"] for write in parked if write["op"] == op}


def as_the_registry_saw(operations: Iterable[Operation], parked: Iterable[ParkedWrite]) -> list[Operation]:
    """Return the operations, with the outcomes of parked updates and uploads changed to the registry's view.

    An update that was parked for a conflict has failed. The others get an unknown outcome, because they may have been
    applied before their session was lost.
    """
    return _with_outcomes(operations, parked, in_conflict=FAIL)


def as_readers_saw(operations: Iterable[Operation], parked: Iterable[ParkedWrite]) -> list[Operation]:
    """Return all operations, with the outcome of each parked update and upload changed to unknown.

    This is the view of a gateway's clients, who see even a conflicting write until it is parked.
    """
    return _with_outcomes(operations, parked, in_conflict=INFO)


def _with_outcomes(operations: Iterable[Operation], parked: Iterable[ParkedWrite], in_conflict: str) -> list[Operation]:
    writes: dict[str, list[ParkedWrite]] = defaultdict(list)
    for write in parked:
        writes[write["uuid"]].append(write)
    adjusted = []
    for operation in operations:
        reasons = {
            write["reason"] for write in writes.get(operation.value("uuid"), ()) if _is_origin_of(operation, write)
        }
        outcome = in_conflict if reasons == {"conflict"} and operation.kind == "update" else INFO
        is_excused = reasons and operation.acknowledged
        adjusted.append(replace(operation, outcome=outcome, completed=float("inf")) if is_excused else operation)
    return adjusted


def _is_origin_of(operation: Operation, write: ParkedWrite) -> bool:
    if operation.kind == "upload":
        return operation.value("sha512") in write["data"]
    if operation.kind != "update" or operation.value("gateway") is None:
        return False
    return bool(write["set"]) and write["set"].items() <= operation.asked.get("set", {}).items()
