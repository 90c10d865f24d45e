"""Logs one line for each write and each failed request, and at debug level also for reads.

The admission middleware of each API writes the line. Handlers add fields with `note`, such as the caller or the reason
for a refusal. This module does not log the request's headers, query string or body. `logs.FloodFilter` limits the
rate of the lines for failures, and for writes without effect. A successful write counts as a change, unless its
handler has reported otherwise with `note_effect`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import time
from collections.abc import Collection
from contextvars import ContextVar
from typing import Any

from aiohttp import web

from raftreg.listeners import time_slices
from raftreg.service import logs

HEADER = "X-Openstack-Request-Id"
UNCHANGED_HEADER = "X-Unchanged"
"""The response header that marks a write without effect, so that a process that has forwarded it logs it as such."""
CURRENT_ID: ContextVar[str | None] = ContextVar("request_id", default=None)
"""The ID of the client request that this task serves. It is passed on in requests to other zones."""

_NOTES = web.RequestKey("notes", dict[str, Any])
_HAS_CHANGED = web.RequestKey("has_changed", bool)
_ID = re.compile(r"req-[0-9a-f-]{36}")
_READS = frozenset({"GET", "HEAD", "OPTIONS"})
# Logged like plain reads: balancers and monitoring poll them constantly, and a failure's cause has its own line.
_PROBES = frozenset({"/healthcheck", "/livez", "/readyz"})
# Statuses that send the client to another process.
_ELSEWHERE = frozenset({307, 421})
_PATH_CHARS_MAX = 300
_FIRST = dict.fromkeys(("request_id", "user", "project"))
# Request IDs are generated in batches of this size, because `uuid4` would take a tenth of the time of a read.
_IDS_AT_ONCE = 256
_FORM = b"req-xxxxxxxx-xxxx-4xxx-yxxx-xxxxxxxxxxxx "
_VARIANTS = bytes.maketrans(b"0123456789abcdef", 4 * b"89ab")
_unused_ids: list[str] = []


def notes_of(request: web.BaseRequest) -> dict[str, Any]:
    """Return the mutable dictionary of fields for the request's log line."""
    try:
        return request[_NOTES]
    except KeyError:
        notes: dict[str, Any] = {}
        request[_NOTES] = notes
        return notes


def note(request: web.BaseRequest, **fields: object) -> None:
    """Add fields to the request's log line. The field `outcome` overrides the outcome derived from method and
    status.
    """
    notes_of(request).update(fields)


def note_effect(*, has_changed: bool) -> None:
    """Record whether a step of the current request has changed anything. The request is a change if any step was."""
    work = time_slices.current()
    if work is not None and (request := work.request) is not None:
        if has_changed:
            request[_HAS_CHANGED] = True
        else:
            request.setdefault(_HAS_CHANGED, False)


