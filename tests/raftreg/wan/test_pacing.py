"""A receiver limits a sender that knows nothing of pacing, as HAProxy doesn't, on a packet-level link."""

import asyncio
import contextlib
import socket
from dataclasses import replace

import pytest

from chaos.cluster.processes import until
from chaos.cluster.wan.link import WanLink
from chaos.cluster.wan.profiles import FAST, Profile
from chaos.cluster.wan.transfer import connection
from raftreg.wan import tcp
from raftreg.wan.pacing import Pacing

pytestmark = [pytest.mark.needs("wan"), pytest.mark.timeout(300)]
BLOATED = Profile(down_mbit_per_s=1, up_mbit_per_s=1, round_trip_ms=100, buffer_ms=4000)


@contextlib.asynccontextmanager
async def paced_download(link):
    """Yield the sender's socket, and the reader and socket of a receiver that paces the connection."""
    with connection(link) as (receiver, sender):
        sender.setblocking(False)
        reader, writer = await asyncio.open_connection(sock=receiver)
        with contextlib.closing(writer), Pacing().receiving(writer.transport, "ams"):
            yield sender, reader, receiver


def window_bytes_max(receiver):
    return receiver.getsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP)


async def test_a_receiver_keeps_the_queue_short_and_frees_the_sender_when_the_link_becomes_fast():
    async def send(sender):
        while True:
            await asyncio.get_running_loop().sock_sendall(sender, bytes(1 << 16))
            await asyncio.sleep(0)

    with contextlib.closing(WanLink(BLOATED)) as link:
        async with paced_download(link) as (sender, reader, receiver):
            sending = asyncio.create_task(send(sender))
            try:
                await reader.readexactly(1 << 20)
                assert tcp.read_info(sender).round_trip_s < 1
                limited_bytes = window_bytes_max(receiver)

                async def has_grown():
                    await reader.read(1 << 20)
                    return window_bytes_max(receiver) > 20 * limited_bytes

                link.change(replace(BLOATED, down_mbit_per_s=100))
                await until(has_grown, 120, period_s=0)
            finally:
                sending.cancel()


async def test_a_pause_of_the_sender_is_not_taken_for_a_queue():
    burst = bytes(10_000)
    with contextlib.closing(WanLink(replace(FAST, round_trip_ms=20))) as link:
        async with paced_download(link) as (sender, reader, receiver):
            initial_bytes = window_bytes_max(receiver)
            for pause_s in (0, 4):
                await asyncio.sleep(pause_s)
                sender.sendall(burst)
                await reader.readexactly(len(burst))
            await asyncio.sleep(1)
            assert window_bytes_max(receiver) >= initial_bytes
