"""Operator socket: the write-ahead queue and the image numbers."""

from itertools import islice

from aiohttp import web

from raftreg.service.known_time import known_time
from zonegw.database import schema
from zonegw.database.id_pool import IdPool
from zonegw.database.store import Store
from zonegw.database.write_queue import WriteQueue
from zonegw.errors import NotFound
from zonegw.operators.app import BATCH_ROWS, Batch, encoded_rows, in_batches, json_response
from zonegw.operators.parked import ROWS_MAX, query_integer
from zonegw.records import PendingWriteRow
from zonegw.sync.retries import Retries

RENUMBERED_SHOWN = 100


class QueueHandlers:
    """Handlers of /queue and /ids, which report the pending writes and the supply of image numbers."""

    def __init__(self, store: Store, queue: WriteQueue, ids: IdPool, retries: Retries) -> None:
        self._store = store
        self._queue = queue
        self._ids = ids
        self._retries = retries

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/queue", self.list),
            web.get("/queue/stats", self.stats),
            web.get("/queue/{position:[0-9]+}", self.show),
            web.get("/ids", self.ids),
        ]

    async def list(self, request: web.Request) -> web.Response:
        def read(after: int) -> Batch[int, PendingWriteRow]:
            writes = islice(self._queue.pending(self._store.read(), after), BATCH_ROWS)
            return [(write.position, write.row()) for write in writes]

        pending = in_batches(read, query_integer(request, "after", 0))
        limit = min(query_integer(request, "limit", ROWS_MAX), ROWS_MAX)
        return json_response({"pending": await encoded_rows(dict, islice(pending, limit))})

    async def show(self, request: web.Request) -> web.Response:
        position = min(int(request.match_info["position"][:20]), 2**63)
        write = self._queue.get(self._store.read(), position)
        if write is None:
            raise NotFound(f"no write is pending at position {position}: it was drained or parked, or never existed")
        return json_response(write.row())

    async def stats(self, request: web.Request) -> web.Response:
        read = self._store.read()
        session = self._queue.session(read)
        oldest = self._queue.oldest_us(read)
        return json_response(
            {
                "depth": self._queue.depth(read),
                "depth_max": self._queue.depth_max,
                "oldest_s": None if oldest is None else max(0.0, known_time.now_s() - oldest / 1e6),
                "highest_position": self._queue.highest_position(read),
                "parked": self._queue.parked_count(read),
                "retained": read.count(schema.RETAINED),
                "session": None if session is None else session.uuid,
                "sent": 0 if session is None else session.highest_sequence - session.acked_sequence,
                "acked_sequence": 0 if session is None else session.acked_sequence,
                "retrying": self._retries.current_job(),
            }
        )

    async def ids(self, request: web.Request) -> web.Response:
        read = self._store.read()
        runway = self._ids.runway(read)
        return json_response(
            {
                "numbers": runway.numbers,
                "rate_per_s": runway.rate_per_s,
                "runway_s": runway.seconds,
                "target": self._ids.target(),
                "low": self._ids.low(read),
                "highest": self._ids.highest(read),
                "blocks": self._ids.blocks(read),
                "renumbered_images": read.count(schema.RENUMBERED),
                "renumbered": self._retries.renumbered(read, RENUMBERED_SHOWN),
            }
        )