def mark_effect(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Add UNCHANGED_HEADER to the response if the write has succeeded without effect."""
    if response.status < 300 and not request.get(_HAS_CHANGED, True):
        response.headers[UNCHANGED_HEADER] = "true"


def skip_line(request: web.BaseRequest) -> None:
    """Leave a request out of the log if it succeeds."""
    notes_of(request)["skipped"] = True


def note_incomplete(request: web.BaseRequest, reason: str) -> None:
    """Record for the log why a response was not completed. The first reason is kept, since later ones result from
    it.
    """
    notes_of(request).setdefault("broken", reason)


def request_id(request: web.BaseRequest) -> str:
    """Return the request's ID, and generate it first if the request has none."""
    notes = notes_of(request)
    found: str | None = notes.get("request_id")
    if not found:
        if not _unused_ids:
            _unused_ids.extend(_new_ids())
        found = notes["request_id"] = _unused_ids.pop()
    return found


def _new_ids() -> list[str]:
    """Generate a batch of request IDs, each "req-" followed by a random UUID (version 4)."""
    text = bytearray(os.urandom(len(_FORM) * _IDS_AT_ONCE // 2).hex().encode())
    for position, character in enumerate(_FORM):
        column = slice(position, None, len(_FORM))
        if character == ord("y"):
            text[column] = text[column].translate(_VARIANTS)
        elif character != ord("x"):
            text[column] = bytes([character]) * _IDS_AT_ONCE
    return text.decode().split()


def given_id(request: web.BaseRequest) -> str | None:
    """Return the request ID that the client sent in X-Openstack-Request-Id, or None if it is missing or malformed."""
    given = request.headers.get(HEADER)
    return given if given is not None and _ID.fullmatch(given) else None


class RequestLog:
    """Writes the log lines for the finished requests of one listener, which `api` names.

    `reads` lists the paths of routes that change nothing. The methods' `began` is a value of `time.perf_counter`.
    """

    def __init__(self, api: str, reads: Collection[str]) -> None:
        self._api = api
        self._reads = reads

    def log_response(self, request: web.Request, response: web.StreamResponse, began: float) -> None:
        notes = notes_of(request)
        has_succeeded = response.status < 400 and "broken" not in notes
        if notes.pop("skipped", False) and has_succeeded:
            return
        is_plain_read = request.method in _READS and has_succeeded
        if not is_plain_read or logs.REQUESTS.isEnabledFor(logging.DEBUG):
            # One commit completes many requests. Their responses leave first, and their lines cost less in a row.
            asyncio.get_running_loop().call_soon(self._write, request, response, time.perf_counter() - began)

    def log_exception(self, request: web.Request, error: BaseException, began: float) -> None:
        if isinstance(error, web.HTTPException):
            notes_of(request).setdefault("reason", error.text)
            self._write(request, error, time.perf_counter() - began)
        else:
            note_incomplete(request, _cause(error))
            self._write(request, None, time.perf_counter() - began)

    def _write(self, request: web.Request, response: web.StreamResponse | None, took_s: float) -> None:
        notes = notes_of(request)
        status = None if response is None else response.status
        resource = request.match_info.route.resource
        is_read = request.method in _READS or (resource is not None and resource.canonical in self._reads)
        path = request.rel_url.raw_path[:_PATH_CHARS_MAX]
        cut = notes.pop("broken", None)
        outcome = notes.pop("outcome", None) or _outcome(path, status, is_read=is_read, is_cut=cut is not None)
        if outcome == "changed" and response is not None and UNCHANGED_HEADER in response.headers:
            outcome = "unchanged"
        if outcome == "read" and not logs.REQUESTS.isEnabledFor(logging.DEBUG):
            return
        request_id(request)
        fields: dict[str, Any] = {**_FIRST, "api": self._api, "method": request.method, "path": path, "status": status}
        fields |= {"client": request.remote or None, "ms": round(took_s * 1000), **notes}
        if request.body_exists:
            fields["received_bytes"] = request.content.total_bytes
        if status == 201 and response is not None and "Location" in response.headers:
            fields["created"] = response.headers["Location"].rpartition("/")[2]
        if cut is not None:
            fields["reason"] = "; ".join(filter(None, (fields.get("reason"), cut)))
        logs.log_request(outcome, "request", fields, is_error=status == 500)


def _outcome(path: str, status: int | None, *, is_read: bool, is_cut: bool) -> logs.Outcome:
    if path in _PROBES or status in _ELSEWHERE:
        return "read"
    if status is None or status >= 500:
        return "failed"
    if status >= 400:
        return "refused"
    if is_read:
        return "failed" if is_cut else "read"
    return "refused" if status >= 300 else "changed"


def _cause(error: BaseException) -> str:
    if isinstance(error, ConnectionError):
        return "the client closed the connection"
    if isinstance(error, asyncio.CancelledError):
        return "the request was interrupted: its connection was closed, or this process stops"
    return f"{type(error).__name__}: {error}"
