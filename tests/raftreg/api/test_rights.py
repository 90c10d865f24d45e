"""What the holder of each certificate may do at the registry: the tables of `raftreg.api.rights`, over TLS."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftreg import errors
from raftreg.api import openapi, rights
from raftreg.client.client import Client
from raftreg.config import Limits
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.model import access
from raftreg.protocol import wire
from raftreg.state.commands import OPS
from tests.harness.registry import Http, Registry, registry, until

pytestmark = pytest.mark.slow

ROLES = {
    "operator": Subject("operator", "operator"), "peer": Subject("a", "peer"), "observer": Subject("o", "observer"),
    "gateway": Subject("ams-1", "gateway", "ams"), "client": Subject("app", "client", access=access.FULL),
    "joiner": Subject("d", "joiner"),
}  # fmt: skip
NAMES = {
    "image": "1", "zone": "ams", "gateway": "ams-1", "project": "p", "session": "5e551011-0000-4000-8000-000000000001",
    "namespace": "n", "rule": "n", "voter": "a", "join": "d", "file": "main.js", "server": "web",
}  # fmt: skip
ROUTES = sorted(rights.ROUTES)


def context(cluster: Registry, directory: Path, subject: Subject) -> Any:
    """A TLS context with a new certificate of the cluster's authority."""
    authority = certificates.load_authority(cluster.directory)
    return certificates.api_client_context(certificates.issue(authority, subject, directory / subject.role))


@contextlib.asynccontextmanager
async def http(cluster: Registry, directory: Path, role: str, *, at: str = "a") -> AsyncIterator[Http]:
    connector = aiohttp.TCPConnector(ssl=context(cluster, directory, ROLES[role]))
    async with aiohttp.ClientSession(connector=connector) as session:
        yield Http(session, cluster.url(at))


def path_of(route: str, names: dict[str, str]) -> tuple[str, str]:
    method, path = route.split(" ")
    return method, path.format(**names)


def test_every_route_and_every_command_has_its_rights() -> None:
    paths = openapi.document()["paths"]
    described = {f"{method.upper()} {path}" for path, methods in paths.items() for method in methods}
    assert {route for route in described if not route.startswith(("HEAD", "PARAMETERS"))} == set(rights.ROUTES)
    assert set(rights.COMMANDS) - {"heartbeat"} == OPS


async def test_a_gateway_is_refused_where_a_path_names_another_zone_or_gateway(
    cluster: Registry, tmp_path: Path
) -> None:
    await cluster.add_zones("ams")
    async with http(cluster, tmp_path, "gateway") as ask:
        for route in ROUTES:
            if rights.ROUTES[route].get("gateway") != "own":
                continue
            for name, other in (("zone", "fra"), ("gateway", "ams-2")):
                if f"{{{name}}}" in route:
                    method, path = path_of(route, {**NAMES, name: other})
                    assert (await ask(method, path, {})).status == 403, path


async def test_a_route_without_rights_is_closed_to_all(
    cluster: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rights, "ROUTES", {})
    async with http(cluster, tmp_path, "operator") as ask:
        assert (await ask("GET", "zones")).status == 403


def test_a_command_without_rights_is_closed_to_all() -> None:
    for op in ("begin_epoch", "set_zone_lease", "something new", None):
        for subject in ROLES.values():
            with pytest.raises(errors.Forbidden):
                rights.check_command(subject, {"op": op})
            with pytest.raises(errors.Forbidden):
                rights.check_command(subject, {"op": "atomic", "operations": [{"op": op}]})


async def test_a_client_can_not_name_image_data(cluster: Registry, tmp_path: Path) -> None:
    copy = {"zone": "ams", "store": "default", "key": "k"}
    async with http(cluster, tmp_path, "client") as ask:
        made = (await ask("POST", "images", {"attributes": {}})).body
        create = {"op": "create_image", "attributes": {}, "locations": [copy]}
        for method, path, body in [
            ("POST", "images", {"locations": [copy]}),
            ("PATCH", f"images/{made['number']}", {"add_locations": [copy]}),
            ("PATCH", f"images/{made['number']}", {"remove_locations": ["k"]}),
            ("POST", "batch", {"operations": [create]}),
            ("POST", "batch", {"operations": [create], "atomic": True}),
        ]:
            assert (await ask(method, path, body)).status == 403, body


@pytest.mark.parametrize("role", ["operator", "peer", "observer"])
async def test_a_peers_certificate_can_not_pass_as_an_operators(cluster: Registry, tmp_path: Path, role: str) -> None:
    headers = {wire.HEADER_FORWARDED_SUBJECT: f"{role};{role};", wire.HEADER_HOP: "1"}
    async with http(cluster, tmp_path, "peer") as ask:
        for method, path, body in [
            ("PUT", "projects/p", {}),
            ("POST", "compact", {"floor": 1}),
            ("GET", "zones", None),
        ]:
            assert (await ask(method, path, body, headers=headers)).status == 403
            assert path == "zones" or (await ask(method, path, body)).status == 403


