"""Copies of image data between two zones: holds their transfers, and measures their traffic."""

import asyncio
import contextlib
import random

import pytest

from tests.harness.gateway import running
from tests.harness.images_api.imports import imported, method
from tests.harness.sizes import MIB
from tests.harness.stores.entries import DEDUPLICATED
from zonegw.blobs.remote import chunk_lists

NOISE = random.Random(1).randbytes(3 * MIB)
COPY = method("copy-image")


class Gate:
    """Pauses a gateway's transfers after `after` bytes, until the test sets `is_open`."""

    def __init__(self, zone, after):
        self.taken = 0
        self.after = after
        self.is_reached = asyncio.Event()
        self.is_open = asyncio.Event()
        zone.gateway.machine.blobs.link.bandwidth.take = self.take

    async def take(self, size, *, urgent):
        self.taken += size
        if self.taken > self.after:
            self.is_reached.set()
            await self.is_open.wait()


def received(zone):
    """Return the number of bytes that the gateway has received from other zones."""
    return zone.gateway.machine.traffic.received.total()


async def known_to(zone, home, data, **attributes):
    """Upload an image in `home`, wait until `zone` knows the image and its home zone, and return the image."""
    image = await home.create_active(data, **attributes)
    await zone.seen(image, status="active")
    await zone.gateway.sync.zones.refresh()
    return image


@pytest.fixture
def zone_of(tmp_path, cluster, monkeypatch):
    """Return a context manager that runs the named zone, by default with a deduplicating store."""
    monkeypatch.setattr(chunk_lists, "PAGE_BYTES", MIB)

    @contextlib.asynccontextmanager
    async def zone_of(name, more=DEDUPLICATED):
        async with running(tmp_path / name, registry=cluster, zone=name, more=more) as zone:
            await zone.drained()
            yield zone

    return zone_of


def day(number):
    """Return the data of a daily backup. Days differ only in the offset of a short insertion."""
    offset = number * 700_000
    return NOISE[:offset] + b"a change that moves the rest" + NOISE[offset:] + bytes(MIB) + b"end"


async def measure_copy(ams, fra, data, *, asked=None, user="alice", server="server"):
    """Upload `data` in fra and copy the image to ams. Return the bytes that ams sent and received for the copy.

    `asked` is the zone that gets the import request, by default ams.
    """
    traffic = ams.gateway.machine.traffic
    image = await known_to(ams, fra, data, user=user, instance_uuid=server)
    await fra.gateway.sync.zones.refresh()
    before = received(ams) + traffic.sent.total()
    assert not (await imported(asked or ams, image, COPY | {"stores": ["ams"]}, user=user))["os_glance_failed_import"]
    await ams.seen(image, stores={"fra", "ams"})
    assert await ams.data(image, user=user) == data
    return received(ams) + traffic.sent.total() - before
