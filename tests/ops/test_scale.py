"""The bounds of `make bench ARGS=scale` follow from the measured sizes, and are marked as computed."""

from __future__ import annotations

import math
import re
from dataclasses import replace

import pytest

from ops.bench.scale import __main__ as program
from ops.bench.scale import model, page
from ops.bench.scale.model import Distance, Figures, Size
from raftreg.config import GIB, Limits


def size(images: int) -> Size:
    """Each total is a fixed part and a part for each image."""
    return Size(images, 10 * images, GIB + 1024 * images, 512 * images, images / 1e5, images / 1e5, 2 + images / 1000)


SIZES = [size(100), size(1000)]
FAR = Distance(100, 0.11, 0.1, 0.2, writes_per_s=400, reads_per_s=500, batched_per_s=3000)
FIGURES = Figures(SIZES, [FAR], create_bytes=512, backup=model.BackupBytes(1000, 1500, 50, 300))


def test_a_bound_is_met_where_the_computed_size_equals_it() -> None:
    bounds = {bound.name: bound.at for bound in model.image_bounds(SIZES)}
    assert size(round(bounds["db_soft_limit_bytes"])).database_bytes == 80 * GIB
    assert bounds["store_soft_limit_bytes"] == 80 * GIB / 512


def test_a_year_has_seven_days_of_live_backups_two_that_wait_and_the_rest_in_the_archive() -> None:
    year = model.after_a_year(FIGURES.backup)
    assert (year["database"], year["archive files"], year["disk"]) == (27.8e9, 106.8e9, 190.2e9)


def test_no_bound_of_images_is_computed_from_a_time() -> None:
    noisy = [SIZES[0], replace(SIZES[1], scrub_s=99, bootstrap_peers_s=99, bootstrap_gateway_s=99)]
    assert model.image_bounds(noisy) == model.image_bounds(SIZES)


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
    assert "| images (measured) | 100 | 1,000 |\n" in text
    assert "| catalogue of a gateway | 50 KiB | 500 KiB |\n" in text
    for table in (part for part in text.split("\n\n") if part.startswith("|")):
        head, _, *rows = table.splitlines()
        assert all(re.search("measured|computed", head + row) and row.count("|") == head.count("|") for row in rows)
    assert text.splitlines()[-1].startswith("scale: the first bounds are at 83,000,000 images (db_soft_limit_bytes)")
    assert text.endswith("a create takes 110 ms at 100 ms between peers\n")


def test_too_few_images_are_refused_before_anything_starts(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        program.main(["--images", "10000"])
    assert "--images must be at least 20000" in capsys.readouterr().err
