"""The requests between the end of an outage and the first write of the drain."""

import pytest

from raftreg import errors
from raftreg.client.client import Client
from tests.harness.gateway import running, until
from zonegw.errors import RegistryAway

pytestmark = pytest.mark.slow
# No request fails because the machine is slow.
LIMITS = {"heartbeat_deadline_s": 30, "uplink_attempt_s": 30, "session_window": 2, "id_block_min": 16}


class Link:
    """Records the calls that a gateway makes to reach the registry and to drain. Each fails unless `is_up`."""

    def __init__(self, monkeypatch):
        self.is_up = True
        self.calls = []
        names = ("register_zone", "register_gateway", "heartbeat", "open_session", "grant_block", "session_operations")
        for name in names:
            monkeypatch.setattr(Client, name, self._recording(name, getattr(Client, name)))

    def _recording(self, name, method):
        async def call(client, *arguments, **options):
            if not self.is_up:
                raise errors.Unreachable("the link is down")
            if not options.get("is_regular"):
                self.calls.append(name)
            return await method(client, *arguments, **options)

        return call


async def back_up_during_outage(zone, link, count):
    await zone.drained()
    link.is_up = False
    await zone.wait_degraded()
    for _ in range(count):
        await zone.create()
    link.calls.clear()


async def test_only_a_heartbeat_and_the_handshake_precede_the_writes_after_an_outage(cluster, tmp_path, monkeypatch):
    link = Link(monkeypatch)
    async with running(tmp_path / "fra", registry=cluster, **LIMITS) as zone:
        await back_up_during_outage(zone, link, 12)
        link.is_up = True
        await zone.drained()
        await until(lambda: {"register_gateway", "grant_block"} <= set(link.calls), "the requests that can wait")
    assert link.calls[0] == "heartbeat"
    assert link.calls.count("register_gateway") == 1
    link.calls.remove("register_gateway")  # it runs beside the drain
    assert link.calls[:3] == ["heartbeat", "open_session", "session_operations"]
    assert "register_zone" not in link.calls


@pytest.mark.parametrize(("writes", "connections"), [(2, []), (3, [1]), (12, [3])])
async def test_a_long_queue_opens_its_connections_once_however_often_the_handshake_fails(
    cluster, tmp_path, monkeypatch, writes, connections
):
    link = Link(monkeypatch)
    async with running(tmp_path / "fra", registry=cluster, retry_delay_min_s=0.01, **LIMITS) as zone:
        await back_up_during_outage(zone, link, writes)
        uplink = zone.gateway.uplink
        prepare_connections, open_session = uplink.prepare_connections, uplink.open_session
        opened, failures = [], [RegistryAway("the request was lost")] * 2

        def counted(count):
            opened.append(count)
            return prepare_connections(count)

        async def unreliable(handshake):
            if failures:
                raise failures.pop()
            return await open_session(handshake)

        monkeypatch.setattr(uplink, "prepare_connections", counted)
        monkeypatch.setattr(uplink, "open_session", unreliable)
        link.is_up = True
        await zone.drained()
    assert (opened, failures) == (connections, [])
    # The heartbeat that brought the link up counts for the first handshake only.
    assert link.calls.count("heartbeat") == 3
