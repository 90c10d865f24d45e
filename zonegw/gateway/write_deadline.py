"""Responds to the writes of a single gateway in bounded time, even if the disk of its database hangs.

A commit can't be interrupted, and may still succeed. Cancelling a handler that waits for it could undo half of a
committed write. So only the client stops waiting: the handler runs in a task of its own, and resumes when the disk
responds again.
"""

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

from aiohttp import web

from raftreg.listeners import time_slices
from raftreg.service import aiohttp_internals
from zonegw.database.store import Store
from zonegw.errors import OutcomeUnknown

logger = logging.getLogger(__name__)

# Long uploads survive a shorter stall of the disk, and a proxy with the usual timeout of 60 s still gets the response.
COMMIT_OVERDUE_S = 30.0
# Small against COMMIT_OVERDUE_S, and longer than most writes, which therefore never poll.
POLL_INTERVAL_S = 1.0


class WriteDeadline:
    """Runs the handlers of writes to `store`, and stops waiting for them when a commit is overdue."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # Bounded by the admitted requests, because a gateway refuses new writes while its disk hangs.
        self._detached: set[asyncio.Task[web.StreamResponse]] = set()

    async def respond(
        self, request: web.Request, handling: Coroutine[Any, Any, web.StreamResponse]
    ) -> web.StreamResponse:
        """Run the request handler `handling`, and return its response or raise its error.

        If a commit hangs for over COMMIT_OVERDUE_S, this raises OutcomeUnknown and leaves the handler running.
        """
        task = asyncio.create_task(time_slices.on_behalf(handling))
        try:
            while not task.done() and self._store.commit_age_s() <= COMMIT_OVERDUE_S:
                await asyncio.wait([task], timeout=POLL_INTERVAL_S)
        except asyncio.CancelledError:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            raise
        if task.done():
            try:
                return task.result()
            finally:
                del task  # with the traceback of its error, this frame would form a reference cycle
        self._detach(request, task)
        raise OutcomeUnknown(
            f"this gateway's disk has not responded for {self._store.commit_age_s():.0f} s, and the write may still "
            "take effect: check its result when the gateway has recovered"
        )

    def _detach(self, request: web.Request, task: asyncio.Task[web.StreamResponse]) -> None:
        """Keep a timed-out write running, so that a late commit takes full effect. Its unread body is discarded."""
        if not request.content.is_eof():
            # aiohttp would discard the rest of the body, and a handler that resumes meanwhile would read it with gaps.
            aiohttp_internals.close_without_draining(request)
        self._detached.add(task)
        task.add_done_callback(self._forget)

    def _forget(self, task: asyncio.Task[web.StreamResponse]) -> None:
        self._detached.remove(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.warning("a write whose outcome was reported as unknown has ended with %r", error)
