"""The properties in which a backup describes its server, as far as both `zonegw server` and the registry read them.

Nova hands an image's properties on to the snapshots of a server that was built or rebuilt from the image. So a
description says which server it is of, and when it was made. Users can edit all of it: it is text, and never a right.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Mapping

NAME = "server_name"
DESCRIBED = "server_described"
NAME_CHARS_MAX = 255
APART_MAX_S = 3600
"""Between a description and the creation of its image: Nova may be slow, and two machines' clocks give the times."""

_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", re.ASCII)


def described(server: str, time_s: float) -> str:
    """Return the value of DESCRIBED for the server with this ID, at a time in seconds since 1970."""
    return f"{server} {datetime.datetime.fromtimestamp(time_s, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"


def is_current(properties: Mapping[str, object], created_s: float) -> bool:
    """Whether the description was made for this image, which was created at `created_s`. No value makes it raise."""
    value = properties.get(DESCRIBED)
    server, _, time = value.rpartition(" ") if isinstance(value, str) else ("", "", "")
    if not server or server != properties.get("instance_uuid") or not _TIME.fullmatch(time):
        return False
    try:
        return abs(datetime.datetime.fromisoformat(time).timestamp() - created_s) <= APART_MAX_S
    except ValueError:
        return False


def name_of(properties: Mapping[str, object], created_s: float) -> str | None:
    """Return the server's name; None unless a current description has one."""
    name = properties.get(NAME)
    return (
        name[:NAME_CHARS_MAX] if isinstance(name, str) and name.strip() and is_current(properties, created_s) else None
    )
