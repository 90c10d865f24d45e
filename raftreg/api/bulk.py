"""The routes that return images in bulk, for gateways that fill their catalogues."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Annotated, Literal, NamedTuple

import msgspec
import zstandard
from aiohttp import web
from msgspec import Meta

from raftreg.api import paging
from raftreg.api.bodies import Body
from raftreg.api.context import Handlers, wants_msgpack
from raftreg.api.encoded_images import image_encoder
from raftreg.api.parameters import number_parameter, refuse_unknown
from raftreg.listeners import responses, time_slices
from raftreg.model.restrictions import RestrictedZone
from raftreg.protocol import wire
from raftreg.protocol.feed_filter import PARTS_MAX
from raftreg.state import queries
from raftreg.state.encoding.image_rows import unpack_image
from raftreg.state.encoding.indexes import number_in_key, value_prefixes
from raftreg.state.encoding.tables import View, image_key
from raftreg.state.images.scans import SCAN_BYTES_MAX
from raftreg.state.images.zone_lookups import lookups_of_zone
from raftreg.state.schema import Image
from raftreg.state.validators.image_rules import MEMBER_CHARS_MAX

# About half a megabyte when compressed: some seconds on a slow link.
BATCH_IMAGES_MAX = 2000
_BATCH_BYTES = 4 << 20
# Images that are read between two looks at the clock, in about half a millisecond.
_STEP_IMAGES = 50
# Images per page of a selection. A gateway stores them one by one, while it serves clients.
PAGE_IMAGES_MAX = 500
# The end of an index key: the image's number, and the fraction of its creation time below 65 ms.
_IDENTIFYING_BYTES = 6

Name = Annotated[str, Meta(min_length=1, max_length=MEMBER_CHARS_MAX)]


class Part(Body):
    """One index lookup in a request to the `selection` route, such as the images whose owner (`scope`) is `value`."""

    scope: Literal["owner", "member", "visibility", "home_zone", "held_by"]
    """The attribute to look up. `held_by` matches the zones, other than the home zone, that hold a copy or are to get
    one.
    """
    value: Name
    """The project ID, visibility or zone name to look for. With `held_by`, `*` selects the images without an owner."""
    after: Annotated[str, Meta(pattern="^([0-9a-f]{2}){0,500}$")] = ""
    """The `after` of the previous response, to continue an unfinished lookup."""


class SelectionBody(Body):
    """The lookups that select images."""

    parts: Annotated[list[Part], Meta(max_length=PARTS_MAX)]
    """The lookups, which are processed in order. An image is returned if it matches any of them."""


class Bulk(Handlers):
    """Handlers that return images in bulk to gateways: /registry/v1/copy and selection."""

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get(f"{wire.PREFIX}/copy", self.copy, allow_head=False),
            web.post(f"{wire.PREFIX}/selection", self.selection),
        ]

    async def selection(self, request: web.Request) -> web.Response:
        """Respond with a page of the images that match the requested index lookups (`parts`).

        The body is {"images", "done", "after", "start"}. It covers the first `done` parts completely, and the next part
        up to `after`. Indexes store hashes of values, so some images may match no part.

        A restricted zone gets only images that it may read. Its lookups of other projects and zones find nothing, and
        those of its own zone find only the images that a rule copies there. A page may then be short, even empty.
        """
        context = self._context
        parts = (await context.body(request, SelectionBody)).parts
        rows_max = _rows_max(request, PAGE_IMAGES_MAX)
        view = await paging.view_for_page(context, request, rows_max)
        as_msgpack = wants_msgpack(request)
        encode = image_encoder(as_msgpack=as_msgpack).encode
        rows = []
        size = 0
        rest = {"done": len(parts), "after": "", "start": f"{context.epoch}.{queries.revision(view)}"}
        zone = context.restricted_zone(request)
        skipped = 0
        unread = _candidates(view, parts, zone, rows_max + (queries.SCAN_ROWS_MAX if zone else 0))
        is_detached = False
        while candidate := next(unread, None):
            position, key, row, between = candidate
            if between is not None and (row is None or skipped >= queries.SCAN_ROWS_MAX):
                rest |= {"done": position, "after": max(between, bytes.fromhex(parts[position].after)).hex()}
                break
            assert row is not None
            if time_slices.is_over():
                if not is_detached:  # as in a `Scan`, the page shows the state before its first pause
                    unread = iter(list(unread))
                    is_detached = True
                await time_slices.give_way()
            image = None
            if zone and not _is_for(zone, parts[position], image := unpack_image(row)):
                skipped += 1
                continue
            rows.append(encode(row, image))
            size += len(rows[-1])
            if len(rows) == rows_max or size >= context.limits.page_bytes_max:
                rest |= {"done": position, "after": key.hex()}
                break
        return context.respond_encoded(wire.encode_page("images", rows, rest, as_msgpack=as_msgpack), as_msgpack)

    async def copy(self, request: web.Request) -> web.Response:
        """Respond with a compressed batch of the registry's images: {"images", "unchanged", "next", "start"}.

        It is paged like the bootstrap route, but `images` is a msgpack list compressed with zstd. Images that have not
        changed after the revision `since` appear only as numbers in `unchanged`.
        """
        context = self._context
        refuse_unknown(request.query, ("after", "since"))
        after: int | None = number_parameter(request.query, "after") or 0
        since = number_parameter(request.query, "since") or 0
        await context.view(request)
        await responses.reserve(_BATCH_BYTES)
        start = f"{context.epoch}.{queries.revision(context.current_view(request))}"
        rows: list[msgspec.Raw] = []
        unchanged: list[int] = []
        size = 0
        rows_max = _rows_max(request, BATCH_IMAGES_MAX)
        while after is not None and len(rows) + len(unchanged) < rows_max and size < _BATCH_BYTES:
            images, after = queries.state_chunk(context.current_view(request), after, min(_STEP_IMAGES, rows_max))
            for image in images:
                if image["revision"] > since:
                    row = msgspec.msgpack.encode(image)
                    rows.append(msgspec.Raw(row))
                    size += len(row)
                else:
                    unchanged.append(image["number"])
            if time_slices.is_over():
                await time_slices.give_way()
        packed = await asyncio.to_thread(zstandard.compress, msgspec.msgpack.encode(rows), 1)
        return context.respond(request, {"images": packed, "unchanged": unchanged, "next": after, "start": start})


def _rows_max(request: web.Request, most: int) -> int:
    """Return the page size that the caller requests, as on a slow link. `most` is the limit and the default."""
    return min(number_parameter(request.headers, wire.HEADER_PAGE_ROWS) or most, most)


def _is_for(zone: RestrictedZone, part: Part, image: Image) -> bool:
    """Return whether to send a restricted zone an image from an index: it may read it, and won't get it twice."""
    if part.scope in ("home_zone", "held_by") and part.value == zone.name:
        return zone.is_replica_zone(image)  # its other lookups find the rest, which need not cross the link twice
    return zone.may_read(image)


