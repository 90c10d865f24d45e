"""Checks promise P3: image numbers are unique, never change, and increase at each gateway."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise

from chaos.checker.history import Operation
from chaos.checker.image_histories import ImageHistory, number_of, uuid_of
from chaos.checker.results import Image, Result


def check_uniqueness(result: Result, operations: Sequence[Operation], registry: Sequence[Image]) -> None:
    """Check that every number belongs to one image, and every UUID to one row and one acknowledged create."""
    owners: dict[int, set[str]] = defaultdict(set)
    for image in registry:
        if (number := number_of(image)) is not None:
            owners[number].add(uuid_of(image))
    for operation in operations:
        if operation.acknowledged and operation.kind == "create" and operation.value("number") is not None:
            owners[operation.value("number")].add(operation.value("uuid"))
    _add_allocated(result, owners, operations)
    for number, holders in owners.items():
        if len(holders) > 1:
            result.reject("duplicate_numbers", f"number {number} was given to {', '.join(sorted(holders))}")
    creates = (
        operation.value("uuid") for operation in operations if operation.kind == "create" and operation.acknowledged
    )
    for what, uuids in (("in the registry", map(uuid_of, registry)), ("acknowledged as created", creates)):
        for uuid, times in Counter(uuids).items():
            if times > 1:
                result.reject("duplicate_uuids", f"image {uuid} is {what} {times} times")


def _add_allocated(result: Result, owners: dict[int, set[str]], operations: Iterable[Operation]) -> None:
    """Record a violation for overlapping ID allocations, and add each allocation as an owner of the numbers in `owners`
    that it covers.

    The ranges are not expanded: once sorted, each must end before the next begins.
    """
    ranges = sorted(
        (allocation.answered["first"], allocation.answered["last"], allocation.number)
        for allocation in operations
        if allocation.acknowledged and allocation.kind == "allocate"
    )
    for (_, last, lower), (first, _, higher) in pairwise(ranges):
        if first <= last:
            result.reject(
                "duplicate_numbers", f"numbers {first} to {last} were allocated by operations {lower} and {higher}"
            )
    numbers = sorted(owners)
    position = 0
    for first, last, operation in ranges:
        while position < len(numbers) and numbers[position] <= last:
            if numbers[position] >= first:
                owners[numbers[position]].add(f"the range of operation {operation}")
            position += 1


def check_number(result: Result, history: ImageHistory, row: Image | None) -> None:
    """Check that an image keeps the number that its create returned."""
    for create in history.acknowledged("create"):
        number = create.value("number")
        if row is not None and number is not None and number_of(row) != number:
            result.reject(
                "other", f"image {history.uuid} was acknowledged as number {number}, and is now {number_of(row)}"
            )


def check_number_order(result: Result, operations: Iterable[Operation]) -> None:
    """Check that an image created after the acknowledgement of another one at the same gateway has a higher number."""
    by_gateway: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.acknowledged and operation.kind == "create" and operation.value("number") is not None:
            by_gateway[str(operation.value("gateway"))].append(operation)
    for gateway, creates in by_gateway.items():
        _check_rising(result, gateway, creates)


def _check_rising(result: Result, gateway: str, creates: list[Operation]) -> None:
    """Check that each create got a higher image number than all creates that were acknowledged before it began."""
    by_completion = sorted(creates, key=lambda create: create.completed)
    position = 0
    highest = 0
    for create in sorted(creates, key=lambda create: create.invoked):
        while position < len(by_completion) and by_completion[position].precedes(create):
            highest = max(highest, by_completion[position].value("number"))
            position += 1
        if create.value("number") <= highest:
            result.reject(
                "out_of_order",
                f"gateway {gateway}: image {create.value('uuid')} got number {create.value('number')} after {highest} "
                f"had been acknowledged",
            )
