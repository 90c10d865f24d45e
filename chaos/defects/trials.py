"""Runs the chaos suite on a copy of the checkout that has one defect, and reads its verdict."""

from __future__ import annotations

import asyncio
import shutil
import time
from dataclasses import dataclass
from pathlib import Path

from chaos import config
from chaos.checker.results import PASS
from chaos.cluster.processes import Process, python_command
from chaos.defects.defect import Defect
from chaos.publish import REPORT_FILE, SUMMARY_FILE, Summary
from chaos.scenarios import CLUSTER_DIRECTORY, LOGS_DIRECTORY

OUTPUT_FILE = "output.txt"
_CHECKOUT_DIRECTORY = "checkout"
_POLL_S = 0.5


@dataclass(frozen=True)
class Trial:
    """The outcome of one run with a defect.

    `details` is the run's report. If the run ended without a verdict, it is the run's output, and `summary` is None.
    """

    defect: Defect
    seed: int
    details: Path
    summary: Summary | None
    took_s: float

    @property
    def is_caught(self) -> bool:
        """Whether the run reported a violation of the defect's own guarantee. Any other could be a coincidence."""
        return self.summary is not None and self.defect.guarantee in self.summary.violated_after_s

    @property
    def is_undecided(self) -> bool:
        """Whether the run was inconclusive, or reported only other guarantees.

        A run ends when the cluster no longer recovers, which may be before the fault that shows the defect's guarantee.
        """
        return self.summary is not None and self.summary.result != PASS and not self.is_caught


async def run_trial(defect: Defect, seed: int, base: Path) -> Trial:
    """Run the defect's run with a seed, and keep its output, history, logs and report in a directory below `base`.

    That directory replaces the one of an earlier trial. Raises DefectOutdated.
    """
    directory = base / f"{defect.name}-{seed}"
    checkout = directory / _CHECKOUT_DIRECTORY
    await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
    await asyncio.to_thread(defect.copy_checkout, checkout)
    # `python -m` prefers the packages in its working directory, and so do the processes that the run starts.
    command = python_command("chaos", *defect.run.arguments, f"--seed={seed}", f"--directory={directory}")
    run = Process("chaos", command, log=directory / OUTPUT_FILE, cwd=checkout)
    began = time.monotonic()
    run.start()
    try:
        while run.running:  # noqa: ASYNC110 - another process
            await asyncio.sleep(_POLL_S)
    finally:
        await asyncio.to_thread(run.stop, grace_s=config.GRACE_S)
        await asyncio.to_thread(_delete_data, directory)
    took_s = time.monotonic() - began
    with run.log.open("a", encoding="utf-8") as output:
        output.write(f"to repeat it with the defect: make defects SEED={seed} ARGS={defect.name}\n")
    summary_file = next(directory.glob(f"*/{SUMMARY_FILE}"), None)
    if summary_file is None:
        return Trial(defect, seed, run.log, None, took_s)
    return Trial(defect, seed, summary_file.with_name(REPORT_FILE), Summary.load(summary_file.parent), took_s)


def _delete_data(directory: Path) -> None:
    """Delete a trial's copy of the checkout and its cluster's data, but keep the logs."""
    shutil.rmtree(directory / _CHECKOUT_DIRECTORY)
    for cluster in directory.glob(f"*/{CLUSTER_DIRECTORY}"):
        if (cluster / LOGS_DIRECTORY).exists():  # a run without a verdict has not moved them
            (cluster / LOGS_DIRECTORY).rename(cluster.with_name(LOGS_DIRECTORY))
        shutil.rmtree(cluster, ignore_errors=True)
