"""One line in the log for each request that failed or changed something.

`logged` is the outermost middleware of every listener. Code below it adds what it knows with `note`: the caller, the
reason of a refusal. The line has no header, query or body of the request.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Collection
from contextvars import ContextVar
from typing import Any
from uuid import uuid4

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from raftreg import logs

HEADER = "X-Openstack-Request-Id"
CURRENT_ID: ContextVar[str | None] = ContextVar("request_id", default=None)
"""The ID of the client's request for which this task works, for the requests that it sends to other zones."""

_NOTES = web.RequestKey("notes", dict[str, Any])
_ID = re.compile(r"req-[0-9a-f-]{36}")
_READS = frozenset({"GET", "HEAD", "OPTIONS"})
# Balancers and monitoring ask all the time, and the cause of a failure has a line of its own.
_PROBES = frozenset({"/healthcheck", "/livez", "/readyz"})
# Another process takes the request.
_ELSEWHERE = frozenset({307, 421})
_PATH_CHARS_MAX = 300
_FIRST = dict.fromkeys(("request_id", "user", "project"))


def note(request: web.BaseRequest, **fields: object) -> None:
    """Add fields to the request's line. An `outcome` among them replaces the one that method and status suggest."""
    notes = request.get(_NOTES)
    if notes is not None:
        notes.update(fields)


def broken(request: web.BaseRequest, reason: str) -> None:
    """Note why an answer was not completed. The first reason stays: later ones are its consequences."""
    notes = request.get(_NOTES)
    if notes is not None:
        notes.setdefault("broken", reason)


def request_id(request: web.BaseRequest) -> str:
    """Return the request's ID: the one that was noted, or else a new one."""
    notes = request.setdefault(_NOTES, {})
    if not notes.get("request_id"):
        notes["request_id"] = f"req-{uuid4()}"
    return str(notes["request_id"])


def given_id(request: web.BaseRequest) -> str | None:
    """Return the ID in the request's header, if it has OpenStack's form."""
    given = request.headers.get(HEADER)
    return given if given is not None and _ID.fullmatch(given) else None


def logged(api: str, *, reads: Collection[str] = ()) -> Middleware:
    """Return the middleware. `api` names the listener; routes with a path in `reads` never change anything."""

    @web.middleware
    async def log(request: web.Request, handler: Handler) -> web.StreamResponse:
        if _NOTES in request:  # an outer application writes the line
            return await handler(request)
        notes: dict[str, Any] = {}
        request[_NOTES], began = notes, time.monotonic()
        try:
            response = await handler(request)
        except web.HTTPException as refusal:
            notes.setdefault("reason", refusal.text)
            write(request, refusal, began)
            raise
        except BaseException as error:
            broken(request, _cause(error))
            write(request, None, began)
            raise
        is_plain_read = request.method in _READS and response.status < 400 and "broken" not in notes
        if not is_plain_read or logs.REQUESTS.isEnabledFor(logging.DEBUG):
            write(request, response, began)
        return response

    def write(request: web.Request, response: web.StreamResponse | None, began: float) -> None:
        notes, status = request[_NOTES], None if response is None else response.status
        resource = request.match_info.route.resource
        is_read = request.method in _READS or (resource is not None and resource.canonical in reads)
        path, cut = request.rel_url.raw_path[:_PATH_CHARS_MAX], notes.pop("broken", None)
        outcome = notes.pop("outcome", None) or _outcome(path, status, is_read=is_read, is_cut=cut is not None)
        if outcome == "read" and not logs.REQUESTS.isEnabledFor(logging.DEBUG):
            return
        request_id(request)
        fields: dict[str, Any] = {**_FIRST, "api": api, "method": request.method, "path": path, "status": status}
        fields |= {"client": request.remote or None, "ms": round((time.monotonic() - began) * 1000), **notes}
        if request.body_exists:
            fields["received_bytes"] = request.content.total_bytes
        if status == 201 and response is not None and "Location" in response.headers:
            fields["created"] = response.headers["Location"].rpartition("/")[2]
        if cut is not None:
            fields["reason"] = "; ".join(filter(None, (fields.get("reason"), cut)))
        logs.request_ended(outcome, "request", fields, is_error=status == 500)

    return log


def _outcome(path: str, status: int | None, *, is_read: bool, is_cut: bool) -> logs.Outcome:
    if path in _PROBES or status in _ELSEWHERE:
        return "read"
    if status is None or status >= 500:
        return "failed"
    if status >= 400:
        return "refused"
    if is_read:
        return "failed" if is_cut else "read"
    return "changed"


def _cause(error: BaseException) -> str:
    if isinstance(error, ConnectionError):
        return "the client closed the connection"
    if isinstance(error, asyncio.CancelledError):
        return "the request was interrupted: its connection was closed, or this process stops"
    return f"{type(error).__name__}: {error}"
