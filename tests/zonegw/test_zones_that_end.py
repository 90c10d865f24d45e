"""Zones that end, with a real registry, real gateways and both commands: a wiped disk, and a retired zone."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import ssl
from pathlib import Path
from typing import Any

import pytest

from raftreg import errors
from raftreg.client.client import Client
from raftreg.service.workers import Worker
from raftreg.state.encoding.tables import FEATURE_LEVEL
from raftreg.state.limits import RETIREMENT_IMAGES_MAX
from tests.harness.cli.in_process import output, raftreg, retire
from tests.harness.gateway import FORMATS, PROMPT, Zone, running, until
from tests.harness.parked import create_with_taken_uuid
from tests.harness.registry import Registry
from zonegw.api.interzone import READY_PATH
from zonegw.cli import main as zonegw_command
from zonegw.database import zone_end
from zonegw.stores.filesystem import FilesystemStore

BLOB = os.urandom(70_000)


@pytest.fixture
def limits() -> dict[str, Any]:
    return PROMPT


async def export(zone: Zone, directory: Path, *options: str, status: int = 0) -> Any:
    settings = zone.gateway.config.data_dir.parent / "zonegw.toml"
    arguments = ["queue", "export", directory, "--config", settings, "--json", *options]
    return json.loads(await output(zonegw_command.main, arguments, status))


async def status_table(zone: Zone) -> str:
    """What `zonegw status` prints, as words."""
    printed = await output(zonegw_command.main, ["status", "--endpoint", zone.url], 0)
    return " ".join(printed.split())


async def interzone_status(cluster: Registry, caller: str, zone: Zone) -> int:
    """What a gateway with the certificate of `caller` gets from the zone."""
    files = cluster.tls(caller)
    context = ssl.create_default_context(cafile=files.ca)
    context.load_cert_chain(files.cert, files.key)
    context.check_hostname = False
    async with zone.http.get(f"{zone.gateway.config.advertise}{READY_PATH}", ssl=context) as answer:
        return answer.status


def file_of(zone: Zone, image: dict[str, Any]) -> Path:
    store: FilesystemStore = zone.gateway.blobs.own_stores.local
    return store.path(next(at["key"] for at in zone.known(image)["locations"] if at["zone"] == "fra"))


async def copied_to_ams(fra: Zone, ams: Zone) -> dict[str, Any]:
    image = await fra.create_active(b"copied", name="copied")
    await fra.drained()
    method = {"method": {"name": "copy-image"}, "stores": ["ams"]}
    assert await fra.status("POST", f"{image['self']}/import", json=method) == 202
    await ams.seen(image, stores={"fra", "ams"})
    await fra.drained()
    return image


@pytest.mark.slow
async def test_a_gateway_with_an_empty_store_says_that_its_queued_writes_are_lost(
    cluster: Registry, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(tmp_path / "fra", registry=cluster, **PROMPT) as fra:
        await fra.create(name="sent")
        await fra.drained()
        before = await fra.get("/zonegw/v1/status")
        assert before["began_empty"] is None
    shutil.rmtree(tmp_path / "fra" / "data")
    for _ in range(2):  # it is logged once, and shown after a restart too
        async with running(tmp_path / "fra", registry=cluster, **PROMPT) as fra:
            await fra.drained()
            noted = (await fra.get("/zonegw/v1/status"))["began_empty"]
            assert (noted["session"], noted["last_sequence"]) == (before["session"], 1)
            assert "only queued or parked in the earlier database are lost" in await status_table(fra)
        assert caplog.text.count("began with an empty database") == 1


@pytest.mark.slow
async def test_the_command_reports_the_same_in_a_dry_run_and_goes_on_after_an_interruption(
    cluster: Registry, client: Client
) -> None:
    for zone in ("fra", "ams"):
        await client.register_zone(zone, all_projects=True)
    await client.heartbeat("fra", "fra-1", level=FEATURE_LEVEL)
    count = RETIREMENT_IMAGES_MAX + 1
    await client.batch([
        {
            "op": "create_image", "home_zone": "fra", "attributes": {"status": "active"},
            "locations": [{"zone": "fra", "store": "default", "key": f"k{n}"}] if n in (0, count - 1) else
            [{"zone": "ams", "store": "default", "key": f"k{n}"}],
        }
        for n in range(count)
    ])  # fmt: skip
    revision = (await client.status())["revision"]
    planned = json.loads(await retire(cluster, "--dry-run", "--json"))
    assert (planned["rehomed"], planned["copies_removed"], planned["was_live"]) == (count, 2, True)
    assert [image["number"] for image in planned["lost"]] == [1, count]
    assert "--force [zone_live]" in await retire(cluster, status=1)
    unknown = await raftreg(cluster, "zone", "retire", "fra", "--new-home", "x", "--dry-run", status=1)
    assert "the new home x is not registered" in unknown
    assert (await client.status())["revision"] == revision

    await client.retire_zone("fra", "ams", force=True)  # as a command that was interrupted
    assert "not complete" in await raftreg(cluster, "zone", "show", "fra")
    assert json.loads(await retire(cluster, "--json")) == planned | {"dry_run": False, "was_live": False}
    assert "images without a copy in another zone: 2" in await retire(cluster)
    assert "not complete" not in await raftreg(cluster, "zone", "show", "fra")
    with pytest.raises(errors.ZoneRetired):
        await client.heartbeat("fra", "fra-1", level=FEATURE_LEVEL)
    async with cluster.client("fra-1") as gateway:
        for request in (gateway.status, gateway.zones, lambda: gateway.delete_image(2)):
            with pytest.raises(errors.GatewayRetired, match="zonegw queue export"):
                await request()


@pytest.mark.slow
@pytest.mark.parametrize("limits", [PROMPT | {"heartbeat_interval_s": 600}])
async def test_a_live_zone_that_is_retired_keeps_its_data_and_the_others_go_on_without_it(
    cluster: Registry, client: Client, fra: Zone, ams: Zone, tmp_path: Path
) -> None:
    """There is no further heartbeat, so fra has only the changefeed to learn it from."""
    alone, copied = await fra.create_active(BLOB, name="alone"), await copied_to_ams(fra, ams)
    files = [file_of(fra, image) for image in (alone, copied)]

    report = json.loads(await retire(cluster, "--force", "--json"))
    assert (report["rehomed"], [image["uuid"] for image in report["lost"]]) == (2, [alone["id"]])
    lost = json.loads(await raftreg(cluster, "image", "lost", "--json"))["images"]
    assert [image["uuid"] for image in lost] == [alone["id"]]

    await until(lambda: fra.gateway.status.state == "retired", "fra to hear of its end")
    assert await fra.status("GET", "/v2/images") == 503
    assert await interzone_status(cluster, "ams-1", fra) == 503

    await ams.seen(copied, home_zone="ams", stores={"ams"})
    await until(lambda: zone_end.retired_zones(ams.gateway.store.read()) == ["fra"], "ams to know of it")
    assert [store["id"] for store in (await ams.get("/v2/info/stores"))["stores"]] == ["ams"]
    assert [await interzone_status(cluster, caller, ams) for caller in ("fra-1", "ams-2")] == [403, 200]
    assert await ams.data(copied) == b"copied"
    async with ams.ask("GET", f"{alone['self']}/file") as answer:
        assert (answer.status, "data are lost" in await answer.text()) == (503, True)
    assert await ams.rename(alone, "was in fra") == 200
    assert await ams.status("DELETE", copied["self"]) == 204
    await ams.drained()
    assert (ams.parked(), (await client.get_image(alone["id"]))["name"]) == ([], "was in fra")

    assert (await export(fra, tmp_path / "alone"))["data_files"] == 1
    assert (tmp_path / "alone" / f"{alone['id']}.data").read_bytes() == BLOB
    assert (await export(fra, tmp_path / "all", "--all"))["data_files"] == 2
    assert all(file.exists() for file in files)


@pytest.mark.slow
async def test_data_that_were_put_into_a_retired_zone_are_not_withdrawn_for_ever(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    await client.register_zone("fra", all_projects=True)
    async with running(tmp_path / "ams", registry=cluster, zone="ams", far_garbage_retry_s=0.05, **PROMPT) as ams:
        store = ams.gateway.store
        with store.transaction() as txn:
            place: Any = {"zone": "fra", "store": "default", "key": "0" * 32}
            ams.gateway.blobs.ledger.garbage.discard(txn, [place])
        await ams.drained()
        assert store.read().count("far_garbage") == 1
        await retire(cluster)
        await until(lambda: store.read().count("far_garbage") == 0, "ams to give up")


@pytest.mark.release
async def test_a_retired_zone_that_comes_back_serves_nothing_and_its_writes_can_be_uploaded_elsewhere(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    directory, saved = tmp_path / "fra", tmp_path / "saved"
    parked = await create_with_taken_uuid(cluster, directory, **PROMPT)
    async with running(directory, registry=cluster, **PROMPT) as fra:
        renamed, deleted = await fra.create(name="before"), await fra.create(name="deleted")
        await fra.create(name="safe in the registry")
        damaged = await fra.create_active(b"intact", name="damaged")
        await fra.drained_but_parked()
    async with running(directory, **PROMPT) as fra:
        queued = await fra.create_active(BLOB, name="queued", tags=["nightly"], os_distro="cirros")
        assert await fra.rename(renamed, "after") == 200
        assert await fra.status("DELETE", deleted["self"]) == 204
        file_of(fra, damaged).write_bytes(b"rotten")
    await client.register_zone("ams", all_projects=True)
    await retire(cluster, "--force")

    async with running(directory, registry=cluster, **PROMPT) as fra:
        await until(lambda: fra.gateway.status.state == "retired", "fra to hear of its end")
    async with running(directory, list_chunk_rows=2, **PROMPT) as fra:  # it remembers that without the registry
        async with fra.ask("POST", "/v2/images", json=FORMATS) as answer:
            assert (answer.status, "zone fra is retired" in await answer.text()) == (503, True)
        assert await fra.status("GET", "/healthcheck") == 503
        assert await fra.status("GET", "/metrics") == 200
        assert [await fra.status("GET", path) for path in ("/livez", "/readyz")] == [200, 503]
        assert "zonegw queue export DIR" in await status_table(fra)
        for _ in range(2):
            result = await export(fra, saved, status=1)
            assert list(result.pop("failed")) == [damaged["id"]]
            assert result == {"images": 5, "pending": 4, "parked": 4, "data_files": 2}

    documents = {file.stem: json.loads(file.read_text()) for file in saved.glob("*.json")}
    assert {file.stat().st_mode & 0o777 for file in saved.iterdir()} == {0o600}
    assert {file.stem for file in saved.iterdir() if file.suffix != ".json"} == {queued["id"], parked["id"]}
    assert documents[renamed["id"]]["image"]["name"] == "after"
    assert [write["command"]["op"] for write in documents[deleted["id"]]["pending"]] == ["delete_image"]
    assert documents[parked["id"]]["create"]["name"] == "second"
    assert (saved / documents[parked["id"]]["data"]).read_bytes() == b"second's"
    async with running(tmp_path / "ams", registry=cluster, zone="ams", **PROMPT) as ams:
        await ams.drained()
        document = documents[queued["id"]]
        again = await ams.create(user="root", id=document["uuid"], **document["create"])
        await ams.upload(again, (saved / document["data"]).read_bytes(), user="root")
        await ams.drained()
        shown = await ams.get(queued["self"])
        assert (shown["name"], shown["tags"], shown["os_distro"]) == ("queued", ["nightly"], "cirros")
        assert await ams.data(queued) == BLOB


async def test_background_tasks_stop_when_the_store_says_that_the_zone_is_retired(tmp_path: Path) -> None:
    async with running(tmp_path, **PROMPT) as fra:
        began, stopped = asyncio.Event(), asyncio.Event()

        async def work() -> None:
            began.set()
            try:
                await asyncio.Event().wait()
            finally:
                stopped.set()

        fra.gateway.background.start({"work": Worker(work)})
        await began.wait()
        with fra.gateway.store.transaction() as txn:  # as if another process had heard of it
            zone_end.retire(txn, 1)
        await until(stopped.is_set, "the task to stop")
        assert {worker["state"] for worker in fra.gateway.background.status().values()} == {"stopped"}
        await fra.gateway.store.durable()
        assert await fra.status("GET", "/v2/images") == 503
