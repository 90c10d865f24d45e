"""Describes the program (registry or gateway) that owns a store, so that shared messages can name its commands."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Program:
    """The program-specific wording, of the registry or of a gateway, for the error and log messages of their shared
    Raft code.

    `name` is the command, and `whole` is the noun for the cluster, such as "registry". `recover` and `scrub` are advice
    on how to recover a cluster and how to check its data. `if_moved` is advice to try before a recovery, as a sentence.
    """

    name: str
    whole: str
    recover: str
    scrub: str
    if_moved: str = ""


REGISTRY = Program(
    "raftreg",
    "registry",
    recover="`raftreg recover --from-survivor DIR`",
    scrub="run `raftreg verify --scrub`",
    if_moved="If you have only moved the directories of these voters, stop them and run `raftreg adopt DIR` instead",
)
