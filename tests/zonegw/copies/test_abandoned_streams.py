"""A stream that its receiver has abandoned doesn't go on using the link."""

import asyncio
from contextlib import aclosing

import pytest

from tests.harness.copies.transfers import NOISE, known_to
from zonegw.blobs.remote.client import InterzoneClient

pytestmark = pytest.mark.slow


async def test_an_abandoned_stream_closes_its_socket_without_waiting_for_the_sender(fra, ams, monkeypatch):
    image = await known_to(ams, fra, NOISE)
    get = InterzoneClient._get
    sockets = []

    async def noting_socket(*arguments):
        response = await get(*arguments)
        sockets.append(response.connection.transport.get_extra_info("socket"))
        return response

    monkeypatch.setattr(InterzoneClient, "_get", noting_socket)
    client = ams.gateway.machine.blobs.link.client
    async with aclosing(client.read("fra", ams.known(image)["locations"][0]["key"], 0)) as pieces:
        await anext(pieces)
    # An orderly close of TLS would need more iterations of the event loop, for the sender's response.
    await asyncio.sleep(0)
    assert sockets[0].fileno() == -1
