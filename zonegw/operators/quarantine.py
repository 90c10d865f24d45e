"""Operator socket: the quarantine, which holds records that this gateway could not process."""

from collections.abc import Callable
from typing import Any

from aiohttp import web

from raftreg.listeners.request_log import note_effect
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import Store, unpack
from zonegw.operators.app import encoded_rows, json_response
from zonegw.operators.parked import ROWS_MAX
from zonegw.records import QuarantineRow
from zonegw.sync.feed_consumer import FeedConsumer


class QuarantineHandlers:
    """Handlers with which `zonegw quarantine` lists and retries quarantined records.

    The callbacks in `wake` make the background tasks check their tables again after a retry.
    """

    def __init__(
        self, store: Store, quarantine: Quarantine, feed: FeedConsumer, wake: list[Callable[[], None]]
    ) -> None:
        self._store = store
        self._quarantine = quarantine
        self._feed = feed
        self._wake = wake

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/quarantine", self.list), web.post("/quarantine/retry", self.retry)]

    async def list(self, request: web.Request) -> web.Response:
        read = self._store.read()
        count = self._quarantine.count(read)
        rows = await encoded_rows(_shown, list(self._quarantine.listed(read, ROWS_MAX)))
        return json_response({"records": rows, "count": count})

    async def retry(self, request: web.Request) -> web.Response:
        """Retry the quarantined records: process the registry's images again, and return other rows to their tables for
        the background tasks, if their contents were kept.
        """
        before = self._quarantine.count(self._store.read())
        note_effect(has_changed=before > 0)
        self._feed.retry_quarantined()
        self._quarantine.put_back()
        await self._store.durable()
        for wake in self._wake:
            wake()
        left = self._quarantine.count(self._store.read())
        return json_response({"retried": before, "left": left})


def _shown(row: QuarantineRow) -> dict[str, Any]:
    try:
        data = None if row["data"] is None else unpack(row["data"])
    except ValueError:
        data = row["data"]  # corrupt, so it is shown undecoded
    return {**row, "data": data}
