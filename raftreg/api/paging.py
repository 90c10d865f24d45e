"""Builds pages and other long responses in time slices, so that other requests and Raft run in between.

A view of the state ends at each pause. A page of images still shows a single version of the state (`Scan`). The other
reads continue in the current state.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from aiohttp import web

from raftreg.api.context import Context, Document, wants_msgpack
from raftreg.api.encoded_images import image_encoder
from raftreg.listeners import responses, time_slices
from raftreg.protocol import wire
from raftreg.state.encoding.tables import View
from raftreg.state.images.scans import Scan
from raftreg.state.steps import Result, Steps
from raftreg.state.validators.image_rules import IMAGE_RULES

# Rows that are read between two looks at the clock. The costliest ordinary rows take 30 µs each.
_STEP_ROWS = 32

Item = TypeVar("Item")
Marker = TypeVar("Marker")


class Page:
    """The encoded rows of a page. Its lists and maps are values for `Context.respond`."""

    def __init__(self, request: web.Request, name_field: str | None = None) -> None:
        self._as_msgpack = wants_msgpack(request)
        self._name_field = name_field
        self._names: list[str] = []
        self._rows: list[Any] = []
        self.size = 0

    def __len__(self) -> int:
        return len(self._rows)

    def add(self, row: Any) -> None:
        encoded = wire.encode(row, as_msgpack=self._as_msgpack)
        if not self._as_msgpack:
            encoded = bytes(memoryview(encoded))  # without orjson's kilobytes of spare capacity
        self._rows.append(wire.embedded(encoded, as_msgpack=self._as_msgpack))
        self.size += len(encoded)
        if self._name_field is not None:
            self._names.append(row[self._name_field])

    def as_list(self) -> list[Any]:
        return self._rows

    def as_map(self) -> Document:
        """Return the rows by the value of their `name_field`."""
        return dict(zip(self._names, self._rows, strict=True))


async def view_for_page(context: Context, request: web.Request, rows_max: int) -> View:
    """Wait for the request's consistency and for the memory of a page, and return a view that is valid until the next
    await. A page of one row waits for no memory, like any single record.
    """
    await context.view(request)
    if rows_max > 1:
        await responses.reserve(context.limits.page_bytes_max + IMAGE_RULES.image_bytes_max)
    return context.current_view(request)


async def run_steps(steps: Steps[Result]) -> Result:
    """Run a long read of the state, and return its result. It pauses only where the read yields."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: Result = end.value
            return result
        if time_slices.is_over():
            await time_slices.give_way()


async def respond_with_images(
    context: Context, request: web.Request, scan: Scan, rows_max: int, rest: Document
) -> web.Response:
    """Respond with {"images", "next", **rest}: the matches of `scan`, up to `rows_max` and `page_bytes_max`.

    The headers describe the state before the first pause, like the images.
    """
    as_msgpack = wants_msgpack(request)
    encode = image_encoder(as_msgpack=as_msgpack).encode
    free_bytes = context.limits.page_bytes_max
    headers = None
    images = []
    for row, image in scan:
        if row is not None:
            encoded = encode(row, image)
            images.append(encoded)
            free_bytes -= len(encoded)
            if len(images) >= rows_max or free_bytes <= 0:
                break
        if time_slices.is_over():
            scan.detach()
            headers = headers or context.headers()
            await time_slices.give_way()
    body = wire.encode_page("images", images, {"next": scan.end(), **rest}, as_msgpack=as_msgpack)
    return context.respond_encoded(body, as_msgpack, headers=headers)


async def read_page(
    context: Context,
    request: web.Request,
    read: Callable[[View, Marker, int], tuple[Sequence[object], Marker | None]],
    after: Marker,
    rows_max: int,
    name_field: str | None = None,
    step_rows: int = _STEP_ROWS,
) -> tuple[Page, Marker | None]:
    """Read a page of a table, up to `rows_max` and about `page_bytes_max`.

    `read(view, after, count)` returns up to `count` rows and the next `after`, or None at the end. If it returns fewer
    rows, it has reached a bound of its own, and the page ends. Returns the page and its next `after`.
    """
    view = await view_for_page(context, request, rows_max)
    page = Page(request, name_field)
    while True:
        count = min(step_rows, rows_max - len(page))
        rows, following = read(view, after, count)
        for row in rows:
            page.add(row)
        is_full = len(page) == rows_max or page.size >= context.limits.page_bytes_max
        if is_full or following is None or len(rows) < count:
            return page, following
        after = following
        view = await _view_after_step(context, request, view)


async def read_each(
    context: Context,
    request: web.Request,
    read: Callable[[View, Sequence[Item]], list[Result]],
    items: Sequence[Item],
    step_items: int = _STEP_ROWS,
) -> list[Result]:
    """Return the results of `read` for all `items`, which it gets `step_items` at a time.

    Each result has the request's consistency, but they may be from different versions of the state.
    """
    view = await context.view(request)
    results = read(view, items[:step_items])
    for first in range(step_items, len(items), step_items):
        view = await _view_after_step(context, request, view)
        results += read(view, items[first : first + step_items])
    return results


async def _view_after_step(context: Context, request: web.Request, view: View) -> View:
    if not time_slices.is_over():
        return view
    await time_slices.give_way()
    return context.current_view(request)
