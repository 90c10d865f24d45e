"""Packet-level links: their model with a given clock, and real TCP and real processes on them."""

import asyncio
import contextlib
import math
import os
import socket
import time
from dataclasses import replace
from pathlib import Path

import pytest

from chaos.cluster.cluster import Cluster, started
from chaos.cluster.processes import until, wait_until
from chaos.cluster.state_file import ClusterError
from chaos.cluster.wan import namespaces
from chaos.cluster.wan.link import WanLink
from chaos.cluster.wan.profiles import FAST, PROFILES, Profile
from chaos.cluster.wan.relay import Channel
from chaos.cluster.wan.transfer import connection, transfer_s
from chaos.workloads.images_api import OCTETS, ImagesApi

# A packet takes 1 ms down and 10 ms up.
PROFILE = Profile(down_mbit_per_s=8, up_mbit_per_s=0.8, round_trip_ms=200, buffer_ms=95)
PACKET = bytes(1000)


@pytest.fixture
def link():
    with contextlib.closing(WanLink(FAST)) as link:
        yield link


@pytest.mark.parametrize(("direction", "arrivals"), [("down", [0.101, 0.102]), ("up", [0.11, 0.12])])
def test_packets_arrive_after_their_transmission_and_half_a_round_trip(direction, arrivals):
    channel = Channel(direction, "seed")
    for _ in arrivals:
        channel.send(PACKET, PROFILE, now=0)
    for arrival in arrivals:
        assert list(channel.receive(arrival - 1e-6)) == []
        assert list(channel.receive(arrival + 1e-6)) == [PACKET]


def test_a_full_buffer_drops_the_latest_packets():
    channel = Channel("up", "seed")
    packets = [bytes([number]) * 1000 for number in range(30)]
    for packet in packets:
        channel.send(packet, PROFILE, now=0)
    assert list(channel.receive(math.inf)) == packets[:10]
    assert channel.sent_bytes == 10_000


def test_the_seed_decides_which_packets_are_lost():
    lossy = replace(PROFILE, loss=0.05)

    def survivors(seed):
        channel = Channel("up", seed)
        for number in range(2000):
            channel.send(number.to_bytes(2), lossy, now=number)
        return list(channel.receive(math.inf))

    assert survivors("a") == survivors("a") != survivors("b")
    assert len(survivors("a")) == pytest.approx(1900, abs=30)


def test_without_root_the_error_says_what_to_do(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(ClusterError, match=r"need root.*sudo"):
        WanLink(FAST)


@pytest.mark.needs("wan")
def test_a_link_refuses_to_change_the_network_of_the_host(monkeypatch):
    monkeypatch.setattr(namespaces, "_OF_THE_HOST", Path("/proc/thread-self/ns/net").readlink())
    with pytest.raises(ClusterError, match="host's network"):
        WanLink(FAST)


@pytest.mark.needs("wan")
def test_a_closed_link_leaves_no_device():
    with contextlib.closing(namespaces.Namespace()) as core, core.entered():
        before = socket.if_nameindex()
        WanLink(FAST).close()
        assert wait_until(lambda: socket.if_nameindex() == before, 60)


@pytest.mark.needs("wan")
def test_tcp_is_no_faster_than_the_link_and_its_bytes_are_counted(link):
    link.change(PROFILES["dsl"])
    assert transfer_s(link, "up", 62_500) > 1
    sent = link.sent_bytes()
    assert 0 < sent["down"] < 62_500 < sent["up"]


@pytest.mark.needs("wan")
def test_both_ends_use_cubic(link):
    with connection(link) as ends:
        for end in ends:
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0") == b"cubic"


def assert_nothing_arrives(sender, receiver):
    sender.sendall(b"x")
    receiver.settimeout(0.3)
    with pytest.raises(TimeoutError):
        receiver.recv(1)
    receiver.settimeout(60)


@pytest.mark.needs("wan")
def test_a_connection_survives_a_cut(link):
    with connection(link) as (site, core):
        link.cut()
        assert_nothing_arrives(site, core)
        link.heal()
        assert core.recv(1) == b"x"


@pytest.mark.needs("wan")
def test_a_nat_forgets_an_idle_connection_and_admits_a_new_one(link):
    link.change(replace(FAST, nat_idle_s=2))
    with connection(link) as (site, core):
        time.sleep(2.1)
        assert_nothing_arrives(site, core)
        assert_nothing_arrives(core, site)
    assert transfer_s(link, "up", 1)


@pytest.mark.release
@pytest.mark.needs("wan")
@pytest.mark.timeout(300)
@pytest.mark.parametrize("options", [{}, {"groups": {"fra": 3}, "proxied": True}], ids=str)
async def test_an_image_of_a_partitioned_zone_later_crosses_the_links_of_both_zones(tmp_path, options):
    wan = dict.fromkeys(("ams", "fra", "o1"), PROFILES["mobile"])
    data = os.urandom(300_000)
    async with (
        started(Cluster(tmp_path, peers=["a"], observers=["o1"], wan=wan, **options)) as cluster,
        ImagesApi(cluster.zones["ams"]) as ams,
        ImagesApi(cluster.zones["fra"]) as fra,
    ):
        cluster.wan["fra"].cut()
        created = await fra.expect(201, "POST", "/v2/images", json={"disk_format": "raw", "container_format": "bare"})
        path = created.document()["file"]
        await fra.expect(204, "PUT", path, data=data, headers=OCTETS)
        await asyncio.sleep(0.5)
        assert await ams.images() == []
        cluster.wan["fra"].heal()

        async def has_arrived():
            return (await ams.request("GET", path)).body == data

        await until(has_arrived, 60)
        assert cluster.wan["fra"].sent_bytes()["up"] > len(data)
        assert cluster.wan["ams"].sent_bytes()["down"] > len(data)
        assert cluster.wan["o1"].sent_bytes()["down"] > 0
