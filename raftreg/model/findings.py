"""Findings: the per-server results that `zonegw server backup` reports through its gateway to the registry."""

from typing import Annotated, Literal, TypedDict, get_args

from raftreg.model.api_schema import Count, Schema, ShortText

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
    """The result of a backup run (`zonegw server backup`) for one server. It replaces the server's previous finding."""

    server: Annotated[str, Schema("ServerId")]
    project: ShortText
    """The ID of the project that the server belongs to."""
    name: ShortText
    """The server's name in Nova."""
    result: Result
    """What the run did with the server. `pending`: it has no result yet. `not_chosen`: no run's options select the
    server. `deleted`: Nova has a record of its deletion. `unknown`: Nova has no record of it.
    """
    reason: ShortText
    """Details of the result, such as why the backup failed or was skipped; may be empty."""
    lacks: Annotated[list[Lack], Schema(maxItems=len(get_args(Lack)))]
    """The parts of the server that no backup holds."""
    time: Count
    """When the run began, or when a partial backup ended, in microseconds since 1970."""
