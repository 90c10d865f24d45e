"""What operators ask: who did that, who uses the disk, which gateway is away, what is damaged."""

import asyncio
import contextlib
import io
import json
from pathlib import Path

import pytest

from raftreg import errors
from raftreg.cli import main as registry_cli
from raftreg.client.client import Client
from raftreg.config import Limits
from raftreg.state.encoding.tables import FEATURE_LEVEL
from tests.harness.cli.in_process import zonegw
from tests.harness.gateway import Zone, running
from tests.harness.registry import Registry, registry, until
from tests.harness.request_lines import id_of
from tests.harness.stores.data_files import only_file


async def raftreg(cluster: Registry, *arguments: str, status: int = 0) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
        ended = await asyncio.to_thread(registry_cli.main, [*arguments, "--config", str(cluster.directory)])
    assert ended == status, output.getvalue()
    return output.getvalue()


@pytest.mark.slow
async def test_one_command_tells_who_created_shared_and_deleted_an_image_after_compaction(
    cluster: Registry, client: Client, fra: Zone, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftreg.state.history.image_history._SCAN_ROWS_MAX", 1)
    image = await fra.create_active(b"data", visibility="shared")
    shared = await id_of(fra, 200, "POST", f"{image['self']}/members", json={"member": "other\x1b[2J"})
    await fra.drained()
    deleted = await id_of(fra, 204, "DELETE", image["self"], user="root")
    await fra.drained()
    before = json.loads(await raftreg(cluster, "image", "history", image["id"], "--json"))
    assert [(act["act"], act["user"], act["project"], act["zone"]) for act in before["acts"]] == [
        ("created", "alice", "demo", "fra"), ("uploaded", "alice", "demo", "fra"), ("shared", "alice", "demo", "fra"),
        ("deleted", "root", "admin", "fra"),
    ]  # fmt: skip
    assert [act["request_id"] for act in before["acts"][2:]] == [shared, deleted]
    await client.compact(floor=before["acts"][-1]["revision"] + 1)
    assert await client.image_history(before["number"]) == before
    printed = await raftreg(cluster, "image", "history", str(before["number"]))
    assert "shared with project other�[2J\n  user        alice\n" in printed
    assert max(map(len, printed.splitlines())) <= 80

    assert "[image_not_found]" in await raftreg(cluster, "image", "history", "999999", status=1)
    async with cluster.client("fra-1") as gateway:
        with pytest.raises(errors.Forbidden):
            await gateway.image_history(image["id"])


@pytest.mark.slow
async def test_projects_are_listed_by_their_use_of_a_zone(cluster: Registry, fra: Zone, ams: Zone) -> None:
    for zone, user, size in ((fra, "alice", 10), (fra, "alice", 20), (fra, "bob", 40), (ams, "alice", 80)):
        await zone.create_active(bytes(size), user=user)
        await zone.drained()

    async def usage(*options: str) -> list[tuple[object, ...]]:
        rows = json.loads(await raftreg(cluster, "project", "usage", "--json", *options))["projects"]
        return [tuple(row.values()) for row in rows]

    assert await usage() == [("demo", 3, 110), ("other", 1, 40)]
    assert await usage("--zone", "fra") == [("other", 1, 40), ("demo", 2, 30)]
    assert await usage("--zone", "fra", "--limit", "1") == [("other", 1, 40)]
    assert "is not registered" in await raftreg(cluster, "project", "usage", "--zone", "far", status=1)


@pytest.mark.slow
async def test_the_list_of_zones_has_the_endpoints_of_gateways_and_marks_one_that_is_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    async with registry(tmp_path, limits=Limits(zone_lease_s=1.0)) as cluster, cluster.client() as client:
        await client.register_zone("ams", all_projects=True)
        for name in ("ams-1", "ams-2"):
            await client.register_gateway("ams", name, f"https://{name}:9293")

        async def is_marked() -> bool:
            await client.heartbeat("ams", "ams-1", level=FEATURE_LEVEL)
            return "ams-1, ams-2 (unreachable)" in await raftreg(cluster, "zone", "list")

        await until(is_marked)
        assert "https://ams-1:9293 https://ams-2:9293" in await raftreg(cluster, "zone", "list")


async def test_data_that_changed_on_the_disk_are_found(tmp_path: Path) -> None:
    async with running(tmp_path) as zone:
        rotten = await zone.create_active(b"data")
        file = only_file(tmp_path)
        intact, empty = await zone.create_active(b"more"), await zone.create()
        assert await zonegw(tmp_path, "data", "verify") == "copies intact: 2, corrupt or missing: 0\n"
        file.write_bytes(b"rust")
        assert "are corrupt" in await zonegw(tmp_path, "data", "verify", rotten["id"], status=1)
        # That has begun a scrub, which may have set the file aside by now.
        found = json.loads(await zonegw(tmp_path, "data", "verify", "--json", status=1))
        assert [(copy["image"], copy["key"]) for copy in found["damaged"]] == [(rotten["id"], file.name)]
        assert "intact: 1," in await zonegw(tmp_path, "data", "verify", intact["id"])
        assert "has no data of image" in await zonegw(tmp_path, "data", "verify", empty["id"], status=1)
