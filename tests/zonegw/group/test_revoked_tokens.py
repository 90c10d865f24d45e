"""`zonegw token revoke` applies to all gateways of a zone, whatever their tokens files say."""

import shutil

import pytest

from tests.harness.gateway import OCTETS, running, until
from tests.harness.group import Group, group
from zonegw.group.app import PeerHandlers
from zonegw.identity import static_tokens
from zonegw.identity.static_tokens import REVOCATIONS_PATH, create_token, id_of

pytestmark = pytest.mark.slow


async def statuses(client, image):
    """Return the statuses of a cached page, a list, a write, an upload and an import."""
    return {
        await client.status("GET", image["self"]),
        await client.status("GET", "/v2/images"),
        await client.status("POST", "/v2/images", json={}),
        await client.status("PUT", image["file"], data=b"data", headers=OCTETS),
        await client.status("POST", f"{image['self']}/import", json={"method": {"name": "glance-direct"}}),
    }


async def test_a_revocation_at_a_follower_reaches_all_gateways_and_outlasts_their_files(tmp_path):
    async with group(tmp_path) as zone:
        image = await zone["a"].create()
        token = zone["a"].tokens["alice"]
        assert {await zone[name].status("GET", image["self"]) for name in "abc"} == {200}
        await zone.stop_and_wait("c")
        result = await zone.command("b", "token", "revoke", token)
        assert (result["user"], result["unreachable"]) == ("alice", ["c"])
        await zone.start("c")
        for name in "cab":
            assert await statuses(zone[name], image) == {401}
        assert await zone["c"].status("GET", "/v2/images", user="bob") == 200
        assert len({zone.gateway(name).status.settings()["the tokens files"] for name in "abc"}) == 1

        await zone.command("a", "token", "revoke", id_of(zone["a"].tokens["root"]))
        assert await zone["c"].status("GET", "/zonegw/v1/parked", user="root") == 401
        await zone.stop_and_wait("b")
        shutil.copy(tmp_path / "c/tokens.json", tmp_path / "b")
        await zone.start("b")
        assert await statuses(zone["b"], image) == {401}
        listed = (await zone.command("b", "token", "list"))["tokens"]
        assert {row["user"] for row in listed if row["revoked"]} == {"alice", "root"}

        create_token(tmp_path / "a/tokens.json", user="new", project="demo", roles=["member"])
        assert len({zone.gateway(name).status.settings()["the tokens files"] for name in "ab"}) == 2


async def test_a_gateway_that_has_authenticated_a_token_before_it_caught_up_serves_nothing(tmp_path, monkeypatch):
    async with group(tmp_path, "ab") as zone:
        image = await zone["a"].create()
        await zone.command("a", "token", "revoke", zone["a"].tokens["alice"])
        monkeypatch.setattr(zone.gateway("b").machine.authenticator._tokens, "_is_revoked", lambda _token_id: False)
        assert await statuses(zone["b"], image) == {401}


async def test_the_command_says_what_it_has_not_achieved(tmp_path, monkeypatch):
    async with group(tmp_path, "ab", rules="leader_wait_s = 0.5", images="stale_reads = true") as zone:
        image = await zone["a"].create_active(b"data")
        with pytest.raises(RuntimeError, match="no such token"):
            await zone.command("a", "token", "revoke", "0123456789ab")
        only_at_b = create_token(tmp_path / "b/tokens.json", user="new", project="demo", roles=["member"])
        assert (await zone.command("a", "token", "revoke", only_at_b))["id"] == id_of(only_at_b)

        await zone.stop_and_wait("b")
        routes = PeerHandlers.routes
        monkeypatch.setattr(  # as in the previous release
            PeerHandlers, "routes", lambda self: [route for route in routes(self) if route.path != REVOCATIONS_PATH]
        )
        await zone.start("b")
        await zone.settled()
        await zone.elect("a")
        await zone.leader()
        with pytest.raises(RuntimeError, match="accept it until they are upgraded: b"):
            await zone.command("a", "token", "revoke", zone["a"].tokens["bob"])

        await zone.crash("a")
        await until(lambda: zone.gateway("b").replica.lacks_majority, "b to be alone")
        assert await zone["b"].status("GET", image["self"]) == 200
        with pytest.raises(RuntimeError, match=r"this gateway refuses it.*other gateways may still accept"):
            await zone.command("b", "token", "revoke", zone["b"].tokens["alice"])
        assert await zone["b"].status("GET", image["self"]) == 401
        with pytest.raises(RuntimeError, match="may still work"):
            await zone.command("b", "token", "revoke", zone["b"].tokens["alice"])


async def test_a_single_gateway_refuses_a_token_that_stays_in_its_read_only_file(tmp_path, monkeypatch):
    def refuse(_path):  # root ignores a file's mode
        raise PermissionError("read-only")

    commands = Group(tmp_path, None, "", {})
    async with running(tmp_path / "a") as zone:
        ending = create_token(tmp_path / "a/tokens.json", user="new", project="demo", roles=[], ends_s=2**37)
        assert zone.gateway.machine.authenticator.token_expiries()
        monkeypatch.setattr(static_tokens, "_edit_rows", refuse)
        for token in (zone.tokens["alice"], ending):
            await commands.command("a", "token", "revoke", token)
        assert await zone.status("GET", "/v2/images") == 401
        assert not zone.gateway.machine.authenticator.token_expiries()
    with pytest.raises(RuntimeError, match=r"may still work.*is unchanged"):
        await commands.command("a", "token", "revoke", zone.tokens["bob"])
    async with running(tmp_path / "a") as zone:
        assert [await zone.status("GET", "/v2/images", user=user) for user in ("alice", "bob")] == [401, 200]
