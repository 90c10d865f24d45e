"""A property that a client may not read does not exist for him: every answer is the same with and without it."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import PATCH_TYPE, Zone, running, seed_block
from tests.harness.images_api.protections import rules

HIDDEN = {"x_secret": "hunter2", "x_billing": "b" * 3000, **{f"x_billing{n}": "1" for n in range(30)}}


def patch(*operations: tuple[str, str, str]) -> dict[str, Any]:
    body = [{"op": op, "path": f"/{name}", "value": value} for op, name, value in operations]
    return {"data": json.dumps(body), "headers": {"Content-Type": PATCH_TYPE}}


MANY = {f"free{n}": "v" * 300 for n in range(200)}
REQUESTS: list[tuple[str, str, dict[str, Any]]] = [
    ("GET", "/v2/images/{id}", {}),
    ("HEAD", "/v1/images/{number}", {}),
    *(("PATCH", "/v2/images/{id}", patch((op, name, "guess")))
      for op in ("add", "replace", "remove") for name in ("x_secret", "x_billing", "x_billing7")),
    ("PUT", "/v1/images/{number}", {"headers": {"x-image-meta-property-x_secret": "hunter2"}}),
    ("PUT", "/v1/images/{number}", {"headers": {"x-image-meta-property-X-Secret": "hunter2"}}),
    ("PUT", "/v1/images/{number}", {"headers": {"x-image-meta-property-free": "1"}}),
    *(("PATCH", "/v2/images/{id}", patch(*(("add", name, MANY[name]) for name in list(MANY)[:count])))
      for count in (80, 95, 96, 97, 98, 110, 127, 128, 129)),
    *(("PATCH", "/v2/images/{id}", patch(("add", "long", "v" * size))) for size in (45_000, 48_000, 50_000, 63_000)),
]  # fmt: skip


async def asked(zone: Zone, image: dict[str, Any], method: str, path: str, options: dict[str, Any]) -> tuple[Any, ...]:
    """The answer, without what names the image."""
    target = path.format(id=image["id"], number=image["os_glance_v1_id"])
    async with zone.ask(method, target, **options) as answer:
        text = await answer.text()
        headers = {name: value for name, value in answer.headers.items() if name.lower().startswith(("x-im", "etag"))}
    told = f"{text} {headers}".replace(image["id"], "ID").replace(str(image["os_glance_v1_id"]), "NUMBER")
    return answer.status, re.sub(r"\d\d:\d\d:\d\d|req-[0-9a-f-]+", "", told)


@pytest.mark.slow
@pytest.mark.parametrize("roles", [{}, {"create": ["@"]}, {"create": ["@"], "delete": ["@"]}, {"update": ["@"]}])
async def test_answers_about_an_image_do_not_depend_on_its_hidden_properties(
    tmp_path: Path, roles: dict[str, list[str]]
) -> None:
    seed_block(tmp_path, 1001, 1999, more=rules(**roles))
    async with running(tmp_path, more=rules(**roles)) as zone:
        for method, path, options in REQUESTS:
            answers = []
            for hidden in (HIDDEN, {}):
                image = await zone.create(user="root", owner="demo", name="i", free="1", **hidden)
                answers.append(await asked(zone, image, method, path, options))
            assert answers[0] == answers[1], (method, path)


async def test_a_filter_by_a_hidden_property_finds_nothing(tmp_path: Path) -> None:
    seed_block(tmp_path, 1001, 1999, more=rules())
    async with running(tmp_path, more=rules()) as zone:
        await zone.create(user="root", owner="demo", name="i", free="1", **HIDDEN)
        for value in ("hunter2", "hunter1", "", "None"):
            assert await zone.names(f"?x_secret={value}") == []
            assert await zone.names(f"?x_secret={value}&free=1&sort=name:asc,size:desc") == []
            assert (await zone.get(f"/v1/images?property-x_secret={value}"))["images"] == []
            assert (await zone.get(f"/v1/images/detail?property-x_secret={value}"))["images"] == []
        assert await zone.names("?free=1") == ["i"]
        assert await zone.names("?x_secret=hunter2", user="root") == ["i"]
