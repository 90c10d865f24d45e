"""The blocking client and the prefetching iterators, with a real peer."""

import asyncio
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, islice

import pytest

from raftreg import errors
from raftreg.client import Client, ConfigError, SyncClient, client_ssl_context
from raftreg.config import load
from tests.harness.gateway import until
from tests.harness.registry_api.endpoints import server


@pytest.fixture
async def blocking(cluster):
    client = SyncClient.from_config(endpoints=cluster.urls, tls=cluster.directory / "clients/operator/tls")
    yield client
    await asyncio.to_thread(client.close)


async def run_program(cluster, text):
    """It must end by itself, without a warning, though it doesn't close `registry`."""
    start = "import os, signal, sys\nfrom raftreg.client import *\nregistry = SyncClient.from_config(sys.argv[1])\n"
    options = "-W", "error::ResourceWarning", "-W", "ignore:This process"
    command = [sys.executable, *options, "-c", start + textwrap.dedent(text), cluster.directory]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("reserve", [None, 1, 50])
async def test_threads_get_unique_increasing_ids(blocking, reserve):
    def work():
        ids = blocking.prefetch_ids(reserve) if reserve else iter(lambda: blocking.allocate_ids()[0], None)
        with ThreadPoolExecutor(6) as pool:
            return list(pool.map(lambda _: list(islice(ids, 20)), range(6)))

    found = await asyncio.to_thread(work)
    assert sorted(chain(*found)) == list(range(1, 121))
    assert all(ids == sorted(ids) for ids in found)


async def test_paths_and_endpoints_may_be_abbreviated(cluster, monkeypatch):
    monkeypatch.setenv("HOME", str(cluster.directory))
    monkeypatch.setenv("RAFTREG_CONFIG", "~")
    address, tls = load(cluster.directory / "a").api_listen, "~/clients/operator/tls"
    clients = (
        Client.from_config(),
        Client.from_config("~", endpoints=[address]),
        Client.from_config(endpoints={"a": address}, tls=tls),
        Client.from_config(endpoints=address, tls="~/clients/operator"),
        Client(address, ssl=client_ssl_context(f"{tls}/ca.pem", f"{tls}/cert.pem", f"{tls}/key.pem")),
    )
    for expected, client in enumerate(clients, 1):
        async with client:
            assert await client.allocate_ids() == (expected, expected)


def test_without_a_configuration_the_error_names_the_arguments(tmp_path, monkeypatch):
    monkeypatch.delenv("RAFTREG_CONFIG", raising=False)
    for options in ({"config": tmp_path}, {"config": tmp_path / "missing"}, {"tls": tmp_path}, {"endpoints": "a:1"}):
        with pytest.raises(ConfigError, match="endpoints=, tls="):
            SyncClient.from_config(**options)


async def test_methods_iterators_and_errors_are_those_of_the_asyncio_client(blocking):
    def work():
        image = blocking.create_image(attributes={"name": "cirros"})
        assert [chunk["images"] for chunk in blocking.bootstrap()] == [[image]]
        assert blocking.zones() == {}
        assert list(blocking.unfinished_imports("fra")) == []
        with pytest.raises(errors.ImageNotFound):
            blocking.get_image(99)
        with pytest.raises(errors.BadRequest, match="reserve=0"):
            blocking.prefetch_ids(0)
        with pytest.raises(RuntimeError, match="callback"):
            blocking.compact(floor=1, progress=lambda *_: blocking.status())

    await asyncio.to_thread(work)


async def test_close_ends_running_calls_and_the_thread():
    connected = asyncio.Queue()
    async with server(lambda _, writer: connected.put_nowait(writer)) as url:
        client = SyncClient([url], deadline_s=60, attempt_s=60)
        call = asyncio.create_task(asyncio.to_thread(client.allocate_ids))
        writer = await connected.get()
        loop = client._worker().client._loop
        await asyncio.to_thread(client.close)
        writer.close()
    with pytest.raises(errors.OutcomeUnknown):
        await call
    with pytest.raises(RuntimeError, match="is closed"):
        client.status()
    assert loop.is_closed()


@pytest.mark.slow
async def test_parent_and_children_never_get_the_same_id(cluster):
    printed = await run_program(
        cluster,
        """
        ids = registry.prefetch_ids(100)
        for is_closed in (False, True):
            child = os.fork()
            os.write(1, b"%d %d " % (next(ids), registry.allocate_ids()[0]))
            if not child:
                sys.exit(registry.close() if is_closed else 0)
            assert os.waitpid(child, 0)[1] == 0
            registry.request("POST", "ids", body={"count": 1})  # not retried, so the connection must be intact
        """,
    )
    assert len(set(printed.split())) == 8


@pytest.mark.slow
async def test_the_client_works_after_ctrl_c(cluster):
    printed = await run_program(
        cluster,
        """
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        registry.status()
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.1)
            list(registry.changes("1.0"))
        except KeyboardInterrupt:
            print(registry.allocate_ids())
        unfinished = registry.changes("1.0")
        next(unfinished)
        """,
    )
    assert printed == "(1, 1)\n"


async def test_a_client_that_is_dropped_ends_its_thread(cluster):
    client = SyncClient.from_config(cluster.directory)
    await asyncio.to_thread(client.status)
    loop = client._worker().client._loop
    del client
    await until(loop.is_closed, "the thread's end")


def test_a_first_call_that_can_start_no_thread_at_exit_says_why(monkeypatch):
    def refuse(*_arguments):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    with monkeypatch.context() as patch:
        patch.setattr("_thread.start_new_thread", refuse)
        with pytest.raises(RuntimeError, match="first call before the atexit handlers"):
            SyncClient(["127.0.0.1:1"]).status()


async def test_a_second_event_loop_is_refused_with_advice(client):
    await client.allocate_ids()
    with pytest.raises(RuntimeError, match="use SyncClient"):
        await asyncio.to_thread(asyncio.run, client.allocate_ids())


@pytest.mark.slow
async def test_the_reserve_lasts_through_an_outage_and_refills_by_itself(cluster, client):
    ids = await client.prefetch_ids(5)
    await cluster.stop("a")
    client._deadline_s = 0.1
    assert [await anext(ids) for _ in range(10)] == list(range(1, 11))
    with pytest.raises(errors.Indefinite):
        await anext(ids)
    client._deadline_s = 10
    await cluster.start("a")
    await until(lambda: ids.remaining == 10, "the refill")
    assert await anext(ids) == 11
    await client.close()
    with pytest.raises(errors.Unreachable, match="closed"):
        await anext(ids)
