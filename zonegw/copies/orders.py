"""Serves orders: requests of another zone that this zone fetch an image into one of its data stores.

Unlike an upload, a fetch can resume, and transfers only the chunks that this zone lacks. In all other respects an order
is a remote upload: the other zone chooses the key, and registers or withdraws the data.
"""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from functools import partial

import orjson

from zonegw.copies.copier import Copier
from zonegw.copies.remote_uploads import RemoteUploads

_KEEP_ALIVE_S = 1.0


@dataclass(frozen=True, slots=True)
class Orders:
    copier: Copier
    uploads: RemoteUploads

    async def carry_out(self, zone: str, uuid: str, key: str, store: str | None) -> AsyncGenerator[bytes]:
        """Fetch the image that `zone` wants stored here, and yield the body of the response.

        The body has keep-alive spaces while the copy runs, and then the new location as JSON. Closing the generator
        cancels the copy.
        """
        accept = partial(self.uploads.accept, zone, uuid, key, store=store)
        work = asyncio.create_task(self.copier.fetch_for(zone, uuid, store, accept))
        try:
            while not (await asyncio.wait([work], timeout=_KEEP_ALIVE_S))[0]:
                yield b" "
            yield orjson.dumps(work.result())
        finally:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)
