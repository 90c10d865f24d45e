"""A gateway with a real Keystone: who gets in, and who still does while Keystone is down."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from ops.dev.keystone import PASSWORD, Keystone, keystone
from tests.harness.gateway import FORMATS, Zone, until
from tests.harness.keystone.real import KEYSTONE_MARKS, zone_with

pytestmark = KEYSTONE_MARKS


@pytest.fixture(scope="module")
def users(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Keystone]:
    with keystone(tmp_path_factory.mktemp("users")) as server:
        server.add_user("zonegw", "service", "service")
        server.add_user("nova", "service", "service")
        server.add_user("alice", "demo", "member")
        server.add_user("bob", "other", "member")
        yield server


async def status(zone: Zone, token: str, path: str = "/v2/images", method: str = "GET", **headers: str) -> int:
    sent = {name.replace("_", "-"): value for name, value in headers.items()}
    async with zone.http.request(method, zone.url + path, headers={"X-Auth-Token": token} | sent) as answer:
        await answer.read()
        return answer.status


async def test_a_token_gives_its_user_project_and_roles(users: Keystone, tmp_path: Path) -> None:
    alice, described = users.log_in("alice", PASSWORD, "demo")
    bob, _ = users.log_in("bob", PASSWORD, "other")
    async with zone_with(users, tmp_path) as zone:
        zone.tokens["alice of Keystone"] = alice
        image = await zone.create(user="alice of Keystone", name="of alice", **FORMATS)
        assert image["owner"] == described["project"]["id"]
        assert await status(zone, alice, image["self"]) == 200
        assert await status(zone, bob, image["self"]) == 404
        assert await status(zone, bob, image["self"], X_Roles="admin", X_Project_Id=image["owner"]) == 404


async def test_the_gateway_logs_in_again_when_its_own_token_has_ended(users: Keystone, tmp_path: Path) -> None:
    alice, _ = users.log_in("alice", PASSWORD, "demo")
    bob, _ = users.log_in("bob", PASSWORD, "other")
    async with zone_with(users, tmp_path) as zone:
        assert await status(zone, alice) == 200
        tokens = zone.gateway.machine.keystone_tokens
        assert tokens is not None
        own = tokens.keystone._own_token
        assert own is not None
        users.revoke(own)
        assert await status(zone, bob) == 200
        assert tokens.keystone._own_token not in (None, own)


@pytest.mark.parametrize("token", ["nonsense", "gAAAAABnonsense", "x" * 7000, "a b"])
async def test_invalid_tokens_are_refused_with_a_challenge(users: Keystone, tmp_path: Path, token: str) -> None:
    async with (
        zone_with(users, tmp_path) as zone,
        zone.http.get(f"{zone.url}/v2/images", headers={"X-Auth-Token": token}) as answer,
    ):
        assert answer.status == 401
        assert answer.headers["WWW-Authenticate"] == f'Keystone uri="{users.auth_url}"'


async def test_a_token_without_a_project_is_refused(users: Keystone, tmp_path: Path) -> None:
    token, _ = users.log_in("alice", PASSWORD, None)
    async with zone_with(users, tmp_path) as zone:
        assert await status(zone, token) == 403


async def test_a_revoked_token_is_refused_once_the_answer_about_it_is_old(users: Keystone, tmp_path: Path) -> None:
    token, _ = users.log_in("alice", PASSWORD, "demo")
    async with zone_with(users, tmp_path) as zone:
        tokens = zone.gateway.machine.keystone_tokens
        assert tokens is not None
        assert await status(zone, token) == 200
        users.revoke(token)
        assert await status(zone, token) == 200
        now = tokens._clock()
        tokens._clock = lambda: now + 301
        assert await status(zone, token) == 401


@pytest.mark.release
async def test_without_keystone_only_the_tokens_that_it_has_confirmed_stay_good(
    users: Keystone, tmp_path: Path
) -> None:
    """Also after a restart of the gateway, and for at most `offline_token_max_h`."""
    alice, _ = users.log_in("alice", PASSWORD, "demo")
    unseen, _ = users.log_in("bob", PASSWORD, "other")
    async with zone_with(users, tmp_path) as zone:
        assert await status(zone, alice) == 200
    users.stop()
    try:
        async with zone_with(users, tmp_path, "retry_s = 0.001") as zone:
            async with zone.http.get(f"{zone.url}/v2/images", headers={"X-Auth-Token": alice}) as answer:
                assert (answer.status, answer.headers["X-Zonegw-Identity"]) == (200, "cached")
            assert "refused" in zone.gateway.status.document()["errors"]["keystone"]
            async with zone.http.get(f"{zone.url}/v2/images", headers={"X-Auth-Token": unseen}) as answer:
                assert (answer.status, answer.headers["Retry-After"]) == (503, "1")
            assert await status(zone, zone.tokens["alice"]) == 200, "static tokens don't need Keystone"
            tokens = zone.gateway.machine.keystone_tokens
            assert tokens is not None
            now_us = tokens._now_us()
            tokens._now_us = lambda: now_us + 2 * 3600 * 1_000_000
            assert await status(zone, alice) == 401, "the token has ended"
            tokens._now_us = lambda: now_us + 25 * 3600 * 1_000_000
            assert await status(zone, alice) == 503, "Keystone's answer is too old"
            tokens._now_us = lambda: now_us
            users.serve()
            await until(lambda: "keystone" not in zone.gateway.status.document()["errors"], "no error, with no client")
            assert await status(zone, unseen) == 200
    finally:
        users.stop()
        users.serve()


@pytest.mark.release
async def test_a_service_token_lets_an_expired_token_finish_its_work(users: Keystone, tmp_path: Path) -> None:
    # Only this token is short-lived: on a busy machine the others would end before Keystone has checked them.
    users.restart(token_life_s=10)
    try:
        token, described = users.log_in("alice", PASSWORD, "demo")
    finally:
        users.restart()
    async with zone_with(users, tmp_path, "token_cache_max_s = 0.001") as zone:
        async with asyncio.timeout(60):
            while await status(zone, token) == 200:  # noqa: ASYNC110 - Keystone's clock decides
                await asyncio.sleep(0.2)
        assert await status(zone, token) == 401, described["expires_at"]
        service, _ = users.log_in("zonegw", PASSWORD, "service")
        assert await status(zone, token, X_Service_Token=service) == 200
        member, _ = users.log_in("alice", PASSWORD, "demo")
        assert await status(zone, token, X_Service_Token=member) == 401


async def test_access_rules_of_an_application_credential_hold(users: Keystone, tmp_path: Path) -> None:
    alice, described = users.log_in("alice", PASSWORD, "demo")
    rules = [{"service": "image", "method": "GET", "path": "/v2/images"}]
    wanted = {"application_credential": {"name": "list", "access_rules": rules}}
    made = users.ask("POST", f"users/{described['user']['id']}/application_credentials", wanted, X_Auth_Token=alice)
    credential = made["application_credential"]
    login = {"methods": ["application_credential"], "application_credential": {
        "id": credential["id"], "secret": credential["secret"],
    }}  # fmt: skip
    token, _ = users.issue({"identity": login})
    async with zone_with(users, tmp_path) as zone:
        assert await status(zone, token) == 200
        assert await status(zone, token, "/v2/images", "POST") == 401
        assert await status(zone, token, "/v2/info/stores") == 401
        service, _ = users.log_in("nova", PASSWORD, "service")
        assert await status(zone, token, "/v2/info/stores", X_Service_Token=service) == 200


async def test_requests_that_arrive_together_ask_keystone_once(users: Keystone, tmp_path: Path) -> None:
    token, _ = users.log_in("alice", PASSWORD, "demo")
    async with zone_with(users, tmp_path) as zone:
        tokens = zone.gateway.machine.keystone_tokens
        assert tokens is not None
        asked, ask = [], tokens.keystone.validate_token

        async def counted(token: str, *, sender: str, allow_expired: bool) -> object:
            asked.append(token)
            return await ask(token, sender=sender, allow_expired=allow_expired)

        tokens.keystone.validate_token = counted  # type: ignore[method-assign, assignment]
        assert await asyncio.gather(*(status(zone, token) for _ in range(20))) == [200] * 20
        assert asked == [token]
