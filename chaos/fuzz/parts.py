"""The table of fuzzers that run in this process, without sockets, which is many times faster than through a
listener.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Callable, Mapping
from random import Random

from chaos.fuzz import apply, backups, feed, frames, snapshots
from chaos.fuzz.findings import Findings

PARTS: Mapping[str, Callable[[Random, int, Findings], None]] = {
    "apply": apply.check,
    "feed": feed.check,
    "frames": frames.check,
    "snapshots": snapshots.check,
    "backups": backups.check,
}


def check(part: str, seed: int, count: int) -> Findings:
    """Fuzz one part of the product with `count` inputs drawn from `seed`. An exception becomes a finding."""
    logging.disable(logging.ERROR)  # refused inputs are logged
    findings = Findings()
    try:
        PARTS[part](Random(seed), count, findings)
    except Exception as error:
        findings.report(f"{part} {type(error).__name__}", f"{part}: {traceback.format_exc()}")
    finally:
        logging.disable(logging.NOTSET)
    findings.inputs[part] += count
    again = f"; repeat it: python -m chaos.fuzz {part} --seed {seed} --count {count}"
    findings.problems = {kind: problem + again for kind, problem in findings.problems.items()}
    return findings
