"""The row with the result of a server's latest backup attempt."""

from typing import Annotated, cast

import msgspec
from msgspec import Meta

from raftreg.model.findings import CHARS_MAX, Finding, Lack, Result

_TIME_US_MAX = 253_402_300_799 * 1_000_000  # the end of the year 9999, as in the registry


ServerId = Annotated[str, Meta(pattern=r"\A[ -~]+\Z", max_length=CHARS_MAX)]
"""A server's ID. It is limited to printable ASCII, so that it fits into a database key."""


class FindingRow(msgspec.Struct, forbid_unknown_fields=True):
    """The stored outcome of one server's backup attempt, constrained to the values that the registry accepts.

    `selection` is a note that the backup command keeps for itself. It is not sent to the registry.
    """

    server: ServerId
    project: Annotated[str, Meta(pattern=r"\A[^\x00]*\Z", max_length=CHARS_MAX)]
    name: Annotated[str, Meta(max_length=CHARS_MAX)]
    result: Result
    reason: Annotated[str, Meta(max_length=CHARS_MAX)]
    lacks: Annotated[list[Lack], Meta(max_length=3)]
    time: Annotated[int, Meta(ge=0, le=_TIME_US_MAX)]
    selection: Annotated[str, Meta(max_length=64)]

    def finding(self) -> Finding:
        return cast("Finding", {name: getattr(self, name) for name in Finding.__annotations__})
