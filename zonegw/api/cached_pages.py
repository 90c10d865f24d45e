"""A cache of encoded responses ("pages") to requests that list or show images.

A page is keyed by the query and by the client's identity, including all roles and scopes. Each database commit and each
change of the access rules clears the cache, so a cached page is never staler than a new read.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable

from aiohttp import web

from raftreg.listeners import time_slices
from raftreg.listeners.responses import LongResponse
from zonegw.access.identity import Identity
from zonegw.api.context import encoded_response, identity
from zonegw.images.images import Images

# The cache's size limit: a few hundred typical pages. Beyond it, the oldest pages are evicted.
PAGES_MAX_BYTES = 8 << 20
# A cached page bypasses the time slicing of lists, so sending it must take about as long as any short request.
PAGE_MAX_BYTES = 256 << 10
# The estimated overhead of a cache entry: the identity and the Python objects around the page.
_ENTRY_BYTES = 2048

RenderedPage = tuple[list[bytes], bool]
"""A rendered page: the pieces of its JSON, and whether it may be cached."""


class CachedPages:
    """A gateway's cache of responses that list or show images. An instance lasts until the gateway's role in its group
    changes.
    """

    def __init__(self, images: Images) -> None:
        self._images = images
        self._pages: OrderedDict[tuple[Identity, str, bool], tuple[list[bytes], int]] = OrderedDict()
        self._version: object = None
        self._size_bytes = 0

    async def respond_with_list(
        self, request: web.Request, render: Callable[[web.Request], Awaitable[RenderedPage]], *, variant: bool = False
    ) -> web.StreamResponse:
        """Respond to a list request from the cache, calling `render` to render the page on a miss.

        `variant` is a further part of the cache key, for a request header that changes the page. A page that `render`
        declares cacheable may depend only on the committed database, the access rules, the identity, the URL and
        `variant`.
        """
        key = identity(request), request.raw_path, variant
        version = self._clear_if_outdated()
        if (entry := self._pages.get(key)) is not None:
            return _response(entry[0])
        await time_slices.take_turn()  # in a group, one read index releases many lists
        pieces, may_cache = await render(request)
        if may_cache and self._clear_if_outdated() == version:
            self._insert(key, pieces)
        return _response(pieces)

    def respond_with_image(
        self, request: web.Request, render: Callable[[web.Request], RenderedPage], *, variant: bool
    ) -> web.Response:
        """Respond to a request for one image from the cache, calling `render` on a miss. `render` must return the JSON
        in one piece.
        """
        key = identity(request), request.raw_path, variant
        self._clear_if_outdated()
        if (entry := self._pages.get(key)) is not None:
            return encoded_response(entry[0][0])
        pieces, may_cache = render(request)
        if may_cache:
            self._insert(key, pieces)
        return encoded_response(pieces[0])

    def _clear_if_outdated(self) -> object:
        """Clear the cache if something that its pages depend on, such as the database or the access rules, has changed.
        Return the current combined version of these sources.
        """
        images = self._images
        version = images.predecessors.version(), images.policy.version, images.protections.version
        if version != self._version:
            self._pages.clear()
            self._version = version
            self._size_bytes = 0
        return version

    def _insert(self, key: tuple[Identity, str, bool], pieces: list[bytes]) -> None:
        size = _ENTRY_BYTES + len(key[1]) + sum(map(len, pieces))
        if size > PAGE_MAX_BYTES or key in self._pages:
            return
        self._pages[key] = pieces, size
        self._size_bytes += size
        while self._size_bytes > PAGES_MAX_BYTES:
            _, (_, evicted_bytes) = self._pages.popitem(last=False)
            self._size_bytes -= evicted_bytes


def _response(pieces: list[bytes]) -> web.StreamResponse:
    return encoded_response(pieces[0]) if len(pieces) == 1 else LongResponse(pieces, "application/json")
