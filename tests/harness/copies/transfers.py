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
    """Holds a gateway's transfers once they have taken `after` bytes of its bandwidth."""

    def __init__(self, zone, after):
        self.taken, self.after, self.is_reached, self.is_open = 0, after, asyncio.Event(), asyncio.Event()
        zone.gateway.machine.blobs.link.bandwidth.take = self.take

    async def take(self, size, *, urgent):
        self.taken += size
        if self.taken > self.after:
            self.is_reached.set()
            await self.is_open.wait()


def received(zone):
    return zone.gateway.machine.traffic.received.total()


async def known_to(zone, home, data, **attributes):
    image = await home.create_active(data, **attributes)
    await zone.seen(image, status="active")
    await zone.gateway.sync.zones.refresh()
    return image


@pytest.fixture
def zone_of(tmp_path, cluster, monkeypatch):
    monkeypatch.setattr(chunk_lists, "PAGE_BYTES", MIB)

    @contextlib.asynccontextmanager
    async def zone_of(name, more=DEDUPLICATED):
        async with running(tmp_path / name, registry=cluster, zone=name, more=more) as zone:
            await zone.drained()
            yield zone

    return zone_of


def day(number):
    at = number * 700_000
    return NOISE[:at] + b"a change that moves the rest" + NOISE[at:] + bytes(MIB) + b"end"


async def measure_copy(ams, fra, data, *, asked=None, user="alice", server="server"):
    """The bytes in both directions of one copy from fra to ams."""
    traffic = ams.gateway.machine.traffic
    image = await known_to(ams, fra, data, user=user, instance_uuid=server)
    await fra.gateway.sync.zones.refresh()
    before = received(ams) + traffic.sent.total()
    assert not (await imported(asked or ams, image, COPY | {"stores": ["ams"]}, user=user))["os_glance_failed_import"]
    await ams.seen(image, stores={"fra", "ams"})
    assert await ams.data(image, user=user) == data
    return received(ams) + traffic.sent.total() - before
