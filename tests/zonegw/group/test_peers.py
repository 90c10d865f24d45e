"""The life of a group: founding, growing, leadership, removal, recovery."""

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftreg.credentials import certificates
from raftreg.offline.joining import Token
from tests.harness.gateway import FORMATS, OCTETS, running, until
from tests.harness.group import Group, group
from tests.harness.keystone import scripted
from tests.harness.registry import Registry, free_ports
from zonegw.database import schema
from zonegw.errors import ConfigError, DiskDamaged
from zonegw.group import offline, state
from zonegw.group.directory import PeerDirectory
from zonegw.group.peers import SETTINGS_PATH, PeerAway


async def number_of_new(zone: Group, name: str) -> Any:
    return (await zone[name].create())["os_glance_v1_id"]


@pytest.mark.slow
async def test_a_single_gateway_becomes_a_group_with_its_session_queue_numbers_and_data(
    tmp_path: Path, cluster: Registry
) -> None:
    async with running(tmp_path / "a", registry=cluster) as single:
        sent = await single.create_active(b"sent")
        await single.drained()
        before = single.gateway.status.document()
    async with running(tmp_path / "a") as single:
        queued = await single.create_active(b"queued")
    async with group(tmp_path, "ab", registry=cluster) as zone, cluster.client() as registry:
        await until(lambda: zone.holders(b"sent") == zone.holders(b"queued") == ["a", "b"], "copies at both")
        await zone.command("a", "leader", "transfer")
        async with zone["a"].ask("POST", "/v2/images?wait=registry", json={}) as answer:
            assert (await answer.json())["os_glance_v1_id"] == queued["os_glance_v1_id"] + 1
        assert [(await registry.get_image(image["id"]))["status"] for image in (sent, queued)] == ["active"] * 2
        assert (await zone["b"].get("/zonegw/v1/status"))["session"] == before["session"]
    with pytest.raises(ConfigError, match=r"belongs to a group of gateways.*restore that table"):
        async with running(tmp_path / "a"):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("step", ["_create_directory", "write_initial_state", "_remove_zone_rows"])
