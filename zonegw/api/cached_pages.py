"""The answers to recent reads of images, for as long as nothing has changed that they were made of.

A page belongs to one identity, with all of its roles and scopes, and one query. All pages go with the next commit of
the database and with new access rules, so none is ever older than what a new read would show.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable

from aiohttp import web

from raftreg.listeners.answers import LongResponse
from zonegw.access.identity import Identity
from zonegw.api.context import encoded_response, identity
from zonegw.images.images import Images

# Some hundred usual pages. Beyond it the oldest go.
PAGES_MAX_BYTES = 8 << 20
# A cached page takes no turns, so it must be sent in about the time of any short request.
PAGE_MAX_BYTES = 256 << 10
# For the identity and the objects around a page.
_ENTRY_BYTES = 2048

Made = tuple[list[bytes], bool]
"""The JSON of a page in pieces, and whether that may be cached."""


class CachedPages:
    """The pages of one gateway, for as long as its role stays the same."""

    def __init__(self, images: Images) -> None:
        self._images = images
        self._pages: OrderedDict[tuple[Identity, str, bool], tuple[list[bytes], int]] = OrderedDict()
        self._version: object = None
        self._size_bytes = 0

    async def answer(
        self, request: web.Request, make: Callable[[web.Request], Awaitable[Made]], *, variant: bool = False
    ) -> web.StreamResponse:
        """The page of a request. What `make` lets be cached may depend only on the committed database, the access
        rules, the identity, the URL and `variant`. It runs in a block of `Turns.listing`."""
        key = identity(request), request.raw_path, variant
        self._renew()
        if (kept := self._pages.get(key)) is not None:
            return _response(kept[0])
        async with self._images.turns.listing(key[0].project):
            version = self._renew()
            if (kept := self._pages.get(key)) is not None:  # it has waited for an equal request
                return _response(kept[0])
            pieces, may_keep = await make(request)
        if may_keep and self._renew() == version:
            self._keep(key, pieces)
        return _response(pieces)

    def single(self, request: web.Request, make: Callable[[web.Request], Made], *, variant: bool) -> web.Response:
        """The same for one image, which is one piece and needs no turns."""
        key = identity(request), request.raw_path, variant
        self._renew()
        if (kept := self._pages.get(key)) is not None:
            return encoded_response(kept[0][0])
        pieces, may_keep = make(request)
        if may_keep:
            self._keep(key, pieces)
        return encoded_response(pieces[0])

    def _renew(self) -> object:
        """Drop all pages if anything has changed; returns the present version."""
        images = self._images
        version = images.predecessors.version(), images.policy.version, images.protections.version
        if version != self._version:
            self._pages.clear()
            self._version = version
            self._size_bytes = 0
        return version

    def _keep(self, key: tuple[Identity, str, bool], pieces: list[bytes]) -> None:
        size = _ENTRY_BYTES + len(key[1]) + sum(map(len, pieces))
        if size > PAGE_MAX_BYTES or key in self._pages:
            return
        self._pages[key] = pieces, size
        self._size_bytes += size
        while self._size_bytes > PAGES_MAX_BYTES:
            self._size_bytes -= self._pages.popitem(last=False)[1][1]


def _response(pieces: list[bytes]) -> web.StreamResponse:
    return encoded_response(pieces[0]) if len(pieces) == 1 else LongResponse(pieces, "application/json")
