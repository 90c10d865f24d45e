"""The client with which `zonegw glance` calls the routes under /glance on the gateway's operator socket."""

import http.client
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from itertools import islice
from typing import Any, TypeVar
from urllib.parse import urlencode

import orjson

from zonegw.takeover.documents import Document

Item = TypeVar("Item")
Exchange = Callable[[str, str, bytes | Iterable[bytes] | None], AbstractContextManager[http.client.HTTPResponse]]
"""A function that sends one HTTP request, given method, path and body.

It raises RuntimeError if no response arrives.
"""

# The gateway processes this many images without pausing for its other clients.
BATCH_IMAGES = 100
PIECE_BYTES = 1024 * 1024
# The bytes that a request needs in addition to its items.
_ENVELOPE_BYTES = 100


class GatewayRefused(RuntimeError):
    """The gateway has responded to a request with an error, or with an incomplete body."""


def batches(items: Iterable[Item]) -> Iterator[list[Item]]:
    rest = iter(items)
    while batch := list(islice(rest, BATCH_IMAGES)):
        yield batch


class Gateway:
    """A client of the gateway's routes for migrating from Glance, which `zonegw.operators.glance` describes."""

    def __init__(self, exchange: Exchange, body_max_bytes: int) -> None:
        self._exchange = exchange
        self._items_max_bytes = body_max_bytes - _ENVELOPE_BYTES

    def _pieces(self, method: str, path: str, body: bytes | Iterable[bytes] | None) -> Iterator[bytes]:
        with self._exchange(method, f"/glance/{path}", body) as response:
            if response.status >= 400:
                raise GatewayRefused(orjson.loads(response.read())["error"])
            while piece := response.read(PIECE_BYTES):
                yield piece
            if response.length:
                raise GatewayRefused("the gateway's response is incomplete: see its log")

    def request(self, verb: str, **body: Any) -> Any:
        return orjson.loads(b"".join(self._pieces("POST", verb, orjson.dumps(body))))

    def request_batched(self, verb: str, items: Iterable[Any], **options: bool) -> Iterator[Any]:
        """Send the items to the route `verb` in batches of bounded size, and yield one result for each item."""
        batch: list[orjson.Fragment] = []
        used = 0
        for packed in map(orjson.dumps, items):
            if batch and (used + len(packed) > self._items_max_bytes or len(batch) == BATCH_IMAGES):
                yield from self.request(verb, items=batch, **options)
                batch = []
                used = 0
            if len(packed) > self._items_max_bytes:
                yield {"outcome": "refused", "notes": [f"its metadata have {len(packed):,} bytes: remove properties"]}
            else:
                batch.append(orjson.Fragment(packed))
                used += len(packed) + 1
        if batch:
            yield from self.request(verb, items=batch, **options)

    def list_all(self, verb: str) -> Iterator[Document]:
        after = None
        while page := self.request(verb, after=after):
            yield from page
            after = page[-1]["uuid"]

    def states(self) -> dict[str, str]:
        """Return the state of each image in the unfinished migration by UUID: `imported`, `changed` or `deleted`."""
        self.request("settle")
        return {entry["uuid"]: entry["state"] for entry in self.list_all("unfinished")}

    def data(self, uuid: str) -> Iterator[bytes]:
        return self._pieces("GET", f"data/{uuid}", None)

    def store(self, record: Document, data: Iterable[bytes]) -> Document:
        """Upload an image's data to the gateway's default store, and return their location."""
        sha512 = record["os_hash_value"] if record["os_hash_algo"] == "sha512" else None
        expected = {"size": record["size"], "md5": record["checksum"], "sha512": sha512}
        query = urlencode({name: value for name, value in expected.items() if value})
        location: Document = orjson.loads(b"".join(self._pieces("PUT", f"data/{record['uuid']}?{query}", data)))
        return location
