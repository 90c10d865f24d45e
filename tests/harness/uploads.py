"""Uploads that stop where a test wants them to."""

import asyncio

from tests.harness.gateway import FORMATS, OCTETS, WAIT_S
from zonegw.access.identity import Identity
from zonegw.blobs.ingest import Arrival
from zonegw.data.upload_steps import BeginUpload, Upload
from zonegw.images.writes import Request
from zonegw.stores.interface import mint_key

ALICE = Request(Identity("alice", "demo", frozenset({"member", "reader"})))


async def once(data):
    yield data


async def written(zone, data, store=None):
    """Write data for a new image at a single gateway, but don't add them to the image. Return their location."""
    image = await zone.create(**FORMATS)
    ingest = zone.gateway.blobs.ingest
    key = mint_key()
    arrival = ingest.transfers.arrivals[key] = Arrival(key, ingest.transfers, ingest.ask, ingest.trust)
    await arrival.begin(BeginUpload(arrival.ticket, Upload(ALICE, image["id"], store=store)))
    return await arrival.write(once(data), "test")


class HeldUpload:
    """An upload that pauses after the first half of its data, until `finish` is called."""

    def __init__(self, zone, image, data, verb="file"):
        self.zone = zone
        self.image = image
        self.data = data
        self._resumed = asyncio.Event()
        path = f"{image['self']}/{verb}"
        self.sending = asyncio.ensure_future(zone.status("PUT", path, data=self._body(), headers=OCTETS))

    @classmethod
    async def begun(cls, zone, data, verb="file", image=None):
        """Start an upload, by default to a new image, and return it once the image is no longer `queued`."""
        held = cls(zone, image or await zone.create(**FORMATS), data, verb)
        async with asyncio.timeout(WAIT_S):
            while (await zone.get(held.image["self"]))["status"] == "queued":
                assert not held.sending.done(), held.sending.result()
                await asyncio.sleep(0.01)
        return held

    async def _body(self):
        yield self.data[: len(self.data) // 2]
        await self._resumed.wait()
        yield self.data[len(self.data) // 2 :]

    async def finish(self):
        """Send the second half, and return the status code of the response."""
        self._resumed.set()
        return await self.sending
