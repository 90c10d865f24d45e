"""The commands of docs/guide/image-data.md copy an image from another Images API."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.harness.gateway import plain_tokens, running
from tests.harness.guide import Guide

GATEWAY = "10.0.1.1"


async def test_an_image_that_is_taken_over_keeps_its_uuid_owner_properties_and_data(tmp_path: Path) -> None:
    async with running(tmp_path / "old", zone="old") as old, running(tmp_path / "new") as new:
        made = await old.create_active(b"data", name="cirros", tags=["lts"], os_distro="cirros", protected=True)
        with Guide(tmp_path) as guide:
            guide.values |= {"UUID": made["id"], "https://glance.example:9292": old.url}
            guide.values[guide.real(f"https://{GATEWAY}:9292")] = new.url
            for variable, name in (("GLANCE_TOKEN", "old"), ("TOKEN", "new")):
                guide.sh(f"{variable}={plain_tokens(tmp_path / name)['root']}", on=GATEWAY)
            await asyncio.to_thread(lambda: guide.run("image-data.md", "Take over images from a Glance"))
        before, after = [await zone.get(made["self"]) for zone in (old, new)]
        changed = {name for name in before | after if before.get(name) != after.get(name)}
        assert changed <= {"created_at", "updated_at", "stores", "os_glance_home_zone"}
        assert await new.data(made) == b"data"
