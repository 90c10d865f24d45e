"""`make coverage`: runs tests under coverage.py, and prints the branch coverage of each package and core part.

    python -m ops.dev.branch_coverage [--append] [PYTEST ARGUMENT...]

By default it runs the quick and slow tests of every change, except those that declare `needs`. `--append` adds to the
last measurement. Child processes count, unless a signal kills them.

The exit status is pytest's. Without arguments, it is also 1 if a core part is below `CORE_PERCENT_MIN`.
"""

import json
import os
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import coverage

from chaos.checkout import ROOT

CORE_PERCENT_MIN = 95
# The parts on which the guarantees rest, each with its folders and files.
CORE = {
    "Raft": (
        "raftreg/raft/",
        "raftreg/peer/host.py",
        "raftreg/peer/leadership.py",
        "raftreg/peer/proposer.py",
        "raftreg/peer/reads.py",
        "raftreg/peer/voter_changes.py",
    ),
    "IDs": (
        "raftreg/state/ids/",
        "raftreg/state/idempotency.py",
        "raftreg/state/key_shares.py",
        "raftreg/peer/submissions.py",
        "raftreg/client/ids.py",
        "raftreg/client/known_cluster.py",
        "raftreg/client/prefetched.py",
        "raftreg/client/shared_allocations.py",
        "raftreg/client/shared_requests.py",
        "zonegw/database/id_pool.py",
    ),
    "write queue": (
        "raftreg/state/zones/sessions.py",
        "zonegw/database/queue_shares.py",
        "zonegw/database/write_queue.py",
        "zonegw/sync/batches.py",
        "zonegw/sync/drainer.py",
        "zonegw/sync/in_flight.py",
        "zonegw/sync/outlined_results.py",
        "zonegw/sync/parking.py",
        "zonegw/sync/retries.py",
        "zonegw/sync/rewind.py",
        "zonegw/sync/sessions.py",
        "zonegw/sync/waiting_clients.py",
        "zonegw/sync/write_results.py",
    ),
    "rights": (
        "raftreg/api/rights.py",
        "raftreg/model/restrictions.py",
        "raftreg/state/zone_rights.py",
        "zonegw/access/",
    ),
    "retention": (
        "raftreg/backup/retention.py",
        "raftreg/state/servers/retained_copies.py",
        "raftreg/state/servers/standing.py",
        "zonegw/blobs/deletions.py",
        "zonegw/blobs/evidence.py",
        "zonegw/blobs/last_copies.py",
        "zonegw/blobs/ledger/trash.py",
        "zonegw/blobs/retention.py",
        "zonegw/copies/retention_limits.py",
        "zonegw/database/rotation.py",
    ),
}
_PROGRAMS = ("raftreg", "zonegw")
_TESTS = "not needs and not release and not exhaustive"
_DIRECTORY = ROOT / ".run" / "coverage"
# The paths are absolute, because child processes run in other directories.
_SETTINGS = """
[run]
branch = true
parallel = true
data_file = {directory}/data
include = {root}/raftreg/*, {root}/zonegw/*
patch = _exit, fork
disable_warnings = no-data-collected
"""


@dataclass(frozen=True)
class Branches:
    """How many branches some code has, and how many of them the tests have taken."""

    total: int
    taken: int

    @property
    def percent(self) -> float:
        return 100 * self.taken / self.total if self.total else 100


def add_up(files: Iterable[Branches]) -> Branches:
    counts = list(files)
    return Branches(sum(file.total for file in counts), sum(file.taken for file in counts))


def write_settings(directory: Path) -> Path:
    """Create the configuration file with which coverage.py records in `directory`, and return its path."""
    directory.mkdir(parents=True, exist_ok=True)
    settings = directory / "settings.ini"
    settings.write_text(_SETTINGS.format(root=ROOT, directory=directory), encoding="utf-8")
    return settings


def run_measured(settings: Path, arguments: Sequence[str]) -> int:
    """Run Python with `arguments`, record its coverage and that of its children, and return its exit status."""
    variables = os.environ | {"COVERAGE_PROCESS_START": str(settings)}
    return subprocess.run([sys.executable, *arguments], cwd=ROOT, env=variables, check=False).returncode


def count_branches(settings: Path, sources: Iterable[Path]) -> dict[str, Branches]:
    """Combine the records of all processes, and return the branches of each source file by its relative path."""
    measurement = coverage.Coverage(config_file=settings, data_suffix=False)
    measurement.set_option("run:parallel", False)
    measurement.load()
    measurement.combine()
    measurement.save()
    report = settings.with_name("report.json")
    measurement.json_report(list(map(str, sources)), outfile=str(report))
    return {
        path: Branches(file["summary"]["num_branches"], file["summary"]["covered_branches"])
        for path, file in json.loads(report.read_bytes())["files"].items()
    }


def group_by_package(files: Mapping[str, Branches]) -> dict[str, Branches]:
    packages = defaultdict(list)
    for path, branches in files.items():
        packages["/".join(Path(path).parent.parts[:2])].append(branches)
    return {name: add_up(packages[name]) for name in sorted(packages)}


def group_by_core_part(files: Mapping[str, Branches]) -> dict[str, Branches]:
    return {part: add_up(files[path] for path in files if path.startswith(paths)) for part, paths in CORE.items()}


def print_table(heading: str, rows: Mapping[str, Branches]) -> None:
    print(f"\n{heading:<24}{'branches':>9}{'taken':>9}")
    for name, branches in rows.items():
        print(f"{name:<24}{branches.total:>9,}{branches.percent:>7.1f} %")


def main(arguments: Sequence[str]) -> int:
    if "--help" in arguments:
        print(__doc__)
        return 0
    if "--append" not in arguments:
        shutil.rmtree(_DIRECTORY, ignore_errors=True)
    settings = write_settings(_DIRECTORY)
    chosen = [argument for argument in arguments if argument != "--append"]
    status = run_measured(settings, ["-m", "ops.dev.test", "--slow-too", "-m", _TESTS, *chosen])
    files = count_branches(settings, (path for program in _PROGRAMS for path in (ROOT / program).rglob("*.py")))
    core = group_by_core_part(files)
    print_table("package", group_by_package(files) | {"all": add_up(files.values())})
    print_table("core part", core)
    print(f"\nTo see what no test reaches: .venv/bin/coverage report --rcfile={settings.relative_to(ROOT)} -m FILE...")
    too_low = [part for part, branches in core.items() if branches.percent < CORE_PERCENT_MIN]
    if too_low and not arguments:
        print(f"Below {CORE_PERCENT_MIN} %: {', '.join(too_low)}. Test the missing branches, or delete dead code.")
        return status or 1
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
