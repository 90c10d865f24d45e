"""Operator socket: the routes for parked writes, which the registry has refused (the dead-letter queue)."""

from itertools import islice
from typing import Any

from aiohttp import web

from raftreg.listeners.request_log import note_effect
from zonegw.errors import BadRequest
from zonegw.operators.app import BATCH_ROWS, Batch, encoded_rows, in_batches, json_object, json_response
from zonegw.operators.parked_writes import ParkedWrites
from zonegw.records import ParkedRow

ROWS_MAX = 1000


class ParkedHandlers:
    """Handlers with which `zonegw parked` lists, shows, retries and discards parked writes."""

    def __init__(self, parked: ParkedWrites) -> None:
        self._parked = parked

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/parked", self.list),
            web.get("/parked/retry", self.review_all),
            web.post("/parked/retry", self.retry_all),
            web.get("/parked/{position:[0-9]+}", self.show),
            web.get("/parked/{position:[0-9]+}/outcome", self.outcome),
            web.post("/parked/{position:[0-9]+}/retry", self.retry),
            web.post("/parked/{position:[0-9]+}/discard", self.discard),
        ]

    async def list(self, request: web.Request) -> web.Response:
        def read(after: int) -> Batch[int, ParkedRow]:
            return [(row["write"]["position"], row) for row in self._parked.list_after(after, BATCH_ROWS)]

        parked = in_batches(read, query_integer(request, "after", 0))
        limit = min(query_integer(request, "limit", ROWS_MAX), ROWS_MAX)
        rows = await encoded_rows(dict, islice(parked, limit))
        return json_response({"parked": rows, "retrying": self._parked.retries.current_job()})

    async def show(self, request: web.Request) -> web.Response:
        return json_response(await self._parked.describe(_position(request)))

    async def outcome(self, request: web.Request) -> web.Response:
        return json_response(self._parked.outcome(_position(request), query_integer(request, "last", 0)))

    async def retry(self, request: web.Request) -> web.Response:
        body = await json_object(request)
        new_uuid = body.get("new_uuid") is True
        return json_response(await self._parked.retry(_position(request), new_uuid=new_uuid, digest=body.get("digest")))

    async def review_all(self, request: web.Request) -> web.Response:
        return json_response(await self._parked.review_all(request.query.get("reason", "")))

    async def retry_all(self, request: web.Request) -> web.Response:
        body = await json_object(request)
        reason = str(body.get("reason") or "session_lost")
        job = await self._parked.retry_all(reason)
        note_effect(has_changed=bool(job["parked"].get(reason)))
        return json_response(job)

    async def discard(self, request: web.Request) -> web.Response:
        body = await json_object(request)
        done = await self._parked.discard(
            _position(request), confirmed=body.get("yes") is True, digest=body.get("digest")
        )
        return json_response(done)


def _position(request: web.Request) -> int:
    return min(int(request.match_info["position"][:20]), 2**63)


def query_integer(request: web.Request, name: str, default: int) -> int:
    """Return the query parameter `name` as a non-negative integer, or `default` if it is absent. Raises BadRequest."""
    text: Any = request.query.get(name, str(default))
    if not text.isascii() or not text.isdigit() or len(text) > 18:
        raise BadRequest(f"{name} must be a whole number, not {text!r:.60}")
    return int(text)
