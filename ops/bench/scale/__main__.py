"""Measure how the costs grow with images and distance, and print the tables."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

from chaos.checkout import commit
from ops.bench import archive, live_image, report
from ops.bench.scale import distance, images, page
from ops.bench.scale.model import BackupBytes, Figures
from ops.measure import runner


@dataclass(frozen=True)
class Plan:
    """The sizes that are measured, and the seconds of each load."""

    images: tuple[int, ...]
    round_trips_ms: tuple[int, ...]
    distance_seconds: float


FULL = Plan((10_000, 30_000), (1, 20, 100), 1.5)
QUICK = Plan((200, 1000), (20,), 0.2)


def measure(plan: Plan) -> Figures:
    """Run two clusters, one after the other."""
    _announce("images", plan.images)
    sizes = runner.run("scale", lambda: images.measure(plan.images), fast=True)
    _announce("ms between peers", plan.round_trips_ms)
    distances, create_bytes = runner.run(
        "scale", lambda: distance.measure(plan.round_trips_ms, plan.distance_seconds), fast=True
    )
    _announce("live and deleted backups", plan.images[-1:])
    live, (*_, deleted) = live_image.measure(plan.images[-1]), archive.measure(plan.images[-1])
    backup = BackupBytes(
        live.total_bytes, deleted["state_bytes_before"], deleted["state_bytes"], deleted["archive_bytes"]
    )
    return Figures(sizes, distances, create_bytes, backup)


def _announce(what: str, sizes: Sequence[int]) -> None:
    print(f"measuring with {' / '.join(f'{size:,}' for size in sizes)} {what}", file=sys.stderr, flush=True)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m ops.bench.scale", description=__doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--quick", action="store_true", help="try the command at sizes too small for figures")
    choice.add_argument(
        "--images", type=int, default=FULL.images[-1], help="the most images that are measured (default %(default)s)"
    )
    options = parser.parse_args(arguments)
    if options.images < 2 * FULL.images[0]:
        parser.error(f"--images must be at least {2 * FULL.images[0]}, twice the smaller size, not {options.images}")
    if sys.platform != "linux":
        parser.error("the processor time of other processes is read as on Linux: run it there")
    plan = QUICK if options.quick else replace(FULL, images=(FULL.images[0], options.images))
    origin = f"Commit {commit()}; {report.machine()}."
    try:
        print(page.tables(measure(plan), origin, distance.CLIENTS), end="")
    except runner.EndedEarly as error:
        print(f"scale: {error}: FAIL")
        return 1
    if options.quick:
        print("scale: these sizes are too small for figures; run it without --quick")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
