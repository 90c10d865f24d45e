"""`make defects ARGS="NAME..."`: puts each seeded defect into a copy of the checkout, and runs the chaos suite there.

It prints which run caught which defect, and after how long. A defect is caught if the run reports a violation of the
defect's guarantee. A run that is inconclusive, or reports only other guarantees, is repeated up to twice; one that
passes is not. Exit status: 0 all were caught, 1 one survived, 2 wrong usage or an outdated defect.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from chaos.checker.verdict import GUARANTEES
from chaos.checkout import RUN_DIR
from chaos.defects.catalogue import DEFECTS
from chaos.defects.defect import Defect, DefectOutdated
from chaos.defects.trials import Trial, run_trial
from chaos.names import UnknownName, select_by_name
from raftreg.cli.connection import count

_INTERRUPTED = 130
_RUNS_MAX = 3


def main(arguments: Sequence[str]) -> int:
    options = _parse(arguments)
    try:
        defects = _select(options.names)
        for defect in defects:
            defect.changed_source()
    except (UnknownName, DefectOutdated) as error:
        print(error, file=sys.stderr)
        return 2
    if options.list:
        for defect in defects:
            print(f"{defect.name} ({defect.guarantee}): {defect.description}\n    {defect.file}; {defect.run.command}")
        return 0
    try:
        options.directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        print(f"the results can't be stored: {error}; choose another --directory", file=sys.stderr)
        return 2
    try:
        trials = asyncio.run(_run_all(defects, options.seeds, options.jobs, options.directory.resolve()))
    except (KeyboardInterrupt, asyncio.CancelledError):
        print("interrupted; the remaining defects were not tried", file=sys.stderr)
        return _INTERRUPTED
    survived = [trial for trial in trials if not trial.is_caught]
    print(f"caught: {len(trials) - len(survived)} of {len(trials)}; reports: {options.directory}")
    for trial in survived:
        print(f"survived: {trial.defect.name} with seed {trial.seed}; see {trial.details}")
    return int(bool(survived))


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m chaos.defects", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="defects, or guarantees such as P3 (default: all)")
    parser.add_argument("--list", action="store_true", help="describe the defects, and run nothing")
    parser.add_argument("--seeds", type=_seeds, default=[1], help="comma-separated seeds of the runs (default: 1)")
    parser.add_argument("--jobs", type=count, default=1, metavar="N", help="concurrent runs (default: 1)")
    parser.add_argument("--directory", type=Path, default=RUN_DIR / "defects", help="directory for the results")
    return parser.parse_args(arguments)


def _seeds(given: str) -> list[int]:
    try:
        return list(dict.fromkeys(int(seed) for seed in given.split(",")))
    except ValueError:
        raise argparse.ArgumentTypeError(f"needs numbers such as 1,2,3, not {given!r}") from None


def _select(arguments: Sequence[str]) -> list[Defect]:
    """Return the named defects, and those of the named guarantees; all for no names. Raises UnknownName."""
    names = []
    for name in (name for argument in arguments for name in argument.split(",") if name):
        of_guarantee = [defect.name for defect in DEFECTS.values() if defect.guarantee.lower() == name.lower()]
        if name.upper() in GUARANTEES and not of_guarantee:
            raise UnknownName(f"the guarantee {name} has no defect, because the chaos suite doesn't check it")
        names += of_guarantee or [name]
    return select_by_name("defect", DEFECTS, names)


async def _run_all(defects: Sequence[Defect], seeds: Sequence[int], jobs: int, base: Path) -> list[Trial]:
    """Try each defect with each seed, `jobs` at a time, and print each outcome. SIGTERM ends all runs."""
    running = asyncio.current_task()
    assert running is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)
    slots = asyncio.Semaphore(jobs)

    async def try_one(defect: Defect, seed: int) -> Trial:
        async with slots:
            for _ in range(_RUNS_MAX):
                trial = await run_trial(defect, seed, base)
                print(_describe(trial), flush=True)
                if not trial.is_undecided:
                    break
        return trial

    print(f"runs: {len(defects) * len(seeds)}, of one to three minutes each, {jobs} at a time", flush=True)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(try_one(defect, seed)) for seed in seeds for defect in defects]
    return [task.result() for task in tasks]


def _describe(trial: Trial) -> str:
    defect = trial.defect
    subject = f"{defect.guarantee:<4} {defect.name:<{max(map(len, DEFECTS))}}"
    run = f"`{defect.run.command} SEED={trial.seed}` took {trial.took_s:.0f} s"
    if trial.summary is None:
        return f"{subject}  SURVIVED: the run had no verdict; {run}"
    violated = trial.summary.violated_after_s
    others = sorted(violated.keys() - {defect.guarantee})
    besides = f"; also violated: {', '.join(others)}" if others else ""
    if not trial.is_caught:
        outcome = "undecided" if trial.is_undecided else "SURVIVED"
        return f"{subject}  {outcome} with the verdict {trial.summary.result}; {run}{besides}"
    after_s = violated[defect.guarantee]
    when = "at the end" if after_s is None else f"after {after_s:.1f} s"
    return f"{subject}  caught {when}; {run}{besides}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
