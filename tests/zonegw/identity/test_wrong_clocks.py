"""No step of a gateway's clock prolongs a token, and none ends it for good."""

import datetime
import json
from email.utils import formatdate, parsedate_to_datetime
from pathlib import Path

import pytest
from aiohttp import web

from tests.harness.clocks import DAY_S, YEAR_S, Clocks, clocks
from tests.harness.gateway import running
from tests.harness.keystone.scripted import Keystone, serving, status
from zonegw.identity.static_tokens import create_token

__all__ = ["clocks"]  # a fixture

pytestmark = pytest.mark.slow

HOUR_S = 3600
UNCACHED = "token_cache_max_s = 1e-9\nretry_s = 1e-9"


class DatedKeystone(Keystone):
    """A Keystone with the right time, whose token "t" lasts for `lifetime_s`."""

    def __init__(self, clocks: Clocks, lifetime_s: int) -> None:
        super().__init__()
        self._clocks = clocks
        self.is_down = False
        end = datetime.datetime.fromtimestamp(clocks.true_s() + lifetime_s, datetime.UTC)
        token = {"user": {"id": "u"}, "project": {"id": "p"}, "expires_at": end.isoformat()}
        self.tokens["t"] = (200, json.dumps({"token": token | {"roles": [{"name": "reader"}]}}))

    async def validate(self, request: web.Request) -> web.Response:
        response = web.Response(status=500) if self.is_down else await super().validate(request)
        response.headers["Date"] = formatdate(self._clocks.true_s(), usegmt=True)
        return response


async def test_a_static_token_ends_on_time_whatever_the_clock_does(tmp_path: Path, clocks: Clocks) -> None:
    async with running(tmp_path) as zone:
        ends_s = int(clocks.true_s()) + DAY_S
        token = create_token(tmp_path / "tokens.json", user="u", project="p", roles=["reader"], ends_s=ends_s)
        clocks.step(wrong_by_s=5 * YEAR_S)
        assert await status(zone, token) == 401
        clocks.step(wrong_by_s=0)
        assert await status(zone, token) == 200
        await clocks.restart(wrong_by_s=-50 * YEAR_S)
        assert await status(zone, token) == 200
        clocks.wait(DAY_S)
        assert await status(zone, token) == 401


async def test_a_token_that_is_kept_for_a_partition_ends_on_time(tmp_path: Path, clocks: Clocks) -> None:
    keystone = DatedKeystone(clocks, 2 * HOUR_S)
    async with serving(tmp_path, keystone, UNCACHED) as zone:
        assert await status(zone, "t") == 200
        keystone.is_down = True
        for wrong_by_s, expected in ((YEAR_S, 503), (0, 200), (-YEAR_S, 200)):
            clocks.step(wrong_by_s=wrong_by_s)
            assert await status(zone, "t") == expected
        clocks.wait(3 * HOUR_S)
        assert await status(zone, "t") == 401


async def test_after_an_unknown_downtime_stored_tokens_wait_for_the_right_time(tmp_path: Path, clocks: Clocks) -> None:
    keystone = DatedKeystone(clocks, 2 * HOUR_S)
    async with serving(tmp_path, keystone, UNCACHED) as zone:
        assert await status(zone, "t") == 200
        await zone.gateway.store.durable()
    keystone.is_down = True
    await clocks.restart(down_s=HOUR_S, wrong_by_s=-50 * YEAR_S)
    async with serving(tmp_path, keystone, UNCACHED) as zone:
        assert await status(zone, "t") == 503
        assert "only if Keystone confirms" in zone.gateway.status.document()["errors"]["clock"]
        clocks.step(wrong_by_s=0)
        assert await status(zone, "t") == 200


async def test_a_token_that_is_validated_while_the_time_lags_ends_on_time(tmp_path: Path, clocks: Clocks) -> None:
    await clocks.restart(down_s=10 * HOUR_S, wrong_by_s=-50 * YEAR_S)
    keystone = DatedKeystone(clocks, 2 * HOUR_S)
    async with serving(tmp_path, keystone, UNCACHED) as zone:
        assert await status(zone, "t") == 200
        keystone.is_down = True
        assert await status(zone, "t") == 200
        clocks.wait(3 * HOUR_S)
        assert await status(zone, "t") == 401


async def test_a_validation_while_the_clock_is_ahead_lasts_no_longer(tmp_path: Path, clocks: Clocks) -> None:
    keystone = DatedKeystone(clocks, YEAR_S)
    async with serving(tmp_path, keystone, UNCACHED) as zone:
        clocks.step(wrong_by_s=100 * DAY_S)
        assert await status(zone, "t") == 200
        clocks.step(wrong_by_s=0)
        keystone.is_down = True
        assert await status(zone, "t") == 200
        clocks.wait(25 * HOUR_S)
        assert await status(zone, "t") == 503


async def test_a_token_that_is_revoked_while_the_clock_is_ahead_stays_revoked(tmp_path: Path, clocks: Clocks) -> None:
    keystone = DatedKeystone(clocks, 2 * HOUR_S)
    async with serving(tmp_path, keystone, UNCACHED) as zone:
        assert await status(zone, "t") == 200
        clocks.step(wrong_by_s=DAY_S)
        del keystone.tokens["t"]
        assert await status(zone, "t") == 401
        clocks.step(wrong_by_s=0)
        keystone.is_down = True
        assert await status(zone, "t") == 503


async def test_responses_are_dated_by_the_known_time(tmp_path: Path, clocks: Clocks) -> None:
    """`zonegw server` notes by this date when a server was deleted, and later expires its backups."""
    clocks.wait(YEAR_S)
    clocks.step(wrong_by_s=-YEAR_S)
    async with running(tmp_path) as zone, zone.ask("GET", "/v2/images") as response:
        assert parsedate_to_datetime(response.headers["Date"]).timestamp() == pytest.approx(clocks.true_s(), abs=600)
