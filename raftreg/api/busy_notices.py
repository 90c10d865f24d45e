"""Tells waiting clients that this peer is busy and not dead, with the interim HTTP response `102 Processing`.

A client that hears nothing must assume that the peer has failed. It then closes its connection and tries another peer,
which costs the registry more than the request did. A frozen or partitioned peer sends no notices, so they don't delay a
failover.

Some HTTP libraries and proxies take an interim response for the final one, and then pair each later request with the
previous response. So a client asks for notices with a token in its header `Connection`, which a proxy must not pass on
(RFC 9110, 7.6.1).
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable

from aiohttp import web

from raftreg.listeners.intake import Intake, intake_of
from raftreg.listeners.scheduler import Work
from raftreg.wan.paths import NEXT_NOTICE_S, NOTICES_TOKEN, Paths

FIRST_NOTICE_S = 0.3
"""The wait for a request's first notice: well below the 0.8 s after which the Python client tries another peer."""
_CHECK_EVERY_S = 0.05
_NOTICE = b"HTTP/1.1 102 Processing\r\n\r\n"
# Requests wait even before they are parsed, so the headers are searched in the first bytes of the input.
_HEAD_BYTES = 2048
_CONNECTION_HEADER = re.compile(rb"\r\nconnection:([^\r]*)", re.IGNORECASE)
_TOKEN = NOTICES_TOKEN.encode()


def _accepts_notices(head: bytes) -> bool:
    """Return whether unparsed input begins a request that asks for notices.

    HTTP/1.0 has no interim responses, and its proxies may pass on the header `Connection`.
    """
    if _TOKEN not in head:
        return False
    headers = head.partition(b"\r\n\r\n")[0]
    if not headers.partition(b"\r\n")[0].endswith(b" HTTP/1.1"):
        return False
    tokens = b",".join(_CONNECTION_HEADER.findall(headers)).split(b",")
    return _TOKEN in map(bytes.strip, tokens)


class BusyNotices:
    """Sends `102 Processing` to clients whose requests wait, from the arrival of a request until `stop`.

    A request that waits to be parsed always gets notices. Afterwards a write gets them while `commits_writes()` is
    true: a client should leave a peer that has no leader, or can't reach it. For the same reason, a read gets them only
    while it waits for CPU time or memory. A follower also passes on that the leader is busy: `to_leader` has the paths
    on which it forwards requests, and gets notices itself.
    """

    def __init__(self, commits_writes: Callable[[], bool]) -> None:
        self._commits_writes = commits_writes
        self.to_leader = Paths()
        self._due_at: dict[Intake, float] = {}
        self._reads: dict[Intake, Work] = {}  # those of `_due_at` that are reads, once they have started
        self._is_scheduled = False

    def watch(self, intake: Intake, data: bytes) -> None:
        """Start the notices for a connection if its new input begins a request that accepts them."""
        head = data[:_HEAD_BYTES]
        if _accepts_notices(head) and not intake.has_request:
            self._due_at[intake] = intake.input_at + FIRST_NOTICE_S
            self._schedule()

    def mark_as_read(self, request: web.Request, work: Work) -> None:
        """Limit a request's notices to the time in which it waits for this peer's CPU time or memory."""
        if self._due_at and (intake := intake_of(request)) in self._due_at:
            self._reads[intake] = work

    def stop(self, request: web.Request) -> None:
        """End the notices for a request. This must precede the first byte of its response."""
        if self._due_at and (intake := intake_of(request)) is not None:
            self._forget(intake)

    def _forget(self, intake: Intake) -> None:
        self._due_at.pop(intake, None)
        self._reads.pop(intake, None)

    def _is_progressing(self, intake: Intake, commits_writes: bool) -> bool:
        if intake.holds_input:
            return True
        if (read := self._reads.get(intake)) is not None:
            return read.is_queued or read.is_long
        # A notice during an upload would hide from the client that the upload has stalled.
        return commits_writes and not intake.awaits_body

    def _schedule(self) -> None:
        if self._due_at and not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_later(_CHECK_EVERY_S, self._send_due)

    def _send_due(self) -> None:
        self._is_scheduled = False
        now = time.monotonic()
        commits_writes = self._commits_writes() or self.to_leader.is_busy
        for intake in [intake for intake, due_at in self._due_at.items() if due_at <= now]:
            transport = intake.transport
            if transport is None or transport.is_closing():
                self._forget(intake)
            elif self._is_progressing(intake, commits_writes):
                self._due_at[intake] = now + NEXT_NOTICE_S
                if not transport.get_write_buffer_size():
                    transport.write(_NOTICE)
        self._schedule()
