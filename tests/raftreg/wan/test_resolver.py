"""The resolver and its users, with the system's `getaddrinfo` and a name server that is slow or fails."""

import asyncio
import socket
import ssl
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftreg import errors
from raftreg.client import Client
from raftreg.listeners.metrics import process_registry
from raftreg.service import unpatched
from raftreg.wan import outgoing
from raftreg.wan import resolver as module
from raftreg.wan.resolver import RECHECK_S, REPORT_MAX_S, Resolver, TooManyLookups, shared_resolver
from tests.harness.gateway import running, until
from tests.harness.name_server import NO_SUCH_NAME, SERVER_FAILURE, name_server
from tests.harness.private_ca import certified
from tests.harness.registry import registry
from zonegw.config.imports import WebRules
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, DataUnavailable
from zonegw.imports.web_download import WebDownload

HOST = "peer.dns.test"
OLD = "127.0.0.1"
NEW = "127.0.0.2"
FOR_EVER_S = 1000


@pytest.fixture
def dns():
    with name_server() as server:
        server.set(HOST, OLD)
        yield server


@pytest.fixture
def clock():
    return SimpleNamespace(now=0.0)


@pytest.fixture
def resolver(clock, monkeypatch):
    """Only the test's clock makes a lookup slow."""
    monkeypatch.setattr(module, "FRESH_WAIT_S", FOR_EVER_S)
    return Resolver(clock=lambda: clock.now)


async def abandon_lookup(resolver, host):
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await resolver.resolve(host)


async def lookups_ended(resolver, count):
    await until(lambda: sum(resolver.lookup_counts.values()) == count, f"{count} lookups")


async def test_addresses_need_no_lookup_and_the_hosts_file_applies(resolver):
    assert await resolver.resolve("::1") == ("::1",)
    assert OLD in await resolver.resolve("localhost")
    assert resolver.lookup_counts["ok"] == 1


async def test_a_malformed_name_fails_like_an_unknown_name(resolver):
    with pytest.raises(socket.gaierror, match="DNS lookup"):
        await resolver.resolve("x" * 64)


@pytest.mark.needs("root")
async def test_a_changed_address_serves_the_next_connection(dns, resolver):
    assert await resolver.resolve(HOST) == (OLD,)
    dns.set(HOST, NEW)
    assert await resolver.resolve(HOST) == (NEW,)


@pytest.mark.needs("root")
async def test_slow_names_delay_no_other_name(dns, resolver):
    for number in range(40):
        dns.hold(f"slow{number}.dns.test")
        await abandon_lookup(resolver, f"slow{number}.dns.test")
    assert await resolver.resolve(HOST) == (OLD,)
    assert resolver.lookup_counts == {"ok": 1, "slow": 0, "failed": 0}


@pytest.mark.needs("root")
async def test_one_lookup_outlives_its_callers_and_their_event_loops(dns, resolver):
    dns.hold(HOST)
    await asyncio.to_thread(asyncio.run, abandon_lookup(resolver, HOST))
    await abandon_lookup(resolver, HOST)
    asyncio.get_running_loop().call_soon(dns.set, HOST, NEW)
    assert await resolver.resolve(HOST) == (NEW,)
    assert resolver.lookup_counts["ok"] == 1


@pytest.mark.needs("root")
async def test_slow_dns_is_reported_and_followed_but_not_waited_for(dns, resolver, clock):
    await resolver.resolve(HOST)
    dns.hold(HOST)
    await abandon_lookup(resolver, HOST)
    clock.now += 2 * FOR_EVER_S
    assert await resolver.resolve(HOST) == (OLD,)
    assert "no response for 2000 s" in resolver.describe_problem()
    dns.set(HOST, NEW)
    await lookups_ended(resolver, 2)
    dns.hold(HOST)
    assert await resolver.resolve(HOST) == (NEW,)
    assert "took 2000 s" in resolver.describe_problem()


@pytest.mark.parametrize("error", [SERVER_FAILURE, NO_SUCH_NAME])
@pytest.mark.needs("root")
async def test_a_failure_keeps_the_address_and_clears_without_a_connection(dns, resolver, clock, error):
    await resolver.resolve(HOST)
    dns.set(HOST, error=error)
    assert await resolver.resolve(HOST) == (OLD,)
    assert HOST in resolver.describe_problem()
    dns.set(HOST, OLD)
    clock.now += RECHECK_S
    await until(lambda: resolver.describe_problem() is None, "the error to clear")


@pytest.mark.needs("root")
async def test_a_deleted_name_is_reported_only_while_it_is_used(dns, resolver, clock):
    dns.set(HOST, error=NO_SUCH_NAME)
    with pytest.raises(socket.gaierror, match=f"DNS lookup of {HOST} failed"):
        await resolver.resolve(HOST)
    clock.now += REPORT_MAX_S
    assert resolver.describe_problem()
    await lookups_ended(resolver, 2)
    clock.now += 1
    assert resolver.describe_problem() is None


