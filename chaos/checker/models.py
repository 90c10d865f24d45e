"""Models for the linearizability check: how a register, an image and the ID counter respond without concurrency.

A model is pure, and its states are hashable. These kinds of operations are used, written as
`request values -> response values` (missing values of a response are not checked):

    Register         write  value -> version                  create the register, or change it in any version
                     cas    base, value -> version            change it if it is in version `base`
                     read   -> version, value                 version 0: it does not exist
    ImageLifecycle   create -> version, number
                     update set: {...}, base -> version       with `base`: refused in any other version
                     delete
                     get    -> found, version, number, attributes: {...}
    IdAllocation     allocate -> first, last                  also a granted block of IDs
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

from chaos.checker.history import INFO, Operation

State = Hashable


class Model(Protocol):
    """The sequential specification of an object, against which a history is checked for linearizability."""

    def initial(self) -> State:
        """Return the state before the first operation."""
        ...

    def step(self, state: Any, operation: Operation) -> State | None:
        """Return the state after the operation; None if its recorded response is impossible in `state`."""
        ...

    def excluded(self, state: Any, operation: Operation) -> bool:
        """Return whether the operation's response is impossible in `state` and in every later state; False if
        unsure.
        """
        ...

    def state_after(self, operation: Operation) -> State | None:
        """Return the state after an acknowledged operation, as far as `excluded` needs it; None if its response doesn't
        show that.
        """
        ...

    def reads(self, operation: Operation) -> bool:
        """Return whether the operation never changes the state."""
        ...

    def learn(self, operations: Sequence[Operation]) -> list[Operation]:
        """Return the operations, after adding what reads reveal about the writes of unknown outcome.

        A write whose value was read in some version took effect in that version, or not at all. Values that no client
        has read don't matter: they become UNSEEN, so that the checker treats their writes as interchangeable.
        """
        ...


UNSEEN = "(unseen)"
"""The placeholder for a value that no client has read, in a write of unknown outcome."""


class Value(NamedTuple):
    """The version and the value of a register."""

    version: int
    value: Any


class Register:
    """The model of a versioned register with read, write and compare-and-set.

    Written values should be unique, so that a read identifies its write.
    """

    def initial(self) -> Value:
        return Value(0, None)

    def reads(self, operation: Operation) -> bool:
        return operation.kind == "read"

    def step(self, state: Value, operation: Operation) -> Value | None:
        version = operation.answered.get("version")
        value = operation.asked.get("value")
        if operation.kind == "read":
            same = version in (None, state.version) and operation.answered.get("value", state.value) == state.value
            return state if same else None
        if operation.kind == "cas" and operation.asked["base"] != state.version:
            return None
        return Value(state.version + 1, value) if version in (None, state.version + 1) else None

    def excluded(self, state: Value, operation: Operation) -> bool:
        version = operation.answered.get("version")
        if operation.kind == "read":
            return version is not None and version < state.version
        base_is_outdated = operation.kind == "cas" and operation.asked["base"] < state.version
        return base_is_outdated or (version is not None and version <= state.version)

    def state_after(self, operation: Operation) -> Value | None:
        version = operation.answered.get("version")
        return None if version is None else Value(version, operation.value("value"))

    def learn(self, operations: Sequence[Operation]) -> list[Operation]:
        writers = Counter(operation.asked.get("value") for operation in operations if operation.kind != "read")
        seen: dict[Any, int | None] = {}
        for read in operations:
            if read.kind == "read" and read.acknowledged:
                seen[read.answered.get("value")] = read.answered.get("version")
        return [
            self._refine_write(operation, seen)
            if operation.outcome == INFO and writers[operation.asked.get("value")] == 1
            else operation
            for operation in operations
        ]

    @staticmethod
    def _refine_write(write: Operation, seen: Mapping[Any, int | None]) -> Operation:
        value = write.asked.get("value")
        if value not in seen:
            return replace(write, asked=write.asked | {"value": UNSEEN})
        return write if seen[value] is None else replace(write, answered={"version": seen[value]})


class Image(NamedTuple):
    """The state of an image in the model `ImageLifecycle`.

    `phase` is absent, present or deleted. `attributes` are the sorted names and values that clients have set.
    """

    phase: str = "absent"
    version: int = 0
    number: int | None = None
    attributes: tuple[tuple[str, Any], ...] = ()


class ImageLifecycle:
    """The model of an image, which is created once, updated, and deleted permanently.

    Versions start at 1 and increase by one.
    """

    def initial(self) -> Image:
        return Image()

    def reads(self, operation: Operation) -> bool:
        return operation.kind == "get"

    def step(self, state: Image, operation: Operation) -> Image | None:
        answered = operation.answered
        if operation.kind == "get":
            return state if _matches_read(state, answered) else None
        if operation.kind == "create":
            if state.phase != "absent" or answered.get("version") not in (None, 1):
                return None
            attributes = _merged((), operation.asked.get("attributes") or {})
            return Image("present", 1, answered.get("number"), attributes)
        if state.phase != "present" or operation.asked.get("base") not in (None, state.version):
            return None
        if operation.kind == "delete":
            return Image("deleted", state.version + 1, state.number)
        if answered.get("version") not in (None, state.version + 1):
            return None
        return state._replace(
            version=state.version + 1, attributes=_merged(state.attributes, operation.asked.get("set") or {})
        )

    def excluded(self, state: Image, operation: Operation) -> bool:
        version = operation.answered.get("version")
        base = operation.asked.get("base")
        if operation.kind == "get":
            return _rules_out_read(state, operation.answered)
        if operation.kind == "create":
            return state.phase != "absent"
        if state.phase == "deleted" or (base is not None and base < state.version):
            return True
        return version is not None and version <= state.version

    def state_after(self, operation: Operation) -> Image | None:
        if operation.kind == "delete":
            return Image("deleted")
        version = operation.answered.get("version")
        return None if version is None else Image("present", version)

    def learn(self, operations: Sequence[Operation]) -> list[Operation]:
        seen = set(_values(operation.answered.get("attributes") for operation in operations))
        return [
            _mask_unseen(operation, seen) if operation.outcome == INFO and operation.kind == "update" else operation
            for operation in operations
        ]


def _values(attributes: Iterable[Mapping[str, Any] | None]) -> Iterable[tuple[str, Any]]:
    for values in attributes:
        yield from _merged((), values or {})


def _mask_unseen(update: Operation, seen: set[tuple[str, Any]]) -> Operation:
    """Return the update with the placeholder UNSEEN in place of every value that no client has read."""
    changes = _merged((), update.asked.get("set") or {})
    blurred = {name: value if (name, value) in seen else UNSEEN for name, value in changes}
    return replace(update, asked=update.asked | {"set": blurred})


def _matches_read(state: Image, answered: Mapping[str, Any]) -> bool:
    if not answered.get("found", True):
        return state.phase != "present"
    if state.phase != "present" or answered.get("version", state.version) != state.version:
        return False
    number = answered.get("number")
    if number is not None and state.number is not None and number != state.number:
        return False
    seen = answered.get("attributes") or {}
    held = dict(state.attributes)
    return all(name not in held or held[name] == value for name, value in seen.items())


def _rules_out_read(state: Image, answered: Mapping[str, Any]) -> bool:
    if not answered.get("found", True):
        return False
    return state.phase == "deleted" or answered.get("version", state.version) < state.version


def _merged(attributes: tuple[tuple[str, Any], ...], changes: Mapping[str, Any]) -> tuple[tuple[str, Any], ...]:
    fresh = {name: tuple(value) if isinstance(value, list) else value for name, value in changes.items()}
    return tuple(sorted((dict(attributes) | fresh).items()))


class IdAllocation:
    """The model of the registry's ID counter: every allocation is above all earlier ones. Gaps are allowed."""

    def initial(self) -> int:
        return 0

    def reads(self, operation: Operation) -> bool:
        # An allocation without a response can at most leave a gap, so it counts as changing nothing.
        return not operation.acknowledged

    def step(self, state: int, operation: Operation) -> int | None:
        first = operation.answered["first"]
        last = operation.answered["last"]
        return int(last) if state < first <= last else None

    def excluded(self, state: int, operation: Operation) -> bool:
        return bool(operation.answered["first"] <= state)

    def state_after(self, operation: Operation) -> int:
        return int(operation.answered["last"])

    def learn(self, operations: Sequence[Operation]) -> list[Operation]:
        return list(operations)