class _Candidate(NamedTuple):
    """An image that the lookup at `position` has found under the index key `key`."""

    position: int
    key: bytes
    row: bytes | None
    """The stored row, or None if the page must end before this image."""
    between: bytes | None
    """A cursor between this key and the one before, if there is one that names no image."""


def _candidates(view: View, parts: list[Part], zone: RestrictedZone | None, rows_max: int) -> Iterator[_Candidate]:
    """Yield the images that match the lookups `parts`, until the first cursor after `rows_max` or `SCAN_BYTES_MAX`."""
    size = 0
    last = -1, b""
    for count, (position, key) in enumerate(_keys(view, parts, zone)):
        # A whole key would name an image that a restricted zone may not read.
        shortened = key[:-_IDENTIFYING_BYTES]
        between = shortened if (position, shortened) > last else None
        if between is not None and (count >= rows_max or size >= SCAN_BYTES_MAX):
            yield _Candidate(position, key, None, between)
            return
        last = position, key
        if row := view.get(image_key(number_in_key(key))):
            size += len(row)
            yield _Candidate(position, key, row, between)


def _keys(view: View, parts: list[Part], zone: RestrictedZone | None) -> Iterator[tuple[int, bytes]]:
    """Yield the index keys of the images that match the lookups `parts`, each as (position in `parts`, key).

    Lookups that a restricted `zone` has no use for are left out, so that not even their duration reveals anything.
    """
    allowed = set(lookups_of_zone(zone.name, zone.projects)) if zone else None
    for position, part in enumerate(parts):
        if allowed is not None and (part.scope, part.value) not in allowed:
            continue
        start = bytes.fromhex(part.after) + b"\x00"
        for prefix in value_prefixes(view, part.scope, part.value):
            for key, _ in view.scan(max(prefix, start), prefix + b"\xff"):
                yield position, key
