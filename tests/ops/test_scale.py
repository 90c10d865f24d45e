"""The larger sizes of ops/bench/SCALE.md follow from the measured ones, and are marked as computed."""

from __future__ import annotations

import math
import re
from dataclasses import fields, replace

import pytest

from ops.bench.scale import __main__ as program
from ops.bench.scale import model, page
from ops.bench.scale.model import Crowd, Distance, Figures, GatewayCosts, Requests, Size, Totals
from raftreg.config import GIB, Limits, Timing
from zonegw.config.limits import Limits as GatewayLimits


def size(images: int) -> Size:
    """Each total is a fixed part and a part for each image."""
    totals = Totals(
        rows=10 * images, database_bytes=GIB + 1024 * images, catalogue_bytes=512 * images, backup_bytes=200 * images,
        backup_s=100 + images / 10_000, scrub_s=images / 1e5, snapshot_s=2 + images / 1e5,
        bootstrap_peers_s=images / 1e5, bootstrap_gateway_s=2 + images / 1000,
    )  # fmt: skip
    return Size(images, totals, Requests(create_s=0.002, get_s=0.0004, list_s=0.001, digest_s=0.0002))


SIZES = [size(100), size(1000)]
COSTS = GatewayCosts(
    idle_cores=0.04, write_s=0.005, heartbeat_s=0.0005, feed_write_s=0.0001, listed_zone_s=0.00003,
    connections_per_gateway=2,
)  # fmt: skip
FAR = Distance(100, 0.11, 0.1, 0.2, writes_per_s=400, reads_per_s=500, batched_per_s=3000)
FIGURES = Figures(SIZES, COSTS, [Crowd(100, 0.25, 0.1, 0.02)], [FAR], create_bytes=512)


def test_totals_grow_by_the_cost_of_an_image_and_fixed_costs_count_once() -> None:
    assert vars(model.size_at(10**7, SIZES).totals) == pytest.approx(vars(size(10**7).totals))


def test_requests_grow_with_the_depth_of_the_tree() -> None:
    assert model.size_at(10**7, SIZES).requests.create_s == pytest.approx(0.002 * 8 / 4)


def test_a_bound_is_met_where_the_computed_size_equals_it() -> None:
    bounds = {bound.name: bound.at for bound in model.image_bounds(SIZES)}
    assert size(round(bounds["db_soft_limit_bytes"])).totals.database_bytes == Limits().db_soft_limit_bytes
    assert bounds["store_soft_limit_bytes"] == GatewayLimits().store_soft_limit_bytes / 512
    assert size(round(bounds["snapshot_reader_max_s"])).totals.backup_s == Limits().snapshot_reader_max_s
    bootstrap_s = size(round(bounds["changes_keep_rows"])).totals.bootstrap_gateway_s
    assert bootstrap_s * model.RATE == pytest.approx(Limits().changes_keep_rows)
    assert model.first(model.image_bounds(SIZES)).name == "snapshot_reader_max_s"


def test_a_cost_that_noise_made_shrink_meets_no_bound_and_never_gets_negative() -> None:
    noisy = [SIZES[0], replace(SIZES[1], totals=replace(SIZES[1].totals, backup_s=99))]
    assert model.size_at(10**7, noisy).totals.backup_s == 99
    assert {bound.name for bound in model.image_bounds(noisy) if math.isinf(bound.at)} == {"snapshot_reader_max_s"}


def test_heartbeats_grow_with_the_gateways_lists_with_their_square_and_the_feed_up_to_its_pace() -> None:
    few, more, many = (model.leader_load(count, COSTS) for count in (30, 300, 3000))
    assert few.heartbeats == pytest.approx(30 * 0.0005 / GatewayLimits().heartbeat_interval_s)
    assert few.zone_lists == pytest.approx(30 * 30 * 0.00003 / (20 * GatewayLimits().zones_refresh_s))
    assert few.feed == pytest.approx(10 * 12 * 0.0001)
    assert few.total == pytest.approx(0.04 + 12 * 0.005 + few.heartbeats + few.zone_lists + few.feed)
    assert (more.heartbeats / few.heartbeats, more.zone_lists / few.zone_lists) == pytest.approx((10, 100))
    assert many.feed == pytest.approx(Limits().feed_writes_per_s_max * 0.0001)


def test_the_leader_is_saturated_by_the_first_gateway_that_does_not_fit_into_a_core() -> None:
    bounds = {bound.name: int(bound.at) for bound in model.gateway_bounds(COSTS)}
    count = bounds["one core"]
    assert model.leader_load(count - 1, COSTS).total < 1 <= model.leader_load(count, COSTS).total
    assert bounds["heartbeat_deadline_s"] == math.ceil(math.sqrt(GatewayLimits().heartbeat_deadline_s / 0.00003))
    assert bounds["connections_max"] == Limits().connections_max // 2


def test_large_creates_fill_the_window_and_small_ones_the_entries() -> None:
    limits = Limits()
    assert model.ceiling_per_s(0.5, 1024) == (2 * limits.append_window_bytes / 1024, "append_window_bytes")
    commands = limits.inflight_entries_max * limits.entry_commands_max
    assert model.ceiling_per_s(0.5, 10) == (2 * commands, "inflight_entries_max")


@pytest.mark.parametrize(
    ("value", "shown"), [(0.0, "0"), (0.01234, "0.012"), (9.96, "10"), (3_249_000, "3,200,000"), (math.inf, "never")]
)
def test_figures_have_two_significant_digits(value: float, shown: str) -> None:
    assert page.rounded(value) == shown


def test_tables_say_what_is_measured_and_end_with_the_verdict() -> None:
    text = page.tables(FIGURES, "Commit abc.", clients=64)
    assert "| 100 (measured) | 1,000 (measured) | 1,000,000 (computed) | 10,000,000 (computed) |" in text
    assert "| database of a peer | 1 GiB | 1 GiB | 2 GiB | 11 GiB | 1 KiB |" in text
    for table in (part for part in text.split("\n\n") if part.startswith("|")):
        head, _, *rows = table.splitlines()
        assert all(re.search("measured|computed", head + row) and row.count("|") == head.count("|") for row in rows)
    assert text.splitlines()[-1].startswith("scale: the first bounds are at 2,000,000 images (snapshot_reader_max_s)")
    assert text.endswith("100 gateways take 0.25 core at the leader (target 0.05: missed)\n")
    assert page.verdict(replace(FIGURES, crowds=[Crowd(100, 0.05, 0.01, 0.02)])).endswith("met)")


def test_a_run_replaces_the_tables_and_keeps_the_prose() -> None:
    prose = page.prose(page.PAGE.read_text(encoding="utf-8"))
    assert prose.startswith("# Growth")
    assert page.prose(prose + page.tables(FIGURES, "Commit abc.", clients=64)) == prose
    with pytest.raises(ValueError, match="put it back"):
        page.prose("# Growth\n")


def test_the_limits_that_the_page_names_exist() -> None:
    named = set(re.findall(r"`(?:timing\.)?([a-z]+(?:_[a-z]+)+)`", page.PAGE.read_text(encoding="utf-8")))
    assert named
    assert named <= {field.name for table in (Limits, Timing, GatewayLimits) for field in fields(table)}


def test_too_few_images_are_refused_before_anything_starts(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        program.main(["--images", "10000"])
    assert "--images must be at least 20000" in capsys.readouterr().err
