"""`make bench ARGS=dedup` at the smallest sizes: that it counts right, and not what the figures are."""

from __future__ import annotations

import os
import random
import re
from collections import Counter
from itertools import islice
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from ops.bench import programs, report
from ops.bench.dedup import ageing, debian, memory, night, rollout, run, s3, series, sweep, volume
from ops.bench.targets import Cost, Figures, Target
from ops.measure.stream_client import MIB
from ops.soak import images


def ratios(figures: Figures) -> dict[str, float]:
    assert (figures.problems, figures.missing) == ([], {})
    return {cost.what: cost.ratio or 0 for cost in figures.costs}


def test_each_table_of_the_page_is_replaced_only_by_a_run_that_has_its_figures(tmp_path: Path) -> None:
    page = tmp_path / "performance.md"
    page.write_text(report.RESULTS.read_text())
    figures = Figures(costs=[Cost("stored", "3 MiB", "restic, 2 MiB", 1.5, 1), Cost("requests", "7 per GiB")])
    report.write(figures, "`make bench` on commit 12ab345; 2 cores", page)
    assert report.around_generated(page, report.BEGIN_BACKUPS) == report.around_generated(
        report.RESULTS, report.BEGIN_BACKUPS
    )
    assert "12ab345" not in page.read_text()
    report.write(Figures(targets=[Target("failover", 0.2, 0.3, False)]), "another run", page)
    assert "| stored | 3 MiB | restic, 2 MiB | 1.5 |\n| requests | 7 per GiB |  |  |" in page.read_text()
    assert figures.verdict() == "bench: 0 of 1 targets reached, 1 missed, no errors: MISSED"


def test_each_day_changes_one_percent_of_the_generated_image() -> None:
    before, after = (b"".join(night.disk(4, day)) for day in (1, 2))
    blocks = range(0, 4 * MIB, 64)
    changed = sum(before[at : at + 64] != after[at : at + 64] for at in blocks)
    assert changed / len(blocks) == pytest.approx(0.01, rel=0.02)


def test_the_disks_in_memory_are_those_of_each_day() -> None:
    assert list(islice(night.disks(18), 4)) == [list(night.disk(18, day)) for day in range(4)]


@pytest.mark.slow
async def test_the_nights_count_what_both_zones_write_and_only_the_changes_cross_the_link(tmp_path: Path) -> None:
    first, second = await ageing.run_nights(tmp_path, night.disks(4), 1)
    assert (first.total.written_bytes, first.restore.read_bytes) == pytest.approx((8 * MIB, 4 * MIB), rel=0.05)
    assert first.total.requests["PUT"] == second.total.requests["PUT"] == 4
    assert 0.01 < second.fetched_bytes / (4 * MIB) < 0.05


def test_the_generated_volume_is_90_percent_empty():
    assert Counter(piece == bytes(MIB) for piece in volume.disk(16, 1)) == {True: 144, False: 16}


async def test_the_relay_counts_each_request_of_a_connection_and_the_bytes_in_both_directions() -> None:
    async def echo_twice(request: web.BaseRequest) -> web.Response:
        return web.Response(body=2 * await request.content.read())

    async with RawTestServer(echo_twice) as server:
        relay = s3.Relay(f"{server.host}:{server.port}")
        async with relay.listening() as address, aiohttp.ClientSession(f"http://{address}") as client:
            for method, size in (("PUT", MIB), ("GET", 0), ("GET", 0), ("DELETE", 0)):
                async with client.request(method, "/bucket/object", data=bytes(size)) as answer:
                    assert await answer.read() == bytes(2 * size)
    assert relay.traffic.requests == Counter(PUT=1, GET=2, DELETE=1)
    assert (relay.traffic.written_bytes, relay.traffic.read_bytes) == pytest.approx((MIB, 2 * MIB), abs=2000)


async def test_a_machine_that_can_not_build_the_disks_is_told_all_that_it_needs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(images, "RUN_DIR", tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    await run.measure(figures := Figures(), run.QUICK, ["series"])
    assert re.search("needs the package debootstrap and .* root", figures.missing["the work series"])
    assert figures.verdict().endswith("INCOMPLETE")


@pytest.fixture
def disks(tmp_path: Path) -> debian.Disks:
    """Each has 1 MiB more than the one that it comes from, and these compress to half."""
    blocks = [random.Random(number).randbytes(MIB // 2).hex().encode() for number in range(12)]
    for name, size in {debian.BASE: 8, debian.NEW_SERVER: 9, 1: 10, 2: 11, 3: 12}.items():
        (raw := tmp_path / "raw").write_bytes(b"".join(blocks[:size]).ljust(16 * MIB, b"\0"))
        programs.run(["qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, tmp_path / f"{name}.qcow2"])
    return debian.Disks(tmp_path)


@pytest.mark.release
@pytest.mark.needs("qemu-img", "restic")
async def test_the_series_counts_what_each_day_adds(disks: debian.Disks) -> None:
    await series.measure(figures := Figures(), disks, 3)
    found = ratios(figures)
    ours = {cost.what: float(cost.ours.split()[0]) for cost in figures.costs}  # restic's bytes vary by chance
    stored = [ours[f"Debian, {days}: stored"] for days in ("first day", "ordinary day", "day of the upgrade", "3 days")]
    assert stored == pytest.approx([5, 0.5, 0.5, 6], rel=0.1)
    assert found["Debian, ordinary day: WAN"] == pytest.approx(0.5 / 11, rel=0.5)


@pytest.mark.release
@pytest.mark.needs("qemu-img")
async def test_a_snapshot_shares_nothing_with_its_base_image_if_only_one_is_compressed(disks: debian.Disks) -> None:
    await series.measure_compression(figures := Figures(), disks, "zlib")
    base, snapshot, both, _ = ratios(figures).values()
    assert min(base, snapshot) > 6 > 2 > both


@pytest.mark.release
@pytest.mark.needs("weed")
async def test_a_night_counts_what_both_zones_write_to_s3() -> None:
    await night.measure(figures := Figures(), 16, 1, has_profile=False)
    assert 2 * 0.01 < ratios(figures)["1 % changed: written to S3"] < 0.2


@pytest.mark.release
@pytest.mark.needs("weed")
async def test_a_sweep_is_counted_at_both_sizes_and_with_a_change_of_leader() -> None:
    await sweep.measure(figures := Figures(), 150)
    assert [ratio > 0 for ratio in ratios(figures).values()] == [True] * 3


@pytest.mark.release
@pytest.mark.slow
async def test_random_data_take_their_size_in_the_work_on_memory() -> None:
    await memory.measure(figures := Figures(), 40, 3)
    assert ratios(figures)["random data: stored"] == pytest.approx(1, abs=0.02)


@pytest.mark.release
@pytest.mark.needs("qemu-img")
async def test_a_rollout_sends_what_a_build_adds_only_to_an_edge_that_deduplicates(disks: debian.Disks) -> None:
    for name, build in zip((debian.BASE, debian.NEW_SERVER), debian.BUILDS, strict=True):
        (disks.directory / f"{name}.qcow2").rename(disks.directory / f"{build}.qcow2")
    sent = await rollout.measure(disks, "zlib")
    for form in ("uncompressed", "zlib"):
        assert sent[form, "updated"].to_deduplicating < MIB < 4 * MIB < sent[form, "updated"].to_plain
