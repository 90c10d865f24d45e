"""The works of the part `routes`, and their targets."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from functools import partial

from ops.bench import baseline, overload, targets
from ops.bench.routes import commands, floods, gateway_forms, registry_forms, rig, timing
from ops.bench.routes.figures import Flooded, Timing
from ops.bench.routes.forms import PAGE, Form, Untimed, Use
from ops.bench.routes.rig import Rig
from ops.bench.targets import Figures, Target
from raftreg.protocol import wire

LISTS = "lists"
PAGES = "page"
TIMES = "times"
COMMANDS = "commands"
FLOODS = "floods"
WORKS = (LISTS, PAGES, COMMANDS, TIMES, FLOODS, overload.CROWD)
APIS = (registry_forms.API, gateway_forms.API)
# These figures are ratios of milliseconds, and have targets.
_REPEATS = 9
# A route is flooded in the largest catalogue in which it takes at most this part of the clients' deadline.
_DEADLINE_PART_MAX = 0.25


@dataclass(frozen=True)
class Size:
    """The size of a run. `pattern` selects routes, commands and lists by their rows' first two columns."""

    images: tuple[int, ...] = (10_000, 100_000)
    pattern: str = ""
    flooded: int = 10
    period: floods.Period = field(default_factory=floods.Period)
    crowd_s: float = overload.CROWD_S

    def selects(self, what: str, note: str = "") -> bool:
        return re.search(self.pattern, f"{what} {note}") is not None


QUICK = Size(images=(2000, 20_000), flooded=2, period=floods.Period(2, 4), crowd_s=10)


async def measure(figures: Figures, size: Size, works: Collection[str], commit: str | None) -> None:
    """Measure the chosen works, or all. `commit` is the release that a page is compared with."""
    chosen = [work for work in WORKS if not works or work in works]
    async with contextlib.AsyncExitStack() as stack:
        rigs = []
        needed = size.images if {LISTS, COMMANDS, TIMES, FLOODS} & {*chosen} else size.images[: PAGES in chosen]
        for images in needed:
            began = time.monotonic()
            rigs.append(await stack.enter_async_context(rig.running(images)))
            print(f"  {images:,} images are ready after {time.monotonic() - began:.0f} s", flush=True)
        # Forms that write come last, so that the others see the same catalogue in each run.
        if LISTS in chosen:
            await _time_lists(figures, rigs, size)
        if PAGES in chosen and commit is not None:
            with figures.unless_missing(targets.BASELINE):
                await _compare_pages(figures, rigs[0], commit)
        if COMMANDS in chosen:
            await _time_commands(figures, rigs, size)
        if TIMES in chosen or FLOODS in chosen:
            timed = await _time_routes(figures, rigs, size)
            if FLOODS in chosen:
                await _flood_costliest(figures, rigs, size, timed)
    if overload.CROWD in chosen:
        await overload.measure_crowd(figures, size.crowd_s)


def _record(figures: Figures, rows: list[Timing], row: Timing) -> None:
    rows.append(row)
    if row.error:
        figures.problems.append(f"{row.what} {row.note}".strip() + f": {row.error}")


async def _time_lists(figures: Figures, rigs: Sequence[Rig], size: Size) -> None:
    rows = figures.routes.lists
    for name, use in gateway_forms.client_lists():
        if size.selects(name, use.form.note):
            row = await timing.row(rigs, name, use.form.note, partial(timing.time_use, rigs, use, _REPEATS))
            _record(figures, rows, row)
    if len(rigs) > 1 and (measured := [row for row in rows if not row.error]):
        worst = max(measured, key=lambda row: row.growth)
        what = f"real clients' lists: CPU time at {rigs[-1].size:,} images ÷ at {rigs[0].size:,}"
        note = f"the worst of {len(measured)}: {worst.what}, {worst.note}"
        figures.route_targets.append(Target(what, worst.growth, targets.LIST_GROWTH_MAX, False, note))


