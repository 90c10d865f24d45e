"""Checks guarantee P3: image numbers are unique, never change, and increase at each gateway."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import chain, pairwise

from chaos.checker.history import Operation
from chaos.checker.image_histories import ImageHistory, number_of, uuid_of
from chaos.checker.results import Image, Result

Owners = dict[int, dict[str, list[Operation]]]
"""The holders of each image number: number -> image or allocation -> the operation that returned it, if known."""


def check_uniqueness(result: Result, operations: Sequence[Operation], registry: Sequence[Image]) -> None:
    """Check that every number belongs to one image, and every UUID to one row and one acknowledged create."""
    creates: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.acknowledged and operation.kind == "create":
            creates[operation.value("uuid")].append(operation)
    owners: Owners = defaultdict(dict)
    for image in registry:
        if (number := number_of(image)) is not None:
            owners[number][uuid_of(image)] = creates.get(uuid_of(image), [])[:1]
    for create in chain.from_iterable(creates.values()):
        if create.value("number") is not None:
            owners[create.value("number")][create.value("uuid")] = [create]
    _add_allocated(result, owners, operations)
    for number, holders in sorted(owners.items()):
        if len(holders) > 1:
            sentence = f"number {number} was given to {' and '.join(sorted(holders))}"
            result.reject("duplicate_numbers", sentence, *chain.from_iterable(holders.values()))
    for uuid, times in Counter(map(uuid_of, registry)).items():
        if times > 1:
            result.reject("duplicate_uuids", f"image {uuid} is in the registry {times} times", *creates.get(uuid, ()))
    for uuid, same in creates.items():
        if len(same) > 1:
            result.reject("duplicate_uuids", f"image {uuid} is acknowledged as created {len(same)} times", *same)


def _add_allocated(result: Result, owners: Owners, operations: Iterable[Operation]) -> None:
    """Record a violation for overlapping ID allocations, and add each allocation as an owner of the numbers in `owners`
    that it covers.

    The ranges are not expanded: once sorted, each must end before the next begins.
    """
    allocations = [operation for operation in operations if operation.acknowledged and operation.kind == "allocate"]
    allocations.sort(key=_range_of)
    for lower, higher in pairwise(allocations):
        first = higher.answered["first"]
        last = min(lower.answered["last"], higher.answered["last"])
        if first <= last:
            shared = f"number {first} was" if first == last else f"numbers {first} to {last} were"
            result.reject("duplicate_numbers", f"{shared} allocated twice", lower, higher)
    numbers = sorted(owners)
    position = 0
    for allocation in allocations:
        first, last = _range_of(allocation)
        while position < len(numbers) and numbers[position] <= last:
            if numbers[position] >= first:
                owners[numbers[position]][f"the allocation of {first} to {last}"] = [allocation]
            position += 1


def _range_of(allocation: Operation) -> tuple[int, int]:
    return allocation.answered["first"], allocation.answered["last"]


def check_number(result: Result, history: ImageHistory, row: Image | None) -> None:
    """Check that an image keeps the number that its create returned."""
    for create in history.acknowledged("create"):
        number = create.value("number")
        if row is not None and number is not None and number_of(row) != number:
            sentence = f"image {history.uuid} was acknowledged as number {number}, and is now {number_of(row)}"
            result.reject("renumbered", sentence, create)


def check_number_order(result: Result, operations: Iterable[Operation]) -> None:
    """Check that an image created after the acknowledgement of another one at the same gateway has a higher number."""
    by_gateway: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.acknowledged and operation.kind == "create" and operation.value("number") is not None:
            by_gateway[operation.value("gateway") or "registry"].append(operation)
    for gateway, creates in by_gateway.items():
        _check_rising(result, gateway, creates)


def _check_rising(result: Result, issuer: str, creates: list[Operation]) -> None:
    """Check that each create got a higher image number than all creates that were acknowledged before it began."""
    by_completion = sorted(creates, key=lambda create: create.completed)
    position = 0
    highest = None
    for create in sorted(creates, key=lambda create: create.invoked):
        while position < len(by_completion) and by_completion[position].precedes(create):
            if highest is None or by_completion[position].value("number") > highest.value("number"):
                highest = by_completion[position]
            position += 1
        if highest is not None and create.value("number") <= highest.value("number"):
            sentence = (
                f"{issuer}: image {create.value('uuid')} got number {create.value('number')} "
                f"after {highest.value('number')} had been acknowledged"
            )
            result.reject("out_of_order", sentence, highest, create)
