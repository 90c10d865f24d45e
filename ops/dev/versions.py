"""`make test-versions`: a short test at both ends of what pyproject.toml allows.

One environment has the oldest Python with the lowest version of each dependency, the other the newest Python. They are
tested side by side. Arguments replace the choice of tests.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from chaos.cluster import environment, programs
from ops.dev import deps, lock, setup

PYTHONS = {"lowest": lock.OLDEST_PYTHON, "newest": deps.NEWEST_PYTHON}
# Real processes of both programs, and the code that depends most on details of a library.
TESTS = (
    "tests/system/test_zones.py::test_an_isolated_zone_accepts_backups_and_sends_them_later",
    "tests/formats/test_cuts.py",
    "tests/raftreg/listeners/test_event_loop.py",
    "tests/raftreg/credentials/test_certificates.py",
    "tests/zonegw/access/test_policy.py",
    "tests/zonegw/data/test_inspection.py",
    "tests/zonegw/imports/test_whole_downloads.py",
    "tests/zonegw/stores/test_rbd.py::test_a_download_outlasts_the_delete_of_its_image",
    "tests/zonegw/test_outside.py",
)
TIMEOUT_S = 1800
# Set-up makes an environment of the Python that runs it.
_PREPARE = "import sys; from ops.dev import setup, versions; setup.prepare(versions.environment_of(sys.argv[1]))"


def environment_of(name: str) -> setup.Environment:
    return setup.Environment(setup.RUN_DIR / name / "venv", ("build.txt", f"{name}.txt"), with_product=True)


def main(arguments: Sequence[str]) -> int:
    """Test both environments, and return the exit status."""
    with ThreadPoolExecutor() as pool:
        passed = list(pool.map(lambda name: _passes(name, arguments or TESTS), PYTHONS))
    return 0 if all(passed) else 1


def _passes(name: str, tests: Sequence[str]) -> bool:
    version = PYTHONS[name]
    python = sys.executable if sys.version.startswith(f"{version}.") else programs.program(f"python{version}")
    if python is None:
        print(f"{name}: there is no python{version} in PATH; make deps installs only the newest Python")
        return False
    pytest = [str(environment_of(name).python), "-m", "pytest", "-q", "-p", "no:cacheprovider", *tests]
    for_pip = environment.for_pip(os.environ)
    for command, env in (([python, "-c", _PREPARE, name], for_pip), (pytest, environment.clean(os.environ))):
        done = subprocess.run(
            command, cwd=setup.ROOT, env=env, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S,
            check=False,
        )  # fmt: skip
        if done.returncode != 0:
            break
    print(f"{name}, on Python {version}:\n{done.stdout}", flush=True)
    return done.returncode == 0