async def _compare_pages(figures: Figures, ours: Rig, commit: str) -> None:
    """Compare the leader's CPU time for a full page. The read is stale, so that the number of voters doesn't matter."""
    async with baseline.cluster(commit, has_gateway=False) as cluster:
        theirs = await rig.filled(cluster, ours.size)
        for media_type in (wire.JSON, wire.MSGPACK):
            form = Form(query=f"limit={PAGE}&consistency=stale", headers={"Accept": media_type})
            use = registry_forms.API.use("listImages", form)
            (ours_s, _), (theirs_s, _) = await timing.time_use([ours, theirs], use, _REPEATS)
            what = f"a page of {PAGE:,} at the registry in {media_type}: CPU time ÷ {targets.BASELINE}"
            note = f"{1000 * ours_s:.1f} and {1000 * theirs_s:.1f} ms, of {commit}"
            figures.route_targets.append(Target(what, ours_s / theirs_s, targets.PAGE_CPU_TO_BASELINE_MAX, False, note))


async def _time_commands(figures: Figures, rigs: Sequence[Rig], size: Size) -> None:
    print("  commands ...", flush=True)
    for name, arguments in (commands.READING | commands.ALSO_READING).items():
        if not size.selects(name):
            continue
        if isinstance(arguments, Untimed):
            figures.routes.untimed[name] = arguments.reason
        else:
            _record(figures, figures.routes.commands, await commands.time_command(rigs, name, arguments))


async def _time_routes(figures: Figures, rigs: Sequence[Rig], size: Size) -> list[tuple[Use, Timing]]:
    print("  routes ...", flush=True)
    uses = [use for api in APIS for forms in api.uses().values() for use in forms]
    timed = []
    for use in sorted(uses, key=lambda use: not use.route.startswith("GET ") or bool(use.before)):
        if size.selects(use.title, use.form.note):
            row = await timing.row(rigs, use.title, use.form.note, partial(timing.time_use, rigs, use))
            _record(figures, figures.routes.routes, row)
            timed.append((use, row))
    for api in APIS:
        figures.routes.untimed |= {title: reason for title, reason in api.untimed().items() if size.selects(title)}
    return timed


def costliest(timed: Sequence[tuple[Use, Timing]], count: int) -> list[tuple[Use, Timing]]:
    """Return the costliest form of each of the `count` costliest routes. Forms that have failed are left out."""
    by_route: dict[str, tuple[Use, Timing]] = {}
    for use, row in sorted(timed, key=lambda pair: pair[1].largest_s, reverse=True):
        if not row.error:
            by_route.setdefault(use.title, (use, row))
    return list(by_route.values())[:count]


async def _flood_costliest(
    figures: Figures, rigs: Sequence[Rig], size: Size, timed: Sequence[tuple[Use, Timing]]
) -> None:
    chosen = costliest(timed, size.flooded)
    usual_s = {}
    for cheapest in (registry_forms.cheapest(), gateway_forms.cheapest()):
        if any(use.program == cheapest.program for use, _ in chosen):
            usual_s[cheapest.program] = await floods.usual_wait_s(rigs[-1], cheapest, size.period)
    # A flood that writes would change the catalogue of the later ones.
    for use, row in sorted(chosen, key=lambda pair: not pair[0].route.startswith("GET ")):
        fitting = [flooded for flooded in rigs if row.cpu_s[flooded.size] <= _DEADLINE_PART_MAX * timing.DEADLINE_S]
        flooded = fitting[-1] if fitting else rigs[0]
        result = await floods.measure(flooded, use, size.period, usual_s[use.program])
        figures.routes.floods.append(result)
        print(f"  {use.title}: {result.to_peak:.2f} of the peak, {result.to_usual_wait:.1f} times the wait", flush=True)
        for process in flooded.cluster.processes.values():
            if not process.running:
                figures.problems.append(f"in the flood of {use.title}, {process.ending()}")
        await flooded.restart()
    if figures.routes.floods:
        figures.route_targets += _flood_targets(figures.routes.floods)


def _flood_targets(results: Sequence[Flooded]) -> list[Target]:
    """Return the targets of the floods, each with the figure of its worst route."""
    lowest, slowed = min((result.to_peak, result.what) for result in results)
    longest, unfair = max((result.to_usual_wait, result.what) for result in results)
    most, largest = max((result.memory_mib, result.what) for result in results)
    return [
        Target("useful throughput in a flood ÷ the route's peak", lowest, targets.OVERLOADED_TO_PEAK_MIN, True, slowed),
        Target("a light caller's wait in a flood ÷ its usual wait", longest, targets.FLOOD_WAIT_MAX, False, unfair),
        Target("a server's memory in a flood, MiB", most, rig.MEMORY_BYTES_MAX / 2**20, False, largest),
    ]
