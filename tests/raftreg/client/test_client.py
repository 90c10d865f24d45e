"""The client with real peers: failover, leader hints, deadlines and retries."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest

from raftreg import errors
from raftreg.client.client import Client, Ref, new_key
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt
from raftreg.protocol import wire
from tests.harness.gateway import until
from tests.harness.registry import Registry, free_ports, registry
from tests.harness.registry_api.endpoints import attempts_of, prefer_endpoint, server, silent

UUID = "0b1c2d3e-0000-4000-8000-00000000000a"
SESSION = "5e551017-0000-4000-8000-000000000001"


class Swallower:
    """A proxy for `url` that forwards requests and drops answers."""

    def __init__(self, url: str) -> None:
        host, self.port = url.removeprefix("http://").split(":")
        self.host, self.passed = host, 0

    async def __call__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        onward_reader, onward = await asyncio.open_connection(self.host, int(self.port))
        onward.write(await reader.read(65_536))
        await onward_reader.read(1)
        self.passed += 1
        onward.close()
        writer.close()


async def test_an_endpoint_that_refuses_connections_is_left_without_waiting(plain: Registry) -> None:
    dead = [f"http://127.0.0.1:{port}" for port in free_ports(2)]
    for _ in range(5):
        async with Client([*dead, plain.url("a")], attempt_s=3600, connect_s=3600, deadline_s=3600) as client:
            prefer_endpoint(client, dead[0])
            attempts = attempts_of(client)
            await client.allocate_ids(1)
            assert [url for url, _ in attempts] in ([dead[0], plain.url("a")], [*dead, plain.url("a")])


async def test_an_endpoint_that_never_answers_is_given_up_within_a_second_and_avoided(plain: Registry) -> None:
    async with server(silent) as black_hole, Client([black_hole, plain.url("a")]) as client:
        prefer_endpoint(client, black_hole)
        attempts = attempts_of(client)
        await client.status()
        assert attempts[0][0] == black_hole
        assert attempts[0][1] < 1
        for ask in (client.allocate_ids, client.list_images, client.status):
            attempts.clear()
            await ask()
            assert attempts[0][0] == client.endpoints.preferred.url == plain.url("a")


async def test_a_write_with_a_key_is_repeated_after_a_lost_answer_and_applied_once(plain: Registry) -> None:
    swallow = Swallower(plain.url("a"))
    async with server(swallow) as lossy, Client([lossy, plain.url("a")]) as client, Client([plain.url("a")]) as sure:
        before = (await sure.allocate_ids(1))[1]
        for expected in range(before + 1, before + 6):
            prefer_endpoint(client, lossy)
            client.endpoints.preferred.unhealthy_until = 0.0
            assert await client.allocate_ids(1, key=new_key()) == (expected, expected)
        assert swallow.passed == 5


async def test_an_allocation_without_a_key_is_repeated_after_a_lost_answer_and_leaves_a_gap(plain: Registry) -> None:
    async with server(Swallower(plain.url("a"))) as lossy, Client([lossy, plain.url("a")]) as client:
        prefer_endpoint(client, lossy)
        assert await client.allocate_ids(10) == (11, 20)


async def test_a_program_can_repeat_a_failed_allocation_with_the_key_in_its_error(plain: Registry) -> None:
    async with server(Swallower(plain.url("a"))) as lossy, Client([lossy], deadline_s=0.3) as client:
        with pytest.raises(errors.OutcomeUnknown, match="only leaves a gap") as unknown:
            await client.allocate_ids()
    async with Client([plain.url("a")]) as client:
        highest = (await client.allocate_ids())[1]
        repeated = [await client.allocate_ids(key=unknown.value.details["key"]) for _ in range(2)]
    assert repeated == [(highest + 1, highest + 1)] * 2


async def test_the_error_of_a_write_that_was_sent_has_its_key_even_if_the_client_was_closed() -> None:
    arrived = asyncio.Event()

    async def receives(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        arrived.set()
        await silent(reader, writer)

    async with server(receives) as url:
        client = Client([url])
        call = asyncio.create_task(client.create_image(key="mine"))
        await arrived.wait()
        await client.close()
        with pytest.raises(errors.Indefinite) as unknown:
            await call
    assert (unknown.value.definite, unknown.value.details["key"]) == (False, "mine")


async def test_a_write_without_a_key_is_sent_once_and_may_raise_outcome_unknown(plain: Registry) -> None:
    swallow = Swallower(plain.url("a"))
    async with server(swallow) as lossy, Client([lossy]) as client, Client([plain.url("a")]) as sure:
        before = (await sure.allocate_ids(1))[1]
        with pytest.raises(errors.OutcomeUnknown) as unknown:
            await client.request("POST", "ids", body={"count": 1})
        assert not unknown.value.definite
        assert swallow.passed == 1
        assert await sure.allocate_ids(1) == (before + 2, before + 2), "it had happened, once"


@pytest.mark.parametrize("method", ["PUT", "DELETE", "POST"])
async def test_a_write_lost_on_an_idle_connection_is_indefinite(method: str) -> None:
    """The server receives the request and dies. A second attempt that can't connect says nothing about the first."""
    seen: list[bytes] = []

    async def dies(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}")
        seen.append(await reader.readuntil(b"\r\n\r\n"))
        listener.close()
        writer.transport.abort()

    listener = await asyncio.start_server(dies, "127.0.0.1", 0)
    async with Client([f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"], deadline_s=1.0) as client:
        await client.status()
        with pytest.raises(errors.Indefinite) as lost:
            await client.request(method, "zones/ams", key=new_key())
        assert not lost.value.definite
        assert len(seen) == 1
        assert seen[0].startswith(method.encode())


async def test_what_was_never_sent_is_a_definite_failure_within_the_deadline() -> None:
    dead = [f"http://127.0.0.1:{port}" for port in free_ports(2)]
    async with Client(dead, deadline_s=0.5) as client:
        attempts = attempts_of(client)
        with pytest.raises(errors.Unreachable, match="Connection refused") as unreachable:
            await client.allocate_ids(1)
        assert unreachable.value.definite
        assert max(timeout_s for _, timeout_s in attempts) <= 0.5


async def test_a_call_between_two_attempts_ends_when_its_client_is_closed() -> None:
    async with Client([f"http://127.0.0.1:{port}" for port in free_ports(1)], deadline_s=60) as client:
        attempts, call = attempts_of(client), asyncio.ensure_future(client.zones())
        await until(lambda: len(attempts) >= 3, "some attempts")
    with pytest.raises(errors.Unreachable, match="was closed"):
        await call


async def test_a_keyed_write_whose_answers_all_got_lost_is_unknown_and_names_its_key(plain: Registry) -> None:
    async with server(silent) as black_hole, Client([black_hole], deadline_s=1.0, attempt_s=0.2) as client:
        key = new_key()
        with pytest.raises(errors.OutcomeUnknown) as unknown:
            await client.allocate_ids(1, key=key)
        assert (unknown.value.details["key"], unknown.value.definite) == (key, False)


@pytest.mark.parametrize("refusal", [errors.Overloaded, errors.TooManyRequests, errors.StorageFull])
async def test_a_refusal_after_a_lost_answer_says_nothing_about_the_first_attempt(
    refusal: type[errors.RegistryError], monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = []

    async def once(_client: Client, attempt: Attempt, _endpoint: Endpoint, _timeout_s: float) -> Any:
        attempts.append(attempt)
        if len(attempts) == 1:
            attempt.sent = attempt.silent = True
            raise errors.OutcomeUnknown("no answer in time")
        raise refusal("not now")

    monkeypatch.setattr(Client, "once", once)
    async with Client(["http://one", "http://other"]) as client:
        with pytest.raises(errors.OutcomeUnknown, match="may have been applied") as unknown:
            await client.create_image(key="a key", attributes={})
    assert (unknown.value.details["key"], unknown.value.definite) == ("a key", False)


async def test_answers_of_other_servers_are_errors() -> None:
    async def teapot(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 418 no\r\nContent-Type: text/html\r\nContent-Length: 3\r\n\r\n<p>")
        writer.close()

    async with server(teapot) as url, Client([url], deadline_s=0.3) as client:
        with pytest.raises(errors.RegistryError, match="418"):
            await client.status()


@pytest.mark.slow
async def test_a_client_with_urls_alone_leaves_a_follower_for_the_leader(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster:
        for url in cluster.urls:
            async with cluster.client() as client:
                prefer_endpoint(client, url)
                async with asyncio.timeout(10):
                    while client.endpoints.preferred.name != await cluster.leader():
                        await client.zones()  # an operator's write would be redirected


@pytest.mark.release
async def test_writes_succeed_while_the_leader_changes(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster, cluster.client() as client:
        longest, last = 0.0, (await client.allocate_ids(1))[1]
        for _ in range(3):
            leader = await cluster.leader()
            await client.allocate_ids(1)
            stopping = asyncio.create_task(cluster.stop(leader))
            while not stopping.done() or last % 20:
                started = time.monotonic()
                first, _ = await client.allocate_ids(1)
                longest = max(longest, time.monotonic() - started)
                assert first > last, "an ID was given twice"
                last = first
            await cluster.start(leader)
        assert longest < 2.5
        leader = await cluster.leader()
        await client.allocate_ids(1)
        await client.allocate_ids(1)
        assert client.endpoints.preferred.name == leader


async def test_an_image_is_named_by_number_uuid_or_both_and_both_must_fit(plain: Registry) -> None:
    async with Client([plain.url("a")]) as client:
        image = await client.create_image(uuid=UUID, attributes={"name": "x"})
        other = await client.create_image(attributes={"name": "y"})
        refs: tuple[Ref, ...] = (image["number"], UUID, {"number": image["number"], "uuid": UUID})
        for ref in refs:
            assert await client.get_image(ref) == image
        with pytest.raises(errors.BadRequest) as mismatch:
            await client.get_image({"number": other["number"], "uuid": UUID})
        assert mismatch.value.code == "image_mismatch"
        updated = await client.update_image(UUID, {"name": "z"}, base_version=1)
        with pytest.raises(errors.Conflict) as conflict:
            await client.update_image(UUID, {"name": "w"}, base_version=1)
        assert conflict.value.details["image"] == updated
        await client.delete_image({"number": image["number"], "uuid": UUID}, base_version=2)
        with pytest.raises(errors.ImageDeleted):
            await client.get_image(UUID)


async def test_atomic_batches_raise_and_others_return_a_result_for_each_operation(plain: Registry) -> None:
    async with Client([plain.url("a")]) as client:
        good = {"op": "allocate_ids", "count": 1}
        bad = {"op": "delete_image", "image": {"number": 12_345}}
        results: list[Any] = [*await client.batch([good, bad])]
        assert ("ok" in results[0], results[1]["error"]["code"]) == (True, "image_not_found")
        with pytest.raises(errors.AtomicRefused) as refused:
            await client.batch([good, bad], atomic=True)
        assert refused.value.details["cause"]["code"] == "image_not_found"


async def test_the_status_or_error_of_every_endpoint_is_returned(plain: Registry) -> None:
    (port,) = free_ports(1)
    async with Client([plain.url("a"), f"http://127.0.0.1:{port}"]) as client:
        answers = await client.peer_status(deadline_s=2.0)
        here, away = answers.values()
        assert isinstance(here, dict)
        assert here["name"] == "a"
        assert isinstance(away, errors.Unreachable)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a/b", "a%2Fb", "a?b=c", "a#b", "a b", "ä", "..x", "%", "zones/x/heartbeat"])
async def test_a_name_never_changes_the_path(plain: Registry, name: str) -> None:
    """Special characters reach the registry as part of the name: of a project, and in the error for other names."""
    async with Client([plain.url("a")], deadline_s=5) as client:
        assert (await client.set_quota(name, images_max=3))["project"] == name
        assert (await client.project(name))["images_max"] == 3
        with pytest.raises(errors.BadRequest) as refused:
            await client.get_image(name)
        assert repr(name) in refused.value.message
        with pytest.raises(errors.NotFound) as unknown:
            await client.heartbeat(name, name)
        assert unknown.value.code == "zone_not_found"
        with pytest.raises(errors.NotFound) as missing:
            await client.zone(name)
        assert repr(name) in missing.value.message
        for call in (
            client.register_gateway(name, name, "https://x"),
            client.update_image(name, {"name": "x"}),
            client.delete_image(name),
            client.session_operations(name, [{"sequence": 1, "previous_hash": wire.CHAIN_START, "payload": b"x"}]),
        ):
            with pytest.raises(errors.RegistryError) as invalid:
                await call
            assert invalid.value.code in ("invalid", "session_unknown"), invalid.value


@pytest.mark.parametrize("name", ["", ".", ".."])
async def test_a_name_that_would_change_the_path_is_refused(name: str) -> None:
    async with Client(["http://127.0.0.1:1"]) as client:
        for call in (client.zone(name), client.project(name), client.get_image(name)):
            with pytest.raises(errors.BadRequest, match="is not a valid name"):
                await call


async def test_an_endpoint_that_answers_quickly_again_gets_the_short_time_to_connect(plain: Registry) -> None:
    """Or its next outage would use up a whole heartbeat."""
    async with Client(plain.urls, connect_s=60) as client:
        (endpoint,) = client.endpoints
        endpoint.may_be_far = True
        await client.status()
        assert not endpoint.may_be_far


async def test_a_closing_transport_does_not_hide_why_an_earlier_attempt_failed(monkeypatch):
    causes = ["the certificate has expired"]

    async def once(client, _attempt, _endpoint, _timeout_s):
        if causes:
            raise errors.Unreachable(causes.pop())
        monkeypatch.setattr("raftreg.client.requests.ATTEMPT_MIN_S", 1e9)  # no time for a third attempt
        raise errors.Unreachable("Cannot write to closing transport")

    monkeypatch.setattr(Client, "once", once)
    async with Client(["http://one"]) as client:
        with pytest.raises(errors.Unreachable, match="has expired"):
            await client.request("GET", "zones")
