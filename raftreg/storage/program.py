"""The program that a peer's store belongs to. Messages of the Raft engine name its commands."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Program:
    """`name` is the command, `whole` what its peers are together. The others are advice where commands differ."""

    name: str
    whole: str
    recover: str
    scrub: str


REGISTRY = Program(
    "raftreg", "registry", recover="`raftreg recover --from-survivor DIR`", scrub="run `raftreg verify --scrub`"
)
