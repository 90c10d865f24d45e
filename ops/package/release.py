"""The wheel of a source tree, and environments that have it with its locked dependencies and nothing else."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from chaos.checkout import ROOT
from chaos.cluster import environment
from ops.dev import setup

_OWN_REQUIREMENT = "raftreg (pyproject.toml)"


class BuildError(Exception):
    """A step of the build failed. The message has the end of its output."""


class Skipped(Exception):
    """This machine lacks something that a build or a run needs. The message is the reason."""


def run(*command: object, cwd: Path = ROOT) -> str:
    """Run a build tool and return its standard output. Raises BuildError."""
    words = [str(word) for word in command]
    try:
        done = subprocess.run(
            words, cwd=cwd, env=environment.for_pip(os.environ), stdin=subprocess.DEVNULL, capture_output=True,
            text=True, errors="replace", timeout=setup.INSTALL_TIMEOUT_S, check=False, umask=0o022,
        )  # fmt: skip
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BuildError(f"'{' '.join(words)}' failed: {error}") from error
    if done.returncode != 0:
        output = (done.stdout + done.stderr).strip().splitlines()[-setup.OUTPUT_LINES_MAX :]
        raise BuildError("\n".join([f"'{' '.join(words)}' failed ({done.returncode}):", *output]))
    return done.stdout


def build_wheel(source: Path, into: Path) -> Path:
    """Build the wheel of a source tree, and return its path. Raises BuildError."""
    into.mkdir(parents=True, exist_ok=True)
    code = "import sys, hatchling.build; print(hatchling.build.build_wheel(sys.argv[1]))"
    return into / run(sys.executable, "-I", "-c", code, into, cwd=source).strip()


def run_time_lock(lock: str) -> str:
    """Return the part of the development lock that the product needs, so that it ships with the tested versions."""
    blocks = re.split(r"\n(?=[A-Za-z0-9])", lock.strip())
    needed = {_OWN_REQUIREMENT, "aiormq", "cursive"}  # optional, but a package has no pip to add them
    while more := {_name(block) for block in blocks if _required_by(block) & needed} - needed:
        needed |= more
    return "".join(f"{block}\n" for block in blocks if _name(block) in needed)


def _name(block: str) -> str:
    return block.partition("==")[0]


def _required_by(block: str) -> set[str]:
    return set(re.findall(r"^ +# +(?:via )?(.+)$", block, re.MULTILINE))


def install(wheel: Path, locks: Path, path: Path, python: str = sys.executable) -> Path:
    """Make an environment for `python` at `path`, and return its interpreter. Raises BuildError.

    It has no pip and no scripts, so it works at any other path too. `locks` is the directory of the lock files.
    """
    with tempfile.TemporaryDirectory(prefix="raftreg-build-") as directory:
        tools = Path(directory, "tools")
        requirements = Path(directory, "requirements.txt")
        requirements.write_text(run_time_lock((locks / "dev.txt").read_text(encoding="utf-8")), encoding="utf-8")
        for venv in (tools, path):
            run(python, "-I", "-m", "venv", "--without-pip", venv)
        pip = (sys.executable, "-I", "-m", "pip", "--python", tools / "bin" / "python", "install", "--quiet")
        exact = ("--no-deps", "--no-build-isolation", "--no-compile")
        (packages,) = path.glob("lib/python*/site-packages")
        run(*pip, *exact, "--require-hashes", "-r", locks / "build.txt")
        run(*pip, *exact, "--target", packages, "--require-hashes", "-r", requirements)
        shutil.rmtree(packages / "bin", ignore_errors=True)
        run(*pip, *exact, "--target", packages, "--no-index", wheel)
        shutil.rmtree(packages / "bin")
    # These contain paths of the build.
    for file in (*path.glob("bin/[aA]ctivate*"), *packages.glob("*.dist-info/direct_url.json")):
        file.unlink()
    settings = path / "pyvenv.cfg"
    settings.write_text(re.sub(r"(?m)^command = .*\n", "", settings.read_text(encoding="utf-8")), encoding="utf-8")
    return path / "bin" / "python"