async def test_only_a_current_voter_can_speak_for_a_gateway_and_only_to_the_leader(
    cluster: Registry, tmp_path: Path
) -> None:
    """A peer that has left the voter set, or whose request a follower would pass on in its own name, is refused."""
    forwarded = {wire.HEADER_FORWARDED_SUBJECT: "ams-1;gateway;ams", wire.HEADER_HOP: "1"}
    async with http(cluster, tmp_path, "peer") as voter:
        assert (await voter("PUT", "zones/ams", {}, headers=forwarded)).status == 200
        without_hop = {wire.HEADER_FORWARDED_SUBJECT: "ams-1;gateway;ams"}
        assert (await voter("PUT", "zones/ams", {}, headers=without_hop)).status == 400
    tls = certificates.api_client_context(
        certificates.issue(certificates.load_authority(cluster.directory), Subject("former", "peer"), tmp_path / "z")
    )
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls)) as session:
        former = Http(session, cluster.url("a"))
        assert (await former("PUT", "zones/ams", {}, headers=forwarded)).status == 403
        assert (await former("GET", "digest")).status == 200


async def test_a_change_names_the_peer_that_vouched_for_its_caller(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster:
        leader = await cluster.leader()
        follower = next(name for name in "abc" if name != leader)
        for at in (leader, follower):
            async with cluster.http("ams-1", at=at) as gateway:
                assert (await gateway("PUT", "zones/ams", {})).status == 200
                assert (await gateway("POST", "images", {"attributes": {}})).status == 201
        async with cluster.client(at=leader) as client, contextlib.aclosing(client.changes("1.0")) as feed:
            actors: list[dict[str, Any]] = []
            async for message in feed:
                if message["type"] == "change" and message["kind"] == "image":
                    actors.append(dict(message["actor"]))
                if len(actors) == 2:
                    break
        assert [actor["certificate"] for actor in actors] == ["gateway ams-1"] * 2
        assert [actor.get("peer") for actor in actors] == [None, follower]


async def test_a_follower_redirects_operators_to_the_leader(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster:
        leader = await cluster.leader()
        follower = next(name for name in "abc" if name != leader)
        async with cluster.http(at=follower) as ask:
            url = f"{cluster.url(follower)}{wire.PREFIX}/ids"
            async with ask.session.post(url, json={"count": 1}, allow_redirects=False) as answer:
                assert answer.status == 307
                assert answer.headers["Location"] == f"{cluster.url(leader)}{wire.PREFIX}/ids"
        async with Client([cluster.url(follower)], ssl=context(cluster, tmp_path, ROLES["operator"])) as client:
            for name in ("one", "two"):
                assert (await client.create_image(attributes={"name": name}))["version"] == 1
            assert [endpoint.name for endpoint in client.endpoints] in ([None], [follower])


@pytest.mark.parametrize("atomic", [False, True])
async def test_one_certificate_can_not_fill_the_queue_of_proposals(tmp_path: Path, atomic: bool) -> None:
    batch = {"operations": [{"op": "allocate_ids", "count": 1}] * 2, "atomic": atomic}
    async with (
        registry(tmp_path, limits=Limits(propose_queue_max=8)) as cluster,
        cluster.http("app") as client,
        cluster.http("ams-1") as gateway,
    ):
        proposer = cluster.peers["a"].proposer
        proposer._may_date = lambda: False  # proposals wait
        flood = [asyncio.create_task(client("POST", "batch", batch)) for _ in range(4)]
        writes = [*flood]

        async def all_have_arrived() -> bool:
            return len(proposer._waiting) + sum(write.done() for write in writes) == len(writes)

        await until(all_have_arrived)
        writes.append(asyncio.create_task(gateway("PUT", "zones/ams", {})))
        await until(all_have_arrived)
        proposer._may_date = lambda: True
        assert (await writes[-1]).status == 200
        assert sorted(answer.status for answer in await asyncio.gather(*flood)) == [200, 200, 503, 503]
        assert (await client("POST", "batch", batch)).status == 200


@pytest.mark.parametrize("field", ["zone", "home_zone", "gateway", "operations"])
async def test_a_deeply_nested_value_where_rights_are_checked_is_a_bad_request(
    cluster: Registry, tmp_path: Path, field: str
) -> None:
    data = b'{"operations": [{"op": "create_image", "%s": [{"op": %s}]}]}' % (field.encode(), b"[" * 1010 + b"]" * 1010)
    await cluster.add_zones("ams")
    async with http(cluster, tmp_path, "gateway") as ask:
        assert (await ask("POST", "batch", data=data)).status == 400


@pytest.mark.parametrize("header", [wire.HEADER_KEY, wire.HEADER_USER, wire.HEADER_PROJECT])
async def test_a_caller_or_key_that_is_not_utf8_is_a_bad_request(
    cluster: Registry, tmp_path: Path, header: str
) -> None:
    host, port = cluster.url("a").removeprefix("https://").split(":")
    fields = {"Host": host, "Content-Length": "2", wire.HEADER_KEY: "key", header: "\xff"}
    lines = [f"POST {wire.PREFIX}/images HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", "{}"]
    reader, writer = await asyncio.open_connection(host, port, ssl=context(cluster, tmp_path, ROLES["client"]))
    with contextlib.closing(writer):
        writer.write("\r\n".join(lines).encode("latin-1"))
        assert (await reader.readline()).split()[1] == b"400"
