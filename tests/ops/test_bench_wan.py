"""The part `wan` of `make bench`."""

import os
from dataclasses import replace

import pytest

from chaos.cluster.wan import namespaces
from ops.bench import report, traffic, wan
from ops.bench.targets import Figures, WanTransfer

DRAIN = WanTransfer("drain", "dsl", 2_000_000, baseline_s=32, took_s=42, forward_bytes=800_000, reverse_bytes=500_000)
PREFETCH = replace(DRAIN, work="prefetch", took_s=40, online=1)


@pytest.mark.parametrize(
    ("transfer", "reached"),
    [
        (DRAIN, [True, True]),
        (replace(DRAIN, took_s=42.1), [False, True]),
        (replace(DRAIN, forward_bytes=800_001), [True, False]),
        (replace(DRAIN, took_s=None), [False, False]),
        (PREFETCH, [True, True]),
        (replace(PREFETCH, took_s=40.1), [False, True]),
        (replace(PREFETCH, online=0.99), [True, False]),
    ],
)
def test_each_target_is_missed_just_beyond_its_limit(transfer, reached):
    assert [target.is_reached for target in Figures(wan=[transfer]).all_targets] == reached


def test_a_run_replaces_only_its_own_table(tmp_path):
    page = tmp_path / "performance.md"
    page.write_text(report.RESULTS.read_text())
    report.write(Figures(wan=[DRAIN]), "this run", page)
    assert "| drain | dsl | 42 | 32 | 2 | 0.4 | 0.5 |  |" in page.read_text()
    assert report.around_generated(page, report.BEGIN_WAN) == report.around_generated(report.RESULTS, report.BEGIN_WAN)


async def test_without_root_the_part_says_why_it_is_skipped(monkeypatch, capsys):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    figures = Figures()
    await wan.measure(figures, wan.QUICK, ())
    assert "skipped, because packet-level links need root" in capsys.readouterr().out
    assert figures.verdict().endswith("INCOMPLETE")


@pytest.mark.needs("wan")
@pytest.mark.release
@pytest.mark.timeout(600)
async def test_a_small_run_measures_every_work(monkeypatch, tmp_path):
    monkeypatch.setattr(wan, "_LOGS", tmp_path)
    figures = Figures()
    await wan.measure(figures, wan.Size(links=("mobile",), backups=10, images=100, prefetch_s=1), ())
    assert figures.problems == []
    assert len(figures.wan) == len(wan.WORKS)
    assert all(target.figure for target in figures.all_targets)


@pytest.mark.needs("wan")
@pytest.mark.release
@pytest.mark.timeout(600)
async def test_the_traffic_of_a_backup_is_counted_in_the_direction_of_its_writes(monkeypatch, tmp_path):
    monkeypatch.setattr(wan, "_LOGS", tmp_path)
    with namespaces.private_network():
        measured = await traffic.measure(backups=3)
    assert min(measured.idle_bytes_per_s.values()) > 0
    assert measured.own_backup_bytes["up"] > measured.other_backup_bytes["up"]
    assert measured.other_backup_bytes["down"] > measured.other_backup_bytes["up"]
