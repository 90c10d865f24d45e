"""Orders: another zone wants a copy of an image in a store here, and lets this zone fetch the bytes.

So the copy resumes, and takes only the chunks that this zone lacks. In all else an order is a remote upload: the other
zone chooses the key, and registers or withdraws the data.
"""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from functools import partial

import orjson

from zonegw.copies.copier import Copier
from zonegw.copies.remote_uploads import RemoteUploads

_SIGN_OF_LIFE_S = 1.0


@dataclass(frozen=True, slots=True)
class Orders:
    copier: Copier
    uploads: RemoteUploads

    async def carry_out(self, zone: str, uuid: str, key: str, store: str | None) -> AsyncGenerator[bytes]:
        """The answer: spaces while the work lasts, then that of an upload. Closing it ends the work."""
        accept = partial(self.uploads.accept, zone, uuid, key, store=store)
        work = asyncio.create_task(self.copier.fetch_for(zone, uuid, store, accept))
        try:
            while not (await asyncio.wait([work], timeout=_SIGN_OF_LIFE_S))[0]:
                yield b" "
            yield orjson.dumps(work.result())
        finally:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)
