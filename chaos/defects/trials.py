"""Runs the chaos suite on a copy of the checkout that has one defect, and reads its verdict."""

from __future__ import annotations

import asyncio
import shutil
import time
from dataclasses import dataclass
from pathlib import Path

from chaos import config
from chaos.cluster.processes import Process, python_command
from chaos.defects.defect import Defect
from chaos.publish import REPORT_FILE, SUMMARY_FILE, Summary
from chaos.scenarios import CLUSTER_DIRECTORY

OUTPUT_FILE = "output.txt"
_POLL_S = 0.5


@dataclass(frozen=True)
class Trial:
    """The outcome of one run with a defect. `summary` is None if the run ended without a verdict."""

    defect: Defect
    seed: int
    directory: Path
    summary: Summary | None
    took_s: float

    @property
    def is_caught(self) -> bool:
        """Whether the run reported a violation of the defect's own guarantee. Any other could be a coincidence."""
        return self.summary is not None and self.defect.guarantee in self.summary.violated_after_s

    @property
    def details(self) -> Path:
        """The run's report, or else its output."""
        return self.directory / (OUTPUT_FILE if self.summary is None else REPORT_FILE)


async def run_trial(defect: Defect, seed: int, base: Path) -> Trial:
    """Run the defect's run with a seed, and keep its output, history, logs and report in a directory below `base`.

    That directory replaces the one of an earlier trial. Raises DefectOutdated.
    """
    directory = base / f"{defect.name}-{seed}"
    checkout = directory / "checkout"
    results = directory / "results"
    await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
    await asyncio.to_thread(defect.copy_checkout, checkout)
    # `python -m` prefers the packages in its working directory, and so do the processes that the run starts.
    command = python_command("chaos", *defect.run.arguments, f"--seed={seed}", f"--directory={results}")
    run = Process("chaos", command, log=directory / OUTPUT_FILE, cwd=checkout)
    began = time.monotonic()
    run.start()
    try:
        while run.running:  # noqa: ASYNC110 - another process
            await asyncio.sleep(_POLL_S)
    finally:
        await asyncio.to_thread(run.stop, grace_s=config.GRACE_S)
        await asyncio.to_thread(shutil.rmtree, checkout)
    took_s = time.monotonic() - began
    await asyncio.to_thread(_move_results, results, directory)
    summary = Summary.load(directory) if (directory / SUMMARY_FILE).exists() else None
    return Trial(defect, seed, directory, summary, took_s)


def _move_results(results: Path, directory: Path) -> None:
    """Move the files of the only run in `results` to `directory`. The data of a run with a verdict are deleted."""
    for path in list(results.glob("*/*")):
        path.rename(directory / path.name)
    shutil.rmtree(results, ignore_errors=True)
    if (directory / SUMMARY_FILE).exists():
        shutil.rmtree(directory / CLUSTER_DIRECTORY, ignore_errors=True)
