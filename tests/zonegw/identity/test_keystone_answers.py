"""How answers of Keystone are read, one token at a time; `test_keystone` has the real one."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from aiohttp import web

from tests.harness.keystone.scripted import EXPIRES, Keystone, serving, status

pytestmark = pytest.mark.slow

VENDORS = """
[[property_protections]]
pattern = "vendor_.*"
create = ["ImageVendor", "Service"]
read = ["@"]
update = ["!"]
delete = ["!"]
[[property_protections]]
pattern = ".*"
create = ["@"]
read = ["@"]
update = ["@"]
delete = ["@"]
"""


async def test_long_answers_are_read_to_their_end_and_a_token_with_too_many_roles_concerns_no_other(
    tmp_path: Path,
) -> None:
    class InPieces(Keystone):
        async def validate(self, request: web.Request) -> web.Response:
            answer = web.StreamResponse()
            await answer.prepare(request)
            role = {"name": "reader", "id": "x" * 1000}
            token = {
                "user": {"id": "u"}, "project": {"id": "p"}, "expires_at": EXPIRES,
                "roles": [role] * int(request.headers["X-Subject-Token"]),
            }  # fmt: skip
            text = json.dumps({"token": token}).encode()
            for start in range(0, len(text), 10_000):
                await answer.write(text[start : start + 10_000])
                for _ in range(20):  # the gateway, in the same event loop, reads this piece before the next one is sent
                    await asyncio.sleep(0)
            return answer  # type: ignore[return-value]

    async with serving(tmp_path, InPieces()) as zone:
        for roles, expected in ((64, 200), (65, 403), (63, 200)):
            assert await status(zone, str(roles)) == expected


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ((403, "Trustor is disabled."), 401),
        ((400, ""), 401),
        ((500, "a bug that this token meets"), 503),
        ((429, ""), 503),
        ((200, "<html>"), 403),
        ((200, '{"token": {}}'), 403),
    ],
)
async def test_a_strange_answer_about_one_token_concerns_no_other(
    tmp_path: Path, answer: tuple[int, str], expected: int
) -> None:
    """Otherwise anybody who gets such an answer could keep revoked tokens good, and new ones out."""
    keystone = Keystone()
    keystone.tokens |= {"strange": ["reader"], "revoked": ["reader"], "new": ["reader"]}
    async with serving(tmp_path, keystone, "token_cache_max_s = 0.001") as zone:
        assert [await status(zone, token) for token in ("strange", "revoked")] == [200, 200]
        keystone.tokens |= {"strange": answer, "revoked": (404, "")}
        assert await status(zone, "strange") == expected
        assert [await status(zone, token) for token in ("revoked", "new")] == [401, 200]


@pytest.mark.parametrize(
    "end", ["1969-12-31T23:59:59Z", "0001-01-01T00:00:00", "0001-01-01T00:00:00+23:00", "9999-12-31T23:59:59-23:00"]
)
async def test_keystone_decides_whether_a_token_is_valid_whatever_its_end(tmp_path: Path, end: str) -> None:
    keystone = Keystone()
    token = {"user": {"id": "u"}, "project": {"id": "p"}, "expires_at": end, "roles": [{"name": "reader"}]}
    keystone.tokens["odd"] = (200, json.dumps({"token": token}))
    async with serving(tmp_path, keystone, "token_cache_max_s = 0.001") as zone:
        assert [await status(zone, "odd") for _ in range(2)] == [200, 200]


async def test_a_gateway_whose_clock_has_started_at_1970_accepts_tokens(tmp_path: Path) -> None:
    keystone = Keystone()
    keystone.tokens["new"] = ["reader"]
    async with serving(tmp_path, keystone) as zone:
        tokens = zone.gateway.machine.keystone_tokens
        assert tokens is not None
        tokens._now_us = lambda: 60_000_000
        assert await status(zone, "new") == 200


@pytest.mark.parametrize("answer", [(403, "not authorized: identity:validate_token"), (500, ""), (200, "<html>")])
async def test_known_tokens_stay_good_while_keystone_has_such_an_answer_for_all(
    tmp_path: Path, answer: tuple[int, str]
) -> None:
    keystone = Keystone()
    keystone.tokens["known"] = ["reader"]
    async with serving(tmp_path, keystone, "token_cache_max_s = 0.001") as zone:
        assert await status(zone, "known") == 200
        keystone.tokens = dict.fromkeys(("own", "known", "new"), answer)
        assert [await status(zone, token) for token in ("known", "new")] == [200, 503]
        assert zone.gateway.machine.keystone_tokens.keystone.problem.text


async def test_a_service_token_that_can_not_be_checked_keeps_no_known_user_out(tmp_path: Path) -> None:
    """Each compute node has its own, and this one has not been here since Keystone is away."""
    keystone = Keystone()
    keystone.tokens["known"] = ["reader"]
    async with serving(tmp_path, keystone, "token_cache_max_s = 0.001") as zone:
        assert await status(zone, "known") == 200
        keystone.tokens = dict.fromkeys(("own", "known", "compute"), (500, ""))
        assert await status(zone, "known", "compute") == 200
        assert await status(zone, "new", "compute") == 503


async def test_property_protections_know_the_roles_of_services_and_of_any_case(tmp_path: Path) -> None:
    keystone = Keystone()
    keystone.tokens |= {"vendor": ["member", "ImageVendor"], "member": ["member"], "nova": ["service"]}
    async with serving(tmp_path, keystone, VENDORS) as zone:

        async def create(token: str, service: str | None = None) -> int:
            return await status(zone, token, service, method="POST", json={"vendor_x": "1"})

        assert [await create("vendor"), await create("member"), await create("member", "nova")] == [201, 403, 201]


async def test_a_second_token_adds_its_roles_only_if_it_is_that_of_a_service(tmp_path: Path) -> None:
    keystone = Keystone()
    keystone.tokens |= {"vendor": ["member", "ImageVendor"], "member": ["member"], "nova": ["service"]}
    async with serving(tmp_path, keystone, VENDORS) as zone:
        for second, wanted in (("vendor", 403), ("nova", 201)):
            assert await status(zone, "member", second, method="POST", json={"vendor_x": "1"}) == wanted


@pytest.mark.parametrize("body", ["{", "[]", "{}", '{"token": 1}', "deep", "long"])
async def test_known_tokens_stay_good_while_logins_get_an_unreadable_answer(tmp_path: Path, body: str) -> None:
    body = {"deep": '{"token": {"a": ' + "[" * 200_000, "long": '{"token": {}}' + " " * (9 << 20)}.get(body, body)

    class Broken(Keystone):
        is_broken = False

        async def log_in(self, request: web.Request) -> web.Response:
            if not self.is_broken:
                return await super().log_in(request)
            headers = {"X-Subject-Token": "own"}
            return web.Response(status=201, text=body, content_type="application/json", headers=headers)

    keystone = Broken()
    keystone.tokens["known"] = ["reader"]
    async with serving(tmp_path, keystone, "token_cache_max_s = 0.001") as zone:
        assert await status(zone, "known") == 200
        keystone.is_broken, keystone.tokens = True, dict.fromkeys(("known", "new"), (401, ""))
        assert [await status(zone, token) for token in ("new", "known")] == [503, 200]
        assert "login" in (zone.gateway.machine.keystone_tokens.keystone.problem.text or "")


@pytest.mark.parametrize("moved", ["POST", "GET"])
async def test_passwords_and_tokens_do_not_follow_a_redirect(tmp_path: Path, moved: str) -> None:
    followed: list[str] = []

    def redirect(request: web.Request) -> None:
        if "elsewhere" in request.query:
            followed.append(request.method)
        elif request.method == moved:
            raise web.HTTPTemporaryRedirect("/v3/auth/tokens?elsewhere=1")

    class Moved(Keystone):
        async def log_in(self, request: web.Request) -> web.Response:
            redirect(request)
            return await super().log_in(request)

        async def validate(self, request: web.Request) -> web.Response:
            redirect(request)
            return await super().validate(request)

    async with serving(tmp_path, Moved()) as zone:
        assert await status(zone, "own") == 503
    assert not followed


@pytest.mark.parametrize(
    ("service", "rules", "chars", "expected"),
    [("image", 63, 40, 200), ("image", 64, 1, 403), ("image", 20, 225, 403), ("compute", 400, 225, 200)],
)
async def test_the_access_rules_that_are_kept_and_matched_for_a_token_are_bounded(
    tmp_path: Path, service: str, rules: int, chars: int, expected: int
) -> None:
    """Any user can write thousands, and get any number of tokens with them."""
    rows = [{"service": service, "method": "GET", "path": "x" * chars}] * rules
    rows.append({"service": "image", "method": "GET", "path": "/v2/images"})
    token = {
        "user": {"id": "u"}, "project": {"id": "p"}, "expires_at": EXPIRES, "roles": [{"name": "reader"}],
        "application_credential": {"access_rules": rows},
    }  # fmt: skip
    keystone = Keystone()
    keystone.tokens["ruled"] = (200, json.dumps({"token": token}))
    async with serving(tmp_path, keystone) as zone:
        assert await status(zone, "ruled") == expected
        assert await status(zone, "ruled", method="POST", json={}) == (401 if expected == 200 else 403)