async def test_founding_is_completed_after_an_interruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    async with running(tmp_path / "a") as single:
        await single.create(name="kept")
    async with group(tmp_path, "") as zone:
        with monkeypatch.context() as patch:
            patch.setattr(offline, step, lambda *_: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                await zone.bootstrap("a")
        with pytest.raises(ConfigError, match="`zonegw group init`"):
            await zone.start("a")
        await zone.bootstrap("a")
        assert await zone["a"].names() == ["kept"]


@pytest.mark.release
async def test_no_request_fails_while_leadership_goes_round(three: Group) -> None:
    made: list[str] = []
    ending = asyncio.Event()

    async def work(name: str) -> None:
        while not ending.is_set():
            image = await three[name].create_active(b"data")
            assert await three[name].rename(image, "renamed") == 200
            made.append(image["id"])

    async with asyncio.TaskGroup() as clients:
        for name in "abcabc":
            clients.create_task(work(name))
        for asked, leader in ("ab", "ac", "ca", "bb"):
            count = len(made)
            await until(lambda count=count: len(made) > count + 3, "some writes")  # type: ignore[misc]
            assert (await three.command(asked, "leader", "transfer", leader))["to"] == leader == await three.leader()
        ending.set()
    images = await three["c"].all_pages("")
    assert sorted(image["id"] for image in images) == sorted(made)
    assert sorted(image["os_glance_v1_id"] for image in images) == list(range(1, len(made) + 1))


@pytest.mark.release
async def test_a_stopping_leader_turns_unhealthy_and_lets_an_upload_end(three: Group) -> None:
    a, image, go_on = three["a"], await three["a"].create(**FORMATS), asyncio.Event()

    async def slow() -> AsyncIterator[bytes]:
        yield b"first"
        await go_on.wait()
        yield b" and last"

    sending = asyncio.ensure_future(a.status("PUT", f"{image['self']}/file", data=slow(), headers=OCTETS))
    leader = three.gateway("a")
    await until(lambda: leader.replica.rows.count("uploads") > 0, "the upload to begin")
    assert await a.status("GET", "/healthcheck") == 200
    stopping = asyncio.ensure_future(three.stop("a"))
    assert await a.status("GET", "/healthcheck") == 503
    assert await three.leader() != "a"
    later = await three["c"].create_active(b"later")
    assert not stopping.done()
    go_on.set()
    assert await sending == 204
    await stopping
    assert (await three["c"].data(image), await three["b"].data(later)) == (b"first and last", b"later")


@pytest.mark.slow
async def test_a_deposed_leader_gives_no_answer_from_its_old_state(three: Group) -> None:
    """As after SIGSTOP: it has not noticed yet."""
    old = three.gateway("a")
    old.replica._pulse.stop()
    old.replica._ticks._loop = None
    await three.elect("b")
    image = await three["c"].create()
    asked = [asyncio.ensure_future(three["a"].status(method, image["self"])) for method in ("GET", "DELETE")]
    await until(lambda: all(one.done() for one in asked) or old.roles._busy[False] > 0, "the requests to arrive")
    old.replica._ticks._loop = asyncio.get_running_loop()
    old.replica._ticks._due = False
    old.replica._ticks._begin_period()
    assert await asyncio.gather(*asked) == [200, 504]


@pytest.mark.release
async def test_a_witness_that_alone_has_a_write_passes_it_on_with_leadership(tmp_path: Path) -> None:
    async with group(tmp_path, "abW") as zone:
        with pytest.raises(RuntimeError, match="'W' can't lead"):
            await zone.command("b", "leader", "transfer", "W")
        await zone.stop("b")
        await zone["a"].create(name="while b was away")
        await zone.crash("a")
        await zone.start("b")
        await zone.elect()
        assert await zone.leader() == "b"
        assert (await zone["b"].names(), await number_of_new(zone, "b")) == (["while b was away"], 2)


@pytest.mark.release
async def test_a_removed_leader_stops_and_its_name_can_be_given_to_another_machine(three: Group) -> None:
    image = await three["a"].create_active(b"data")
    old_certificate = three.directory / "old"
    shutil.copytree(three.directory / "a" / "group", old_certificate)
    await three.command("a", "peer", "remove", "a")
    await three.running["a"].failed
    await three.stop("a")
    assert list((await three.command("b", "peer", "list"))["peers"]) == ["b", "c"]
    await until(lambda: three.holders(b"data") == ["a", "b", "c"], "a copy at both others")
    with pytest.raises(ConfigError, match="belongs to an earlier peer"):
        await three.add("a")
    for directory in ("data", "group"):
        shutil.rmtree(three.directory / "a" / directory)
    await three.add("a")
    assert await three["a"].data(image) == b"data"
    assert await asked_with(three, PeerDirectory(old_certificate), "/status") == 403
    assert await asked_with(three, PeerDirectory(three.directory / "a" / "group"), "/status") == 200


async def asked_with(zone: Group, holder: PeerDirectory | Token, path: str) -> int:
    """The answer of b's API to the holder of a certificate."""
    context = holder.context() if isinstance(holder, Token) else certificates.client_context(holder.tls)
    url = zone.gateway("b").replica.addresses.api()["b"] + path
    async with aiohttp.ClientSession() as http, http.get(url, ssl=context) as answer:
        return answer.status


@pytest.mark.slow
async def test_only_gateways_of_the_group_can_use_its_api(tmp_path: Path) -> None:
    async with group(tmp_path / "own", "baW") as zone, group(tmp_path / "other", "b"):
        token, other = Token.parse(await zone.invite("c")), Token.parse(await zone.invite("d"))
        witness = PeerDirectory(zone.directory / "W" / "group")
        assert not (witness.path / "ca.key").exists()
        for path in ("/status", "/images/v2/info/usage", "/operators/parked", "/copies/default/" + "0" * 32):
            assert [await asked_with(zone, holder, path) for holder in (witness, token)] == [403, 403]
        assert [await asked_with(zone, holder, f"/joins/{token.join}") for holder in (token, other)] == [200, 403]
        with pytest.raises(ConfigError, match="used already"):
            await zone.command("c", "join", str(token))
        with pytest.raises(aiohttp.ClientError):
            await asked_with(zone, PeerDirectory(tmp_path / "other" / "b" / "group"), "/status")


@pytest.mark.release
async def test_a_survivor_goes_on_alone_and_gives_up_the_numbers_that_others_may_have_issued(tmp_path: Path) -> None:
    async with group(tmp_path, rules="leader_wait_s = 0.1") as zone:
        await zone["a"].create(name="kept")
        assert await zone["c"].names() == ["kept"]
        await zone.stop_and_wait("c")
        assert await number_of_new(zone, "a") == 2
        with pytest.raises(ConfigError, match="another peer is still running at"):
            await zone.command("c", "recover", "--yes")
        for name in "ba":
            await zone.stop(name)
        assert (await zone.command("c", "recover", "--dry-run"))["others"] == ["a", "b"]
        await zone.start("c")
        for method in ("GET", "POST"):
            async with zone["c"].ask(method, "/v2/images", json={}) as answer:
                assert (answer.status, "can't reach a majority" in await answer.text()) == (503, True)
        assert await zone["c"].status("GET", "/healthcheck") == 503
        assert "Start 1 of them" in (await zone.command("c", "peer", "list"))["errors"][0]
        await zone.stop("c")

        await zone.command("c", "recover", "--yes")
        await zone.start("c")
        assert await zone.leader() == "c"
        assert (await zone["c"].names(), await number_of_new(zone, "c")) == (["kept"], None)
        await zone.add("d")
        assert len(await zone["d"].names()) == 2
        await zone.start("b")
        await until(zone.running["b"].failed.done, "b to stop")


@pytest.mark.release
async def test_a_survivor_drops_a_create_whose_number_another_leader_has_issued_again(tmp_path: Path) -> None:
    async with group(tmp_path) as zone:
        await zone["a"].create(name="kept")
        for name in "bc":
            await zone.crash(name)
        raft = zone.gateway("a").replica.raft
        creating = asyncio.create_task(zone["a"].status("POST", "/v2/images", json={"name": "doubtful"}))
        await until(lambda: b"doubtful" in raft.journal[-1].command, "the create to be in the log")
        zone.gateway("a").roles.current.store.end()
        assert await creating == 504
        await zone.crash("a")
        for name in "bc":
            await zone.start(name)
        await zone.elect()
        assert await number_of_new(zone, "b") == 2
        for name in "bc":
            await zone.crash(name)

        assert (await zone.command("a", "recover", "--dry-run"))["dropped"] > 0
        await zone.command("a", "recover", "--yes")
        assert (await zone.command("a", "recover", "--yes"))["dropped"] == 0
        await zone.start("a")
        assert (await zone["a"].names(), await number_of_new(zone, "a")) == (["kept"], None)
        await zone.add("d")
        assert len(await zone["d"].names()) == 2


@pytest.mark.slow
async def test_a_copy_of_a_groups_disk_gives_up_its_numbers(tmp_path: Path) -> None:
    async with group(tmp_path, "a") as zone:
        assert await number_of_new(zone, "a") == 1
        await zone.stop("a")
        file = tmp_path / "a/data/replica/store/data.mdb"
        shutil.move(shutil.copy(file, file.with_name("new")), file)
        await zone.start("a")
        assert await number_of_new(zone, "a") is None


@pytest.mark.slow
async def test_mistakes_of_an_operator_are_refused_with_what_to_do(tmp_path: Path) -> None:
    async with group(tmp_path, "ab") as zone:
        add = ("peer", "add", "c", "--raft", "127.0.0.1:1")
        for arguments, advice in [
            (add, "give --api for a gateway, or --witness"),
            ((*add, "--api", "127.0.0.1:1"), "a port of its own"),
            ((*add, "--api", "nowhere"), "HOST:PORT"),
            (("peer", "add", "a", "--raft", "h:1", "--witness"), "votes already.*`zonegw rejoin`"),
            (("peer", "add", "x y", "--raft", "h:1", "--witness"), "use up to 63 letters"),
            (("peer", "move", "a", "--raft", "h:1"), "needs --api"),
            (("peer", "remove", "z"), "the peers are a, b"),
            (("leader", "transfer", "z"), "the gateways that vote are a, b"),
            (("rejoin",), "is running on .*: stop it first"),
        ]:
            with pytest.raises((RuntimeError, ConfigError), match=advice):
                await zone.command("b", *arguments)
        token = await zone.invite("c")
        for options, advice in [
            ((token[:-9],), "not a token from `zonegw peer add`"),
            ((token, "--witness"), "a gateway"),
        ]:
            with pytest.raises(ConfigError, match=advice):
                await zone.command("c", "join", *options)
        zone.file("c").write_text(zone.file("c").read_text().replace('"fra-1"', '"fra-3"'))
        with pytest.raises(ConfigError, match='gateway = "fra-1"'):
            await zone.command("c", "join", token)
        assert await zone.command("b", "parked", "list") == []


@pytest.mark.release
async def test_a_token_that_one_gateway_has_seen_is_good_at_all_while_keystone_is_away(tmp_path: Path) -> None:
    keystone = scripted.Keystone()
    keystone.tokens["known"] = ["reader"]
    async with (
        scripted.listening(tmp_path, keystone) as keys,
        group(tmp_path, methods=("keystone",), more=keys + "token_cache_max_s = 0.001\n") as zone,
    ):
        assert await scripted.status(zone["b"], "known") == 200
        rows = zone.gateway("c").replica.rows
        await until(lambda: rows.count("tokens") == 1, "the token to reach c")
        working, keystone.tokens = keystone.tokens, dict.fromkeys(("own", "known", "new"), (500, ""))
        assert [await scripted.status(zone["c"], token) for token in ("known", "new")] == [200, 503]
        keystone.tokens = working | {"known": (404, "")}
        assert await scripted.status(zone["b"], "known") == 401
        await until(lambda: rows.count("tokens") == 0, "its revocation to reach c")


@pytest.mark.slow
async def test_a_write_that_waits_for_the_registry_holds_up_no_other_during_a_transfer(three: Group) -> None:
    leader = three.gateway("a").roles
    waiting = asyncio.ensure_future(three["b"].status("POST", "/v2/images?wait=registry", json={}))
    await until(lambda: leader._busy[True] > 0, "the write to wait")
    transfer = asyncio.ensure_future(leader.transfer_leadership("c"))
    await until(lambda: leader.is_holding_writes, "the transfer to begin")
    await three["b"].create(user="bob")
    assert not transfer.done()
    (verdict,) = leader.current.sync.drainer._waiting.verdicts.values()
    verdict.set_result(None)
    assert (await waiting, await transfer) == (201, "c")


@pytest.mark.release
async def test_a_leader_is_moved_by_its_successor_and_a_wrong_address_is_named(three: Group) -> None:
    raft, wrong = three.gateway("a").replica.addresses.own(), f"127.0.0.1:{free_ports(1)[0]}"
    await three.command("a", "peer", "move", "a", "--raft", raft, "--api", wrong)
    leader = await three.leader()
    assert leader != "a"
    await three["b"].create()
    await until(lambda: not three.gateway(leader).replica.works("a"), "a probe to fail")
    assert f"no response at https://{wrong} from a" in (await three.command(leader, "peer", "list"))["errors"][0]
    with pytest.raises(RuntimeError, match="a can't lead now: it is unreachable"):
        await three.command(leader, "leader", "transfer", "a")

    await three.crash(leader)
    await three.elect("a")
    (follower,) = set(three.gateways) - {"a"}
    await until(lambda: three.gateway(follower).peers.leader_unreachable() is not None, "the follower to know")
    assert [await three[name].status("GET", "/healthcheck") for name in ("a", follower)] == [200, 503]


@pytest.mark.slow
async def test_a_learner_whose_api_cannot_be_reached_gets_no_vote(tmp_path: Path) -> None:
    async with group(tmp_path, "a") as zone:
        zone.configure("b")
        (raft, api), leader = zone._addresses["b"], zone.gateway("a")
        added = await zone.command("a", "peer", "add", "b", "--raft", raft, "--api", f"127.0.0.1:{free_ports(1)[0]}")
        assert (await zone.command("a", "peer", "list"))["errors"] == [f"b has not joined at {raft}"]
        await zone.command("b", "join", added["token"])
        (zone.directory / "b" / "tokens.json").write_text((zone.directory / "a" / "tokens.json").read_text() + " ")
        await zone.start("b")
        await until(lambda: bool(leader.peers.describe_problems({})), "a probe to fail")
        await zone.gateway("b").replica.caught_up()
        assert leader.replica.raft.members.effect.learners == {"b"}
        await zone.command("a", "peer", "move", "b", "--raft", raft, "--api", api)
        await zone.settled()
        (error,) = (await zone.command("a", "peer", "list"))["errors"]
        assert error.startswith("the tokens files of b and a differ")


@pytest.mark.release
@pytest.mark.parametrize("table", [schema.QUEUE, schema.OVERLAY], ids=repr)
async def test_a_row_that_is_damaged_on_the_leaders_disk_stays_intact_at_the_others(three: Group, table) -> None:
    image, leader, ended = await three["a"].create(), three.gateway("a"), list[str]()
    leader.replica.raft.damage._end_process = ended.append
    view = leader.replica.view()
    key, row = next(view.scan(state.CODES[table.name], state.PARTS))
    view.put(key, row[:-1] + b"\xc1")
    with pytest.raises(DiskDamaged):
        leader.roles.current.db.quarantine.quarantine_invalid_rows(table, lambda _row: None)
    await until(lambda: bool(ended), "the gateway to stop")
    assert "`zonegw rejoin`" in ended[0]
    await three.crash("a")
    await three.elect()
    assert await three["b"].status("GET", image["self"]) == 200
    assert [three.gateway(name).replica.rows.count(table) for name in "bc"] == [1, 1]


@pytest.mark.slow
async def test_a_gateway_whose_name_has_a_new_address_is_reached_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr("raftreg.wan.resolver.FRESH_WAIT_S", 30)  # no lookup counts as slow, however busy the machine
    hosts, genuine = {"b.invalid": "127.0.0.2"}, socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *rest, **kw: genuine(hosts.get(host, host), *rest, **kw))
    async with group(tmp_path, "ab") as zone:
        a = zone.gateway("a")
        urls = a.replica.addresses.api()
        named = urls | {"b": urls["b"].replace("127.0.0.1", "b.invalid")}
        monkeypatch.setattr(a.replica.addresses, "api", lambda: named)
        with pytest.raises(PeerAway):
            await a.peers.request("b", "GET", SETTINGS_PATH, max_s=30)
        hosts["b.invalid"] = "127.0.0.1"
        assert (await a.peers.request("b", "GET", SETTINGS_PATH, max_s=30)).status == 200
