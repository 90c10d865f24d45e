"""The properties of an emulated wide-area link, and named profiles such as `dsl` and `satellite`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Direction = Literal["up", "down"]
"""A direction of a link: `up` leads from the remote site to the registry, and `down` back."""

# Routers usually buffer one round trip of data, and no less than this on short links.
_BUFFER_MIN_MS = 100.0


@dataclass(frozen=True)
class Profile:
    """The properties of a link. Rates count whole IP packets."""

    down_mbit_per_s: float
    up_mbit_per_s: float
    round_trip_ms: float
    buffer_ms: float | None = None
    """The longest time that a packet may queue; beyond it, it is dropped. Default: one round trip, at least 100 ms."""
    loss: float = 0.0
    """The probability that a packet is lost, in each direction."""
    nat_idle_s: float | None = None
    """The idle timeout of an emulated NAT, after which it silently drops a TCP connection's packets; None for no
    NAT.
    """

    def __post_init__(self) -> None:
        if min(self.down_mbit_per_s, self.up_mbit_per_s) <= 0 or self.round_trip_ms < 0 or not 0 <= self.loss <= 1:
            raise ValueError(f"a link needs rates above 0, a round trip of 0 or more and a loss of 0 to 1: {self!r}")

    def __str__(self) -> str:
        return (
            f"{self.down_mbit_per_s:g} Mbit/s down, {self.up_mbit_per_s:g} up, round trip {self.round_trip_ms:g} ms, "
            f"buffer {1000 * self.buffer_s:g} ms, loss {self.loss:.1%}"
        )

    def bytes_per_s(self, direction: Direction) -> float:
        mbit_per_s = self.up_mbit_per_s if direction == "up" else self.down_mbit_per_s
        return mbit_per_s * 1e6 / 8

    @property
    def round_trip_s(self) -> float:
        return self.round_trip_ms / 1000

    @property
    def buffer_s(self) -> float:
        if self.buffer_ms is None:
            return max(_BUFFER_MIN_MS, self.round_trip_ms) / 1000
        return self.buffer_ms / 1000


PROFILES = {
    "dsl": Profile(down_mbit_per_s=8, up_mbit_per_s=0.5, round_trip_ms=40),
    "mobile": Profile(down_mbit_per_s=4, up_mbit_per_s=4, round_trip_ms=60, buffer_ms=1000),
    "satellite": Profile(down_mbit_per_s=10, up_mbit_per_s=10, round_trip_ms=600),
    "intercontinental": Profile(down_mbit_per_s=100, up_mbit_per_s=100, round_trip_ms=300),
}
# The worst link on which a zone is promised to catch up (P13).
WORST = Profile(down_mbit_per_s=0.256, up_mbit_per_s=0.256, round_trip_ms=1500, loss=0.05)
# A fast link, for the phases of a run that are not measured.
FAST = Profile(down_mbit_per_s=1000, up_mbit_per_s=1000, round_trip_ms=0)
