"""The properties in which a backup describes its server, as far as both `zonegw server` and the registry read them.

Nova hands an image's properties on to the snapshots of a server that was built or rebuilt from the image. So a
description says which server it is of, and when it was made. Users can edit all of it: it is text, and never a right.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Mapping
from itertools import takewhile

NAME = "server_name"
DESCRIBED = "server_described"
BUILT_FROM = "server_image"
"""The UUID of the image from which the server was built."""
DELETED = "server_deleted"
"""Notes in a backup that its server was deleted. The value has the form of DESCRIBED; any other undoes that."""
NAME_CHARS_MAX = 255
PIECES_MAX = 16
"""Of the JSON object in `server_0`, `server_1` and so on. An image has at most 128 properties."""
APART_MAX_S = 3600
"""Between a description and the creation of its image: Nova may be slow, and two machines' clocks give the times."""

_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", re.ASCII)
_TOKENS = re.compile(r'"(?:[^"\\]|\\.)*"?:?|[{}]')
_TEXT_CHARS_MAX = PIECES_MAX * 255


def described(server: str, time_s: float) -> str:
    """Return the value of DESCRIBED for the server with this ID, at a time in seconds since 1970."""
    return f"{server} {datetime.datetime.fromtimestamp(time_s, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"


def time_in(value: object, server: object) -> float | None:
    """Return the time in a value of DESCRIBED or DELETED, if that names this server. No value makes it raise."""
    named, _, time = value.rpartition(" ") if isinstance(value, str) else ("", "", "")
    if not named or named != server or not _TIME.fullmatch(time):
        return None
    try:
        return time_s if (time_s := datetime.datetime.fromisoformat(time).timestamp()) > 0 else None
    except ValueError:
        return None


def is_current(properties: Mapping[str, object], created_s: float) -> bool:
    """Whether the description was made for this image, which was created at `created_s`.

    A later time is current too: the registry corrects the creation time if the zone's clock is ahead.
    """
    time_s = time_in(properties.get(DESCRIBED), properties.get("instance_uuid"))
    return time_s is not None and created_s - time_s <= APART_MAX_S


def is_copied(properties: Mapping[str, object], created_s: float) -> bool:
    """Whether the image has the description of an earlier backup of its server, and not because of a rebuild."""
    is_own = time_in(properties.get(DESCRIBED), properties.get("instance_uuid")) is not None
    base = properties.get("base_image_ref")
    built_from = properties.get(BUILT_FROM)
    return is_own and not is_current(properties, created_s) and not (base and built_from and base != built_from)


def text_of(properties: Mapping[str, str], created_s: float) -> str:
    """Return the pieces of a current description, else ''. Those of a longer, inherited one may follow."""
    pieces = takewhile(bool, (properties.get(f"server_{number}", "") for number in range(PIECES_MAX)))
    return "".join(pieces) if is_current(properties, created_s) else ""


def lacks(properties: Mapping[str, str], created_s: float) -> set[str]:
    """Return which of `volumes` and `vtpm` the server had by its backup's own account."""
    # This runs in apply, and what a JSON parser refuses differs between versions of Python.
    found = {"vtpm"} if properties.get("hw_tpm_version") else set()
    depth = 0
    for token in _TOKENS.findall(text_of(properties, created_s)[:_TEXT_CHARS_MAX]):
        if not (depth := depth + (token == "{") - (token == "}")):
            break
        if depth == 1 and token in ('"volumes":', '"vtpm":'):
            found.add(token[1:-2])
    return found


def name_of(properties: Mapping[str, object], created_s: float) -> str | None:
    """Return the server's name; None unless a current description has one."""
    name = properties.get(NAME)
    return (
        name[:NAME_CHARS_MAX] if isinstance(name, str) and name.strip() and is_current(properties, created_s) else None
    )
