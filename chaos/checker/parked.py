"""Parked writes: a gateway acknowledged them, the registry did not take them, and they wait in a dead-letter queue.

Such a write is not lost. It excuses the operation that made it, and no other operation on its image.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, TypedDict

from chaos.checker.history import INFO, Operation


class ParkedWrite(TypedDict):
    """`op` is create_image, update_image or delete_image; `set` has the values that an update gives to attributes."""

    uuid: str
    op: str
    set: dict[str, Any]


def images_with(parked: Iterable[ParkedWrite], op: str) -> set[str]:
    """UUIDs of the images with a parked write of this `op`."""
    return {write["uuid"] for write in parked if write["op"] == op}


def with_unknown_outcomes(operations: Iterable[Operation], parked: Iterable[ParkedWrite]) -> list[Operation]:
    """The operations, with an unknown outcome for each parked update and upload: the registry may have applied a write
    whose session was lost."""
    values: dict[str, list[dict[str, Any]]] = defaultdict(list)
    for write in parked:
        values[write["uuid"]].append(write["set"])
    return [
        replace(operation, outcome=INFO, completed=float("inf"))
        if operation.acknowledged and any(_sets(operation, one) for one in values.get(operation.value("uuid"), ()))
        else operation
        for operation in operations
    ]


def _sets(operation: Operation, values: dict[str, Any]) -> bool:
    if operation.value("gateway") is None:
        return False
    if operation.kind == "upload":
        return "os_hash_value" in values and values["os_hash_value"] == operation.value("sha512")
    asked = operation.asked.get("set") or {}
    return operation.kind == "update" and bool(values) and values.items() <= asked.items()