@pytest.mark.needs("root")
async def test_a_new_name_evicts_only_names_without_a_running_lookup(dns):
    resolver = Resolver(names_max=1)
    await resolver.resolve("localhost")
    dns.hold(HOST)
    await abandon_lookup(resolver, HOST)
    with pytest.raises(TooManyLookups):
        await resolver.resolve("localhost")


async def test_a_program_that_can_start_no_more_threads_at_exit_still_resolves(resolver, monkeypatch):
    def refuse(_run):
        raise unpatched.InterpreterExiting

    monkeypatch.setattr(unpatched, "start_thread", refuse)
    for _ in range(2):
        assert OLD in await resolver.resolve("localhost")


@pytest.mark.slow
def test_a_running_lookup_blocks_neither_a_forked_child_nor_the_exit():
    program = """if True:
        import asyncio, os, socket, threading
        from raftreg.wan.resolver import shared_resolver

        async def abandon():
            await asyncio.wait([asyncio.create_task(shared_resolver().resolve("localhost"))], timeout=0)

        genuine = socket.getaddrinfo
        socket.getaddrinfo = lambda *_: threading.Event().wait()
        asyncio.run(abandon())
        if child := os.fork():
            assert os.waitpid(child, 0)[1] == 0
        else:
            socket.getaddrinfo = genuine
            asyncio.run(asyncio.wait_for(shared_resolver().resolve("localhost"), 30))
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


@pytest.mark.needs("root")
async def test_all_addresses_are_tried_and_tls_checks_the_name(dns, tmp_path):
    served, authority = certified(tmp_path)
    tls = ssl.create_default_context(cafile=authority)
    dns.set(HOST, OLD, NEW)
    for address in (OLD, NEW):
        async with await asyncio.start_server(lambda _, writer: writer.close(), address, 0, ssl=served) as server:
            port = server.sockets[0].getsockname()[1]
            with pytest.raises(ssl.SSLCertVerificationError, match=f"not valid for '{HOST}'"):
                await outgoing.connect(asyncio.Protocol, HOST, port, tls)
            with pytest.raises(ssl.SSLCertVerificationError, match=f"not valid for '{HOST}'"):
                await outgoing.open_streams(HOST, port, tls)


@pytest.mark.needs("root")
async def test_a_tenants_name_is_checked_anew_and_never_reported(dns):
    web = WebDownload(WebRules(), Limits())
    with pytest.raises(BadRequest, match="internal address"):
        await anext(web.read(f"http://{HOST}/"))
    dns.set(HOST, error=SERVER_FAILURE)
    with pytest.raises(DataUnavailable, match="DNS"):
        await anext(web.read(f"http://{HOST}/"))
    assert not any(shared_resolver().lookup_counts.values())


@pytest.mark.needs("root")
async def test_a_client_without_an_address_names_dns_as_the_cause(dns):
    dns.hold(HOST)
    await abandon_lookup(shared_resolver(), HOST)
    async with Client([f"http://{HOST}:1"], deadline_s=0.05) as client:
        with pytest.raises(errors.Unreachable, match=f"DNS lookup of {HOST} got no response"):
            await client.allocate_ids()


@pytest.mark.needs("root")
async def test_a_command_that_asks_each_peer_once_waits_for_its_first_lookup(dns):
    dns.hold(HOST)
    async with Client([f"http://{HOST}:1"], adaptive=True) as client:
        asking = asyncio.create_task(client.each("GET", "status", deadline_s=0.01))
        await asyncio.wait([asking], timeout=0.2)
        dns.set(HOST, OLD)
        [failure] = (await asking).values()
    assert "DNS" not in failure.message


@pytest.mark.needs("root")
async def test_voters_and_clients_reconnect_while_dns_fails_and_the_status_says_so(dns, tmp_path):
    await shared_resolver().resolve(HOST)
    dns.set(HOST, error=SERVER_FAILURE)
    async with registry(tmp_path, "abc") as cluster:
        await cluster.stop("c")
        await cluster.stop("b")
        config = cluster.configs["b"]
        by_name = {name: address.replace(OLD, HOST) for name, address in config.raft_peers.items()}
        cluster.configs["b"] = replace(config, raft_peers=by_name)
        await cluster.start("b")
        await until(shared_resolver().describe_problem, "the voter's lookup")
        endpoints = [url.replace(OLD, HOST) for url in cluster.urls]
        async with Client.from_config(cluster.directory, endpoints=endpoints, deadline_s=60) as client:
            assert await client.allocate_ids() == (1, 1)
            assert f"DNS is slow or fails for {HOST}" in str((await client.status())["errors"])
    assert process_registry("raftreg").get_sample_value("raftreg_dns_names_failing") == 1


@pytest.mark.needs("root")
async def test_a_gateway_reports_dns_until_it_recovers(dns, tmp_path):
    dns.set(HOST, error=SERVER_FAILURE)
    async with running(tmp_path, endpoint=f"http://{HOST}:1") as zone:
        status = zone.gateway.status.document
        await until(lambda: HOST in status()["errors"].get("dns", ""), "the error")
        dns.set(HOST, OLD)
        await until(lambda: "dns" not in status()["errors"], "the error to clear")
