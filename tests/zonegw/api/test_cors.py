"""Web pages of other origins, as browsers treat them: Horizon sends image data directly to the gateway."""

import re
from pathlib import Path

import aiohttp
import pytest

from tests.harness.gateway import FORMATS, OCTETS, Zone, running
from zonegw.errors import ConfigError

HORIZON = "https://horizon.example"
HEADERS = "content-type,x-auth-token,x-openstack-image-size"


async def preflight(
    zone: Zone, *, origin: str = HORIZON, method: str = "PUT", headers: str = HEADERS
) -> tuple[int, dict[str, str]]:
    """(status, CORS headers) of what a browser asks before it sends a page's request; it sends no token."""
    asked = {"Origin": origin, "Access-Control-Request-Method": method, "Access-Control-Request-Headers": headers}
    async with zone.ask("OPTIONS", "/v2/images/any/file", user=None, headers=asked) as answer:
        return answer.status, permission(answer)


def permission(answer: aiohttp.ClientResponse) -> dict[str, str]:
    prefix = "Access-Control-Allow-"
    return {name.removeprefix(prefix): text for name, text in answer.headers.items() if name.startswith(prefix)}


async def test_horizon_sends_image_data_from_the_browser(tmp_path: Path) -> None:
    async with running(tmp_path, more=f'[cors]\nallowed_origin = ["{HORIZON}"]') as zone:
        allowed = {"Origin": HORIZON, "Credentials": "true"}
        assert await preflight(zone) == (200, {**allowed, "Methods": "PUT", "Headers": HEADERS})
        image = await zone.create(**FORMATS)
        for status in (204, 409):  # the page can read refusals too
            sent = {"Origin": HORIZON, **OCTETS}
            async with zone.ask("PUT", f"{image['self']}/file", data=b"x", headers=sent) as answer:
                assert (answer.status, permission(answer)) == (status, allowed)
                assert answer.headers["Vary"] == "Origin"
        async with zone.ask("GET", f"{image['self']}/file", headers={"Origin": HORIZON}) as answer:
            assert permission(answer) == allowed
            assert "Content-MD5" in answer.headers["Access-Control-Expose-Headers"]


async def test_other_pages_methods_and_headers_get_no_permission_and_the_log_says_why(tmp_path: Path, caplog) -> None:
    caplog.set_level("INFO")
    rules = f'[cors]\nallowed_origin = ["{HORIZON}"]\nallow_methods = ["PUT"]'
    async with running(tmp_path, more=rules) as zone:
        assert (await preflight(zone, origin="https://elsewhere.example"))[1] == {}
        for refused in ({"method": "DELETE"}, {"headers": "x-auth-token,x-other"}):
            status, given = await preflight(zone, **refused)
            assert (status, given.get("Methods"), given.get("Headers")) == (403, None, None)
        async with zone.ask("GET", "/v2/images", headers={"Origin": "https://elsewhere.example"}) as answer:
            assert permission(answer) == {}
    logged = "\n".join(str(vars(record)) for record in caplog.records)
    assert re.findall(r"CORS preflight refused: the \w+ '(.+?)'.* cors\.(\w+)", logged) == [
        ("https://elsewhere.example", "allowed_origin"),
        ("DELETE", "allow_methods"),
        ("x-other", "allow_headers"),
    ]


@pytest.mark.slow
async def test_without_settings_no_page_is_allowed_and_a_star_allows_all(zone: Zone, tmp_path: Path) -> None:
    assert await preflight(zone) == (403, {})
    rules = '[cors]\nallowed_origin = ["*"]\nallow_credentials = false'
    async with running(tmp_path / "open", more=rules) as opened:
        assert (await preflight(opened))[1]["Origin"] == "*"


@pytest.mark.parametrize("origin", ["horizon.example", "https://horizon.example/", "https://h.example/dashboard"])
async def test_what_is_no_origin_is_refused_at_start(tmp_path: Path, origin: str) -> None:
    with pytest.raises(ConfigError, match=r"cors\.allowed_origin"):
        async with running(tmp_path, more=f'[cors]\nallowed_origin = ["{origin}"]'):
            pass
