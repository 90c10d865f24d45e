"""The HTTP application on the operator socket. Each resource, such as /cache or /queue, has a module with its handlers.

Any user who can open the socket is an operator, and needs no token. Commands go through the running gateway, because
only it may write to its metadata store.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol, TypeVar

import orjson
from aiohttp import web
from aiohttp.typedefs import Handler

from raftreg.listeners import time_slices
from raftreg.listeners.admission import Admission
from raftreg.listeners.request_log import note
from raftreg.listeners.responses import ResponseSender
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, GatewayError

logger = logging.getLogger(__name__)

BATCH_ROWS = 32
"""The rows that a long list reads from one view. Decoding them takes less than a time slice."""

Item = TypeVar("Item")
Key = TypeVar("Key")
Batch = list[tuple[Key, Item]]


class Handlers(Protocol):
    """The handlers of one resource on the operator socket, such as /cache or /queue."""

    def routes(self) -> list[web.RouteDef]: ...


def build_operators_app(
    routes: Iterable[web.RouteDef], limits: Limits, answers: ResponseSender | None = None
) -> web.Application:
    """Build the operator socket's application from `routes`.

    If the response sender `answers` is given, the application admits and logs requests itself. Otherwise it must be
    mounted in an application that does.
    """
    if answers is None:
        app = web.Application(middlewares=[_errors_as_json], client_max_size=limits.json_body_max_bytes)
    else:
        app = Admission("operators", answers).application(_errors_as_json, body_max_bytes=limits.json_body_max_bytes)
    app.add_routes(routes)
    return app


@web.middleware
async def _errors_as_json(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Convert a handler's exceptions into JSON responses of the form {"error": MESSAGE}, perhaps with a "kind"."""
    try:
        return await handler(request)
    except GatewayError as error:
        note(request, code=error.code, reason=str(error))
        return json_response({"error": str(error), "kind": type(error).__name__}, status=error.http_status)
    except web.HTTPException as error:
        note(request, reason=error.reason)
        unknown = f"this gateway has no {request.method} {request.path}: its release may differ from the command's"
        return json_response({"error": unknown if error.status == 404 else error.reason}, status=error.status)
    except Exception as error:
        note(request, reason=f"{type(error).__name__}: {error}")
        logger.exception("%s %s failed", request.method, request.path)
        return json_response({"error": "the gateway failed to process the request; its log has the reason"}, status=500)


def json_response(document: Any, *, status: int = 200) -> web.Response:
    """Return a JSON response, in which `bytes` values are encoded in hexadecimal."""
    return web.Response(status=status, body=_to_json(document), content_type="application/json")


async def encoded_rows(describe: Callable[[Item], object], items: Iterable[Item]) -> list[orjson.Fragment]:
    """Describe and encode each item of a long list for `json_response`, in time slices. A description of None is left
    out.
    """

    def encode(item: Item) -> orjson.Fragment | None:
        row = describe(item)
        # The copy lacks the kilobytes of spare capacity that orjson allocates.
        return None if row is None else orjson.Fragment(bytes(memoryview(_to_json(row))))

    return [row for row in await time_slices.apply(encode, items) if row is not None]


def in_batches(read: Callable[[Key], Batch[Key, Item]], after: Key) -> Iterator[Item]:
    """Yield the items of a table, for a reader that pauses. `read(after)` returns the next few with their keys, from a
    new view.
    """
    while batch := read(after):
        yield from (item for _, item in batch)
        after = batch[-1][0]


def _to_json(document: Any) -> bytes:
    return orjson.dumps(document, default=_printable, option=orjson.OPT_NON_STR_KEYS)


def _printable(value: Any) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


async def json_object(request: web.Request) -> dict[str, Any]:
    """Return the JSON object in the request's body, or {} for an empty body. Raises BadRequest."""
    body = await request.read()
    try:
        document = orjson.loads(body) if body else {}
    except orjson.JSONDecodeError as error:
        raise BadRequest(f"the body is not JSON: {error}") from None
    if not isinstance(document, dict):
        raise BadRequest("the body must be a JSON object")
    return document
