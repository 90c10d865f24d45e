"""The cache of other zones' data: pins, limits, and reads from whichever zone answers."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.harness.cli.in_process import operator
from tests.harness.copies.cache import PUBLIC, ams_of, cached, is_cached
from tests.harness.gateway import FORMATS, OCTETS, Zone, running, until
from tests.harness.images_api.imports import imported, method
from tests.harness.registry import Registry, free_ports, registry
from tests.harness.stores.checksums import flip
from tests.harness.stores.data_files import files
from tests.harness.write_outcomes import outcomes_of
from zonegw.blobs.cache import data_cache
from zonegw.cli import main as cli
from zonegw.errors import Conflict
from zonegw.stores import filesystem

BIG = os.urandom(16 << 20)  # incompressible, and more than sockets hold
SLOW = f"[cache]\nbandwidth_max_bytes_per_s = {6 << 20}"
# Waiting for silent servers would exceed the test's time.
IMPATIENT: dict[str, Any] = {"fetch_idle_max_s": 1000, "store_probe_max_s": 0.2, "zone_away_keep_s": 1000}


@pytest.mark.release
@pytest.mark.parametrize("limits", [{"data_cache_max_bytes": 250, "data_pinned_max_bytes": 150}])
async def test_pinned_data_are_not_evicted_and_have_their_own_limit(
    fra: Zone, ams: Zone, capsys: pytest.CaptureFixture[str]
) -> None:
    made = [await ams.create_active(bytes([n]) * 100, name=f"{n}", **PUBLIC) for n in range(5)]
    await fra.seen(made[-1], status="active")
    pinned = await operator(fra, capsys, "cache", "pin", made[0]["id"])
    assert pinned["pinned"] == "operator"
    await cached(fra, made[0])
    for image in made[1:4]:
        assert await fra.data(image) == bytes([int(image["name"])]) * 100
        await cached(fra, image)
    assert [is_cached(fra, image) for image in made] == [True, False, True, True, False]
    assert await operator(fra, capsys, "cache", "pin", made[4]["id"]) is None
    with pytest.raises(Conflict, match="data_pinned_max_bytes"):
        fra.gateway.blobs.cache.pin(made[4]["id"], 100, "operator")
    assert await operator(fra, capsys, "cache", "evict", made[0]["id"]) is None
    await operator(fra, capsys, "cache", "evict", made[2]["id"])
    assert not is_cached(fra, made[2])
    listed = await operator(fra, capsys, "cache", "list")
    assert {(row["name"], row["state"], row["pinned"]) for row in listed["images"]} == {
        ("0", "cached", "operator"), ("3", "cached", None),
    }  # fmt: skip
    assert (listed["used_bytes"], listed["pinned_bytes"]) == (200, 100)
    await operator(fra, capsys, "cache", "unpin", made[0]["id"])
    assert await operator(fra, capsys, "cache", "unpin", made[0]["id"]) is None
    for image in (made[1], made[4]):
        await fra.data(image)
        await cached(fra, image)
    assert not is_cached(fra, made[0])
    assert fra.gateway.blobs.cache.used_bytes <= 250


@pytest.mark.slow
async def test_cached_data_give_way_to_an_upload_on_the_same_disk(
    fra: Zone, ams: Zone, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What the disk has free: 200 bytes above the reserve, without what is cached."""
    made = [await ams.create_active(bytes([n]) * 100, name=f"{n}", **PUBLIC) for n in range(2)]
    await fra.seen(made[-1], status="active")
    for image in made:
        await fra.data(image)
        await cached(fra, image)
    cache, reserve = fra.gateway.blobs.cache, fra.gateway.config.limits.disk_reserve_bytes

    def free(_directory: Path) -> int:
        return reserve + 200 - sum(cache.files().values())

    monkeypatch.setattr(data_cache, "free_bytes", free)
    monkeypatch.setattr(filesystem, "free_bytes", free)
    image = await fra.create_active(b"x" * 50, name="own")
    assert await fra.data(image) == b"x" * 50
    assert len(cache.files()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("limits", [{"data_cache_max_bytes": 350}])
async def test_nothing_is_evicted_for_data_that_would_not_fit_without_the_cache(
    fra: Zone, ams: Zone, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What the disk has free: 200 bytes above the reserve, without what is cached."""
    small, fitting, large = [await ams.create_active(b"x" * size, **PUBLIC) for size in (100, 200, 300)]
    await fra.seen(large, status="active")
    await fra.data(small)
    await cached(fra, small)
    cache, reserve = fra.gateway.blobs.cache, fra.gateway.config.limits.disk_reserve_bytes

    def free(_directory: Path) -> int:
        return reserve + 200 - sum(cache.files().values())

    monkeypatch.setattr(data_cache, "free_bytes", free)
    monkeypatch.setattr(filesystem, "free_bytes", free)
    assert await fra.data(large) == b"x" * 300
    assert is_cached(fra, small)
    own = await fra.create(**FORMATS)
    assert await fra.status("PUT", f"{own['self']}/file", data=b"x" * 300, headers=OCTETS) == 507
    assert is_cached(fra, small)
    assert await fra.data(fitting) == b"x" * 200
    assert not is_cached(fra, small)


@pytest.mark.release
async def test_a_fetch_that_failed_leaves_no_open_file(fra: Zone, ams: Zone) -> None:
    """Its space on the disk would stay taken."""
    image = await ams.create_active(BIG, name="big", **PUBLIC)
    await fra.seen(image, status="active")
    flip(files(ams)[0], len(BIG) - 1)
    with pytest.raises(aiohttp.ClientPayloadError):
        await fra.data(image)
    await until(lambda: not fra.gateway.blobs.cache.fetching(), "the fetch to end")
    await until(lambda: not open_files(fra.gateway.config.data_dir / "cache"), "the file to be closed")


def open_files(directory: Path) -> list[str]:
    """Those below a directory that this process has open, also deleted ones."""
    links = []
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # the one of this very list
            links.append(str(link.readlink()))
    return [link for link in links if link.startswith(str(directory))]


@pytest.mark.slow
async def test_a_pin_survives_a_restart_and_ends_with_its_image(cluster: Registry, tmp_path: Path) -> None:
    async with ams_of(tmp_path, cluster) as ams:
        image = await ams.create_active(b"x" * 100, name="n", **PUBLIC)
        async with running(tmp_path / "fra", registry=cluster) as fra:
            await fra.drained()
            await fra.seen(image, status="active")
            fra.gateway.blobs.cache.pin(image["id"], 100, "operator")
        async with running(tmp_path / "fra", registry=cluster) as fra:
            await cached(fra, image)
            # An operator deleted the file.
            for key in fra.gateway.blobs.cache.files():
                fra.gateway.blobs.cache.evict(key)
            fra.gateway.copies.prefetch.scan()
            await cached(fra, image)
            assert fra.gateway.machine.blobs.cached.is_pinned(image["id"])
            assert await ams.status("DELETE", image["self"], user="root") == 204
            await until(lambda: fra.gateway.machine.blobs.cached.all() == [], "the pin to go with the image")
            assert fra.gateway.blobs.cache.used_bytes == 0


@pytest.mark.slow
async def test_images_of_this_zone_and_unknown_ones_can_not_be_cached(
    zone: Zone, capsys: pytest.CaptureFixture[str]
) -> None:
    own = await zone.create_active(b"x", name="own")
    empty = await zone.create(name="empty")
    for image in (own["id"], empty["id"], "0b1c2d3e-0000-4000-8000-00000000000a", "nonsense"):
        for verb in ("pin", "unpin", "evict", "prefetch"):
            assert await operator(zone, capsys, "cache", verb, image) is None
    assert await operator(zone, capsys, "cache", "list") == {"images": [], "used_bytes": 0, "pinned_bytes": 0}


@pytest.mark.slow
async def test_the_cache_commands_print_tables_and_sentences(
    fra: Zone, ams: Zone, capsys: pytest.CaptureFixture[str]
) -> None:
    async def said(zone: Zone, *words: str) -> str:
        config = zone.gateway.config.data_dir.parent / "zonegw.toml"
        assert await asyncio.to_thread(cli.main, [*words, "--config", str(config)]) == 0
        return " ".join(capsys.readouterr().out.split())

    image = await ams.create_active(b"x" * 100, name="base", **PUBLIC)
    await fra.seen(image, status="active")
    assert "being fetched" in await said(fra, "cache", "pin", image["id"])
    await cached(fra, image)
    assert "are cached" in await said(fra, "cache", "prefetch", image["id"])
    table = await said(fra, "cache", "list")
    assert "100 bytes cached, 100 bytes pinned" in table
    assert "operator" in table
    assert "no longer pinned" in await said(fra, "cache", "unpin", image["id"])
    assert "no longer cached" in await said(fra, "cache", "evict", image["id"])
    assert "0 orphans" in await said(fra, "data", "orphan", "list")
    assert "retained image data" in await said(fra, "data", "deleted", "list")


@pytest.mark.slow
async def test_a_cache_command_is_logged_as_a_change_only_if_it_was_one(fra, ams, capsys):
    image = await ams.create_active(b"x" * 100, name="base", **PUBLIC)
    await fra.seen(image, status="active")

    async def outcome(verb):
        with outcomes_of("operators") as outcomes:
            await operator(fra, capsys, "cache", verb, image["id"])
            return await outcomes.take("POST")

    assert await outcome("pin") == "changed"
    await cached(fra, image)
    outcomes = [await outcome(verb) for verb in ("pin", "prefetch", "unpin", "evict", "prefetch")]
    assert outcomes == ["unchanged", "unchanged", "changed", "changed", "changed"]


# -- from whichever zone answers ----------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def reader_of_two(tmp_path: Path, *, more: str = "", **limits: Any) -> AsyncIterator[tuple[Zone, Zone, Zone]]:
    """fra, ams, and a second gateway of ams without data of its own, which reads from fra or from its sibling."""
    async with (
        registry(tmp_path) as cluster,
        running(tmp_path / "fra", registry=cluster, shutdown_grace_s=0.1) as fra,
        ams_of(tmp_path, cluster) as ams,
        ams_of(tmp_path, cluster, "ams-2", more=more, **limits) as reader,
    ):
        await fra.drained()
        for zone in (fra, ams):
            await zone.gateway.sync.zones.refresh()
        sibling = f"https://{ams.gateway.config.interzone_listen[0]}:{ams.gateway.config.interzone_listen[1]}"  # type: ignore[index]
        tell(reader, fra=fra.gateway.sync.zones.endpoints("fra"), ams=[sibling])
        yield fra, ams, reader


def tell(reader: Zone, **endpoints: list[str]) -> None:
    """Set the zones' endpoints as the reader sees them."""
    reader.gateway.machine.blobs.link.client.endpoints = lambda zone: endpoints.get(zone, [])


@contextlib.asynccontextmanager
async def black_hole() -> AsyncIterator[str]:
    """An address that accepts connections and never answers."""
    held: list[asyncio.StreamWriter] = []
    server = await asyncio.start_server(lambda _reader, writer: held.append(writer), "127.0.0.1", 0)
    async with server:
        yield f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        for writer in held:
            writer.close()


@pytest.mark.slow
async def test_a_silent_zone_hardly_delays_a_download_if_another_one_has_a_copy(tmp_path: Path) -> None:
    async with reader_of_two(tmp_path, **IMPATIENT) as (fra, ams, reader), black_hole() as nowhere:
        first = await fra.create_active(b"both have it", name="n")
        await imported(fra, first, method("copy-image") | {"stores": ["ams"]})
        only = await fra.create_active(b"fra alone has it", name="m")
        await fra.drained()
        shown = await reader.seen(first, stores={"fra", "ams"})
        assert [at["zone"] for at in shown["locations"]] == ["fra", "ams"]
        await reader.seen(only, status="active")
        own, sibling = map(reader.gateway.machine.blobs.link.client.endpoints, ("fra", "ams"))
        tell(reader, fra=[nowhere], ams=sibling)
        assert await reader.data(first) == b"both have it"
        assert ams.gateway.blobs.cache.misses == 0
        # It may only have been slow, so it is still asked for the data that it alone has.
        tell(reader, fra=own, ams=sibling)
        assert await reader.data(only) == b"fra alone has it"


@pytest.mark.slow
async def test_a_silent_gateway_hardly_delays_a_download_if_its_zone_has_another(tmp_path: Path) -> None:
    async with reader_of_two(tmp_path, **IMPATIENT) as (fra, _, reader), black_hole() as nowhere:
        image = await fra.create_active(b"x", name="n")
        await fra.drained()
        await reader.seen(image, status="active")
        tell(reader, fra=[nowhere, *reader.gateway.machine.blobs.link.client.endpoints("fra")])
        assert await reader.data(image) == b"x"


@pytest.mark.release
async def test_a_download_continues_from_another_zone_when_its_source_dies(tmp_path: Path) -> None:
    async with reader_of_two(tmp_path, more=SLOW, data_chunk_bytes=1 << 16) as (fra, ams, reader):
        image = await fra.create_active(BIG, name="n")
        await imported(fra, image, method("copy-image") | {"stores": ["ams"]})
        await fra.drained()
        await reader.seen(image, stores={"fra", "ams"})
        download = asyncio.create_task(reader.data(image))
        await until(lambda: received(reader) > 1 << 20, "the download to be under way")
        await fra.close()
        assert received(reader) < len(BIG), "the source died in the middle"
        assert await download == BIG
        assert reader.gateway.blobs.cache.misses == 1
        assert ams.gateway.blobs.cache.misses == 0


def received(zone: Zone) -> int:
    return sum(fetch.received for fetch in zone.gateway.blobs.cache.fetching().values())


@pytest.mark.release
async def test_a_download_breaks_when_its_only_source_dies_and_works_when_that_is_back(tmp_path: Path) -> None:
    quick: dict[str, Any] = {"data_chunk_bytes": 1 << 16, "retry_delay_min_s": 0.01, "fetch_outage_max_s": 0.1}
    async with reader_of_two(tmp_path, more=SLOW, **quick) as (fra, _, reader):
        image = await fra.create_active(BIG, name="n")
        await fra.drained()
        await reader.seen(image, status="active")
        download = asyncio.create_task(reader.data(image))
        await until(lambda: received(reader) > 1 << 20, "the download to be under way")
        endpoint = reader.gateway.machine.blobs.link.client.endpoints("fra")
        tell(reader, fra=[f"https://127.0.0.1:{free_ports(1)[0]}"])
        await _cut(fra)
        with pytest.raises(aiohttp.ClientError):
            await download
        assert await reader.status("GET", f"{image['self']}/file") == 503
        tell(reader, fra=endpoint)
        assert await reader.data(image) == BIG


async def _cut(zone: Zone) -> None:
    """Break all connections between zones; the listener stays."""
    runner = zone.gateway.listeners.runners[1]
    assert runner.server is not None
    for connection in list(runner.server.connections):
        assert connection.transport is not None
        connection.transport.abort()


@pytest.mark.slow
@pytest.mark.parametrize("limits", [{"data_cache_max_bytes": 1000}])
async def test_imports_of_other_zones_data_leave_the_cache_alone(fra: Zone, ams: Zone) -> None:
    small = await ams.create_active(b"x" * 100, name="small", **PUBLIC)
    large = await ams.create_active(b"x" * 2000, name="large", **PUBLIC)
    for image in (small, large):
        await fra.seen(image, status="active")
    copy = method("copy-image") | {"stores": ["fra"]}
    async with fra.ask("POST", f"{small['self']}/import", json=copy, user="root") as answer:
        assert answer.status == 202, await answer.text()
    await fra.seen(small, stores={"ams", "fra"})
    async with fra.ask("POST", f"{large['self']}/import", json=copy, user="root") as answer:
        assert answer.status == 202, await answer.text()
    job = fra.gateway.activity.jobs.latest(large["id"])
    assert job is not None
    await until(lambda: job.done, "the import to end")
    assert len(files(fra)) == 2
    assert fra.gateway.blobs.cache.used_bytes == 0
