"""Generates fuzzing values: extreme values, values of the wrong type, and mutations of valid documents."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import msgpack
import orjson

_NUMBERS = (
    0, -1, 1, 2, 255, 2**31 - 1, 2**31, 2**32, 2**53 - 1, 2**53, 2**62 - 1, 2**63 - 1, 2**63, 2**64 - 1, -(2**31),
    -(2**63), 0.5, -0.0, 1e-320, 1e308,
)  # fmt: skip
_STRINGS = (
    "",
    " ",
    "0",
    "-1",
    "null",
    "true",
    "a",
    "é",
    "\0",
    "\x7f",
    "\r\nX-Evil: 1",
    "\u202e",
    "\ufeff",
    "\U0001f4a9",
    "%00",
    "%2e%2e%2f",
    "../../../../etc/passwd",
    "' OR 1=1 --",
    "{}",
    "[]",
    "00000000-0000-0000-0000-000000000000",
    "9" * 400,
    "1e999",
    "NaN",
    "٣",
)
_LENGTHS = (1, 16, 255, 256, 4096, 70_000)
_DEPTHS = (2, 10, 100, 600, 1100, 5000)
_COPIES_MAX = 300


class Values:
    """A generator of extreme values, and of mutations of documents and bytes, which draws from `chance`."""

    def __init__(self, chance: random.Random) -> None:
        self.chance = chance

    def string(self) -> str:
        if self.chance.random() < 0.8:
            return self.chance.choice(_STRINGS)
        return self.chance.choice("aé\0%/ ") * self.chance.choice(_LENGTHS)

    def scalar(self) -> Any:
        return self.chance.choice((None, True, False, self.chance.choice(_NUMBERS), self.string(), self.string()))

    def value(self) -> Any:
        """Return a random JSON value: usually a scalar, sometimes a short list or object."""
        kind = self.chance.random()
        if kind < 0.8:
            return self.scalar()
        if kind < 0.9:
            return [self.scalar() for _ in range(self.chance.choice((0, 1, 3)))]
        return {self.string(): self.scalar() for _ in range(self.chance.choice((0, 1, 3)))}

    def mutate(self, value: Any) -> Any:
        """Return a copy of a document with one random mutation, usually in a nested value."""
        if isinstance(value, dict) and value and self.chance.random() < 0.9:
            return self._changed_map(value)
        if isinstance(value, list) and value and self.chance.random() < 0.9:
            return self._changed_list(value)
        if type(value) is int and self.chance.random() < 0.5:
            return self.chance.choice((value - 1, value + 1, -value, value << 32, str(value), float(value)))
        if isinstance(value, str) and self.chance.random() < 0.5:
            cut = self.chance.randint(0, len(value))
            return value[:cut] + self.chance.choice(("", self.string(), value)) + value[cut:]
        return self.value()

    def mutate_repeatedly(self, value: Any) -> Any:
        """Return a copy of a document with one to four random mutations."""
        for _ in range(self.chance.choice((1, 1, 2, 4))):
            value = self.mutate(value)
        return value

    def _changed_map(self, value: dict[str, Any]) -> dict[str, Any]:
        mutated = dict(value)
        name = self.chance.choice(list(value))
        kind = self.chance.random()
        if kind < 0.7:
            mutated[name] = self.mutate(mutated[name])
        elif kind < 0.8:
            del mutated[name]
        elif kind < 0.9:
            mutated[self.chance.choice(list(value))] = mutated[name]
        else:
            mutated[self.string()] = self.value()
        return mutated

    def _changed_list(self, value: list[Any]) -> list[Any]:
        mutated = list(value)
        index = self.chance.randrange(len(value))
        kind = self.chance.random()
        if kind < 0.7:
            mutated[index] = self.mutate(mutated[index])
        elif kind < 0.8:
            del mutated[index]
        elif kind < 0.95:
            mutated.insert(index, mutated[index])
        else:
            mutated *= self.chance.randint(2, _COPIES_MAX)
        return mutated

    def encoded(self, value: Any, *, as_msgpack: bool) -> bytes:
        """Encode a document as msgpack or JSON. A few percent of the results are deeply nested or malformed instead."""
        kind = self.chance.random()
        if kind < 0.01:
            depth = self.chance.choice(_DEPTHS)
            return b"\x91" * depth + b"\xc0" if as_msgpack else b"[" * depth + b"]" * depth
        try:
            body: bytes = msgpack.packb(value) if as_msgpack else orjson.dumps(value)
        except (OverflowError, TypeError, ValueError):
            return b"\xc1" if as_msgpack else b"{"
        return self.corrupt(body) if kind < 0.04 else body

    def corrupt(self, data: bytes, changes: int = 1) -> bytes:
        """Return the data with some bytes changed, cut out, repeated or inserted."""
        mutated = bytearray(data)
        for _ in range(changes):
            start = self.chance.randint(0, len(mutated))
            end = min(len(mutated), start + self.chance.choice((1, 1, 2, 4, 8, 100, 5000)))
            kind = self.chance.random()
            if kind < 0.4 and start < len(mutated):
                mutated[start] ^= 1 << self.chance.randrange(8)
            elif kind < 0.6:
                mutated[start:end] = self.chance.choice((b"\0", b"\xff")) * (end - start)
            elif kind < 0.7:
                del mutated[start:end]
            elif kind < 0.8:
                mutated[start:start] = mutated[start:end]
            elif kind < 0.9:
                mutated[start:start] = self.chance.randbytes(end - start)
            else:
                del mutated[start:]
        return bytes(mutated)

    def one_of(self, values: Sequence[Any], hostile: float = 0.1) -> Any:
        """Return a random element of `values`, or with the probability `hostile` an arbitrary JSON value."""
        return self.value() if not values or self.chance.random() < hostile else self.chance.choice(values)
