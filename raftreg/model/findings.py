"""Findings: the per-server results that `zonegw server backup` reports through its gateway to the registry."""

from typing import Literal, TypedDict

FINDINGS_MAX = 200
"""The most per-server results of a backup run in one request, and in one command of the registry."""
CHARS_MAX = 255
"""The maximum length of each string in a `Finding`."""

Result = Literal["pending", "backed_up", "skipped", "failed", "excluded", "not_chosen", "deleted", "unknown"]
"""The outcome of a backup run for one server.

- `pending`: a run has chosen the server, and has no result yet.
- `not_chosen`: no run's options have chosen the server, so it is excluded unless it has backups.
- `deleted`: Nova has a record of the server's deletion.
- `unknown`: Nova has no record of the server.
"""
Lack = Literal["volumes", "vtpm", "ephemeral"]


class Finding(TypedDict):
    """The result of a backup run for one server. It replaces the server's previous result.

    `lacks` lists the parts of the server that no backup holds. `time` is the start of the run, or the end of a
    partial backup, in microseconds by the gateway's clock.
    """

    server: str
    project: str
    name: str
    result: Result
    reason: str
    lacks: list[Lack]
    time: int
