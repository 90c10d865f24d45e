"""Reads many images of the catalogue in the background, without holding up clients."""

import asyncio
from collections.abc import AsyncIterator
from itertools import islice

from zonegw.database import listing
from zonegw.images.images import Images
from zonegw.records import Image

# Decoding so many takes about a millisecond of the event loop.
_IMAGES_AT_ONCE = 32


async def images_in(images: Images, scopes: list[bytes]) -> AsyncIterator[Image]:
    """Yield the images in these sections of the catalogue's index, including images that only other zones list.

    The calling task must run through `Store.writer`.
    """
    store = images.store
    catalogue = images.catalogue
    after = None
    while True:
        await asyncio.sleep(0)
        walk = catalogue.walk(store.read(), listing.with_unlisted(scopes), "id", reverse=False, after=after)
        if not (found := list(islice(walk, _IMAGES_AT_ONCE))):
            return
        for _, uuid in found:
            if (image := catalogue.get(store.read(), uuid)) is not None:
                yield image
        after = found[-1][0]
        await store.durable()
