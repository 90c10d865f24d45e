"""The properties in which a backup describes its server, as far as both `zonegw server` and the registry read them.

Nova hands an image's properties on to the snapshots of a server that was built or rebuilt from the image. So a
description says which server it is of, and when it was made. Users can edit all of it, so it never grants a right.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Mapping
from itertools import takewhile

NAME = "server_name"
DESCRIBED = "server_described"
BUILT_FROM = "server_image"
"""The image property with the UUID of the image from which the server was built."""
PARTIAL = "server_partial"
"""The property of each image of a backup in which a disk has failed. It repeats DESCRIBED, so an inherited value has no
effect.
"""
DELETED = "server_deleted"
"""The image property that notes in a backup that its server was deleted.

Its value is "SERVER TIME", as `described` returns it; any other value cancels the note.
"""
NAME_CHARS_MAX = 255
PIECES_MAX = 16
"""The most properties (`server_0`, `server_1`, …) over which a server's JSON description is split.

An image may be limited to 128 properties.
"""
ANCESTORS_MAX = 9
"""The most ancestors of a restored server that count. Each takes one of its 50 tags in Nova."""
APART_MAX_S = 3600
"""The most by which a server's description may be older than its backup image. An older description counts as inherited
from another image.

Nova may be slow, and the two times come from the clocks of different machines.
"""

_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", re.ASCII)
_SERVER_ID = re.compile("[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_TOKENS = re.compile(r'"(?:[^"\\]|\\.)*"?:?|[{}]')
_TEXT_CHARS_MAX = PIECES_MAX * 255


def described(server: str, time_s: float) -> str:
    """Return "SERVER TIME", the value of the property DESCRIBED, for a server's ID and a time in seconds since 1970."""
    return f"{server} {datetime.datetime.fromtimestamp(time_s, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"


def time_in(value: object, server: object) -> float | None:
    """Parse a value "SERVER TIME" of the property DESCRIBED or DELETED, and return the time in seconds since 1970.

    Return None if the value is malformed or names another server; this never raises.
    """
    if not isinstance(value, str):
        return None
    named, _, time = value.rpartition(" ")
    if not named or named != server or not _TIME.fullmatch(time):
        return None
    try:
        time_s = datetime.datetime.fromisoformat(time).timestamp()
    except ValueError:
        return None
    return time_s if time_s > 0 else None


def is_current(properties: Mapping[str, object], created_s: float) -> bool:
    """Return whether the server description in `properties` was made for this image, and not inherited from an older
    one.

    `created_s` is the image's creation time. A later description is current too, since the registry corrects the
    creation time if the zone's clock is ahead.
    """
    time_s = time_in(properties.get(DESCRIBED), properties.get("instance_uuid"))
    return time_s is not None and created_s - time_s <= APART_MAX_S


def is_partial(properties: Mapping[str, object]) -> bool:
    """Return whether the image belongs to a backup that lacks a failed disk."""
    return PARTIAL in properties and properties[PARTIAL] == properties.get(DESCRIBED)


def is_copied(properties: Mapping[str, object], created_s: float) -> bool:
    """Return whether the image's properties were copied from an earlier backup of the same server, as by a re-upload.

    Properties that Nova has handed on after a rebuild from that backup are not regarded as copied.
    """
    is_own = time_in(properties.get(DESCRIBED), properties.get("instance_uuid")) is not None
    base = properties.get("base_image_ref")
    built_from = properties.get(BUILT_FROM)
    was_rebuilt = base and built_from and base != built_from
    return is_own and not is_current(properties, created_s) and not was_rebuilt


def text_of(properties: Mapping[str, str], created_s: float) -> str:
    """Join the properties that hold the server's JSON description. Return '' unless it was made for this image.

    Pieces of a longer, inherited description may follow the JSON object.
    """
    pieces = takewhile(bool, (properties.get(f"server_{number}", "") for number in range(PIECES_MAX)))
    return "".join(pieces) if is_current(properties, created_s) else ""


def _fields(text: str) -> dict[str, int]:
    """Return the names of a description's top-level fields, each with the position of its value in `text`."""
    # This runs in apply, and what a JSON parser refuses differs between versions of Python.
    positions = {}
    depth = 0
    for token in _TOKENS.finditer(text[:_TEXT_CHARS_MAX]):
        if token[0] == "{":
            depth += 1
        elif token[0] == "}":
            depth -= 1
        if depth == 0:
            break
        if depth == 1 and token[0].endswith('":'):
            positions[token[0][1:-2]] = token.end()
    return positions


def lacks(properties: Mapping[str, str], created_s: float) -> set[str]:
    """Return the parts of the server, out of `volumes` and `vtpm`, that its backup lacks according to its
    properties.
    """
    lacking = {"vtpm"} if properties.get("hw_tpm_version") else set()
    return lacking | ({"volumes", "vtpm"} & _fields(text_of(properties, created_s)).keys())


def ancestors_in(properties: Mapping[str, str], created_s: float) -> list[str]:
    """Return the IDs of the servers from which a backup's server was restored. They count only within its project."""
    text = text_of(properties, created_s)
    start = _fields(text).get("ancestors") if '"ancestors":' in text else None
    if start is None:
        return []
    return _SERVER_ID.findall(text[start:].partition("]")[0])[:ANCESTORS_MAX]


def name_of(properties: Mapping[str, object], created_s: float) -> str | None:
    """Return the server's name from a backup's properties, or None if it is missing or inherited from an older
    image.
    """
    name = properties.get(NAME)
    if isinstance(name, str) and name.strip() and is_current(properties, created_s):
        return name[:NAME_CHARS_MAX]
    return None
