"""Names the images of a batch in its log line.

The Python client sends concurrent writes as batches, and a search for an image's UUID must still find them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from aiohttp import web

from raftreg.listeners.request_log import note

_FIELDS = {"create_image": "created_images", "update_image": "updated_images", "delete_image": "deleted_images"}


def note_images(request: web.BaseRequest, operations: Sequence[Mapping[str, Any]], results: Sequence[Any]) -> None:
    """Add the images that valid operations have written to the request's log line, and each refusal as IMAGE:CODE."""
    fields: defaultdict[str, list[str]] = defaultdict(list)
    for operation, result in zip(operations, results, strict=True):
        if operation["op"] not in _FIELDS:
            continue
        if "ok" in result:
            fields[_FIELDS[operation["op"]]].append(result["ok"]["uuid"])
        else:
            named = operation.get("image", operation)
            fields["refused_images"].append(f"{named.get('uuid') or named.get('number')}:{result['error']['code']}")
    note(request, **fields)
