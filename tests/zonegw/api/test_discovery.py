"""What clients ask before they use the API, and where links in answers point to."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.gateway import Zone, running

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("path", ["/v3/images", "/images", "/anything", "/v20"])
async def test_paths_of_no_version_answer_with_the_choices_and_ask_for_no_token(zone: Zone, path: str) -> None:
    async with zone.ask("GET", path, user=None) as answer:
        assert answer.status == 300
        assert "v2.17" in [version["id"] for version in (await answer.json())["versions"]]


async def test_v2_without_a_slash_leads_there_and_below_it_a_token_is_asked_for(zone: Zone) -> None:
    async with zone.ask("GET", "/v2", user=None, allow_redirects=False) as answer:
        assert (answer.status, answer.headers["Location"]) == (302, f"{zone.url}/v2/")
    assert await zone.status("GET", "/v2/") == 404
    assert await zone.status("GET", "/v2/images", user=None) == 401
    assert await zone.status("GET", "/v2/nothing", user=None) == 401
    assert await zone.status("GET", "/v2/nothing") == 404
    assert await zone.status("HEAD", "/v2/images") == 405
    assert await zone.status("OPTIONS", "/v2/images") == 200


@pytest.mark.parametrize(
    ("more", "headers", "base"),
    [
        ("", {"Host": "images.example:9292"}, "http://images.example:9292"),
        ("", {"X-Forwarded-Proto": "https", "X-Forwarded-Host": "evil"}, None),
        ('trusted_proxies = ["127.0.0.0/8"]', {"X-Forwarded-Proto": "https", "X-Forwarded-Host": "img"}, "https://img"),
        ('trusted_proxies = ["192.0.2.0/24"]', {"X-Forwarded-Proto": "https", "X-Forwarded-Host": "img"}, None),
        ('public_url = "https://img.example/"', {"X-Forwarded-Host": "evil"}, "https://img.example"),
    ],
)
async def test_links_point_to_where_clients_reach_the_api(
    tmp_path: Path, more: str, headers: dict[str, str], base: str | None
) -> None:
    async with running(tmp_path, images=more) as zone:
        async with zone.ask("GET", "/", user=None, headers=headers) as answer:
            link = (await answer.json())["versions"][0]["links"][0]["href"]
        assert link == f"{base or zone.url}/v2/"
