"""What `zonegw server backup` reports of a server: to its gateway, which passes it on to the registry."""

from typing import Literal, TypedDict

FINDINGS_MAX = 200
"""In one request, and in one command of the registry."""
CHARS_MAX = 255
"""Of each string in a finding."""

Result = Literal["pending", "backed_up", "skipped", "failed", "excluded", "not_chosen", "deleted", "unknown"]
"""`pending`: a run has chosen the server, and has no result yet. `not_chosen`: the options of no run have chosen it, so
it is excluded unless it has backups. `deleted`: Nova has a record of its delete. `unknown`: Nova has no record."""
Lack = Literal["volumes", "vtpm", "ephemeral"]


class Finding(TypedDict):
    """It replaces the server's previous one. `lacks` is what the server has and no backup holds. `time` is when the
    run began, in microseconds by the gateway's clock."""

    server: str
    project: str
    name: str
    result: Result
    reason: str
    lacks: list[Lack]
    time: int
