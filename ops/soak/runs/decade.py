"""Ten years of a small cloud on an accelerated clock: nothing may be refused, become unsafe, or grow with age."""

import asyncio
import json
import os
import shutil
import sys

from chaos.checkout import ROOT, RUN_DIR
from ops.soak.decade import clock
from ops.soak.decade.years import OUTCOME_FILE
from ops.soak.outcome import Outcome


async def run(rounds_per_year: int = 12) -> Outcome:
    """Run `ops.soak.decade` in a process of its own, whose clocks it can step. A failed run leaves its directory."""
    directory = RUN_DIR / "soak" / "decade"
    shutil.rmtree(directory, ignore_errors=True)
    library = clock.preloaded_library(directory)
    if library.missing:
        return Outcome("decade", skipped=library.missing)
    arguments = ["-m", "ops.soak.decade", str(directory), str(rounds_per_year)]
    environment = os.environ | clock.environment(library)
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, cwd=ROOT, env=environment)
    try:
        status = await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if status:
        return Outcome("decade", problems=[f"the run ended with status {status}; its log is in {directory}"])
    outcome = Outcome(**json.loads((directory / OUTCOME_FILE).read_text()))
    if outcome.passed:
        shutil.rmtree(directory)
    return outcome
