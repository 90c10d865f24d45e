"""A server that fails to start leaves no store and no port open: the same process can start it again."""

import dataclasses
import socket

import pytest

from raftreg.service.settings import split_address
from tests.harness.gateway import settings
from tests.harness.group import group
from tests.harness.registry import free_ports, registry
from zonegw.config import gateway as config
from zonegw.main import Gateway


async def fails_and_starts(address, start):
    with socket.create_server(address), pytest.raises(OSError, match=str(address[1])) as failure:
        await start()
    await start()
    del failure  # until here, its frames keep the garbage collector from closing anything


@pytest.mark.parametrize("setting", ["raft_listen", "api_listen", "monitoring_listen"])
async def test_a_peer_starts_when_its_port_is_free_again(tmp_path, setting):
    async with registry(tmp_path, "a") as cluster:
        await cluster.stop("a")
        monitoring = f"127.0.0.1:{free_ports(1)[0]}"
        chosen = cluster.configs["a"] = dataclasses.replace(cluster.configs["a"], monitoring_listen=monitoring)
        await fails_and_starts(split_address(getattr(chosen, setting)), lambda: cluster.start("a"))
        assert await cluster.leader() == "a"


@pytest.mark.parametrize("setting", ["listen", "monitoring_listen"])
async def test_a_gateway_starts_when_its_port_is_free_again(tmp_path, setting):
    images, monitoring = (("127.0.0.1", port) for port in free_ports(2))
    chosen = dataclasses.replace(settings(tmp_path), listen=images, monitoring_listen=monitoring)

    async def start():
        async with Gateway(chosen) as gateway:
            assert gateway.address == images

    await fails_and_starts(getattr(chosen, setting), start)


@pytest.mark.release
@pytest.mark.parametrize(("name", "setting"), [("b", "raft_listen"), ("b", "api_listen"), ("W", "raft_listen")])
async def test_a_peer_of_a_group_starts_when_its_port_is_free_again(tmp_path, name, setting):
    async with group(tmp_path, "abW") as zone:
        await zone.stop(name)
        await fails_and_starts(getattr(config.load(zone.file(name)).group, setting), lambda: zone.start(name))
        await zone.settled()
