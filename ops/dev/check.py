"""`make check`: lint, format, types, import rules, dependencies, locks, workers, schemas and the documents' links.

All checks run, two at a time, each in its own process. The exit status is 1 if one of them failed.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path

from chaos.cluster import environment

ROOT = Path(__file__).resolve().parents[2]
PRODUCT = ("raftreg", "zonegw")
PACKAGES = (*PRODUCT, "chaos", "ops", "tests")

# The slowest check, mypy without a cache, takes three minutes on two busy cores.
TOOL_TIMEOUT_S = 300
TOOLS_AT_ONCE_MAX = 2

# import-linter can't be run as a module. Its contracts are in pyproject.toml.
LINT_IMPORTS = "import importlinter.cli, sys; sys.exit(importlinter.cli.lint_imports(no_cache=True, no_logo=True))"


@dataclass(frozen=True)
class Tool:
    """One check: its name, the arguments of Python that run it, and a command that corrects what it finds, if any."""

    name: str
    arguments: tuple[str, ...]
    correction: str = ""


@dataclass(frozen=True)
class Outcome:
    """The result of a check."""

    tool: Tool
    passed: bool
    output: str
    took_s: float


def tools(root: Path) -> list[Tool]:
    """The checks, longest first, over the packages that exist."""
    packages = [name for name in PACKAGES if (root / name).is_dir()]
    source = [name for name in packages if name != "tests"]
    ruff_cache = "--cache-dir=.run/check/ruff"
    return [
        Tool("types", ("-m", "mypy", "--strict", "--cache-dir=.run/check/mypy", "--no-sqlite-cache", *source)),
        Tool("lint", ("-m", "ruff", "check", ruff_cache, *packages), correction=".venv/bin/ruff check --fix"),
        Tool("format", ("-m", "ruff", "format", "--check", ruff_cache, *packages), correction=".venv/bin/ruff format"),
        Tool("import rules", ("-c", LINT_IMPORTS)),
        # The product imports only run-time dependencies and extras, and uses each of them.
        Tool("dependencies", _deptry_arguments(root, PRODUCT)),
        # Tools and tests may also import what a dependency group declares.
        Tool("dev imports", (*_deptry_arguments(root, packages), "--ignore=DEP004")),
        Tool("locks", ("-m", "ops.dev.lock", "--check"), correction="make lock"),
        Tool("workers", ("-m", "ops.dev.workers")),
        Tool("schemas", ("-m", "ops.docs.schemas", "--check"), correction=".venv/bin/python -m ops.docs.schemas"),
        Tool("documents", ("-m", "ops.dev.documents")),
    ]


def _deptry_arguments(root: Path, packages: Sequence[str]) -> tuple[str, ...]:
    """Return the arguments of Python that compare the imports of `packages` with pyproject.toml."""
    # If it were given a package's directory, deptry would accept `import ansible` because ops/ansible exists.
    others = [f"--exclude={re.escape(entry.name)}(/|$)" for entry in root.iterdir() if entry.name not in packages]
    return ("-m", "deptry", ".", "--no-ansi", *others)


def run(tool: Tool) -> Outcome:
    """Run one tool at the top of the checkout."""
    began = time.monotonic()
    try:
        done = subprocess.run(
            [sys.executable, *tool.arguments],
            cwd=ROOT,
            env=environment.clean(os.environ),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=TOOL_TIMEOUT_S,
            check=False,
        )
        passed, output = done.returncode == 0, done.stdout.decode("utf-8", "replace").strip()
    except subprocess.TimeoutExpired:
        passed, output = False, f"ended after {TOOL_TIMEOUT_S} s"
    return Outcome(tool, passed, output, time.monotonic() - began)


def report(outcome: Outcome) -> str:
    """One line for a check that passed, otherwise its whole output."""
    if outcome.passed:
        last = outcome.output.splitlines()[-1] if outcome.output else ""
        return f"ok      {outcome.tool.name:<13}{outcome.took_s:5.1f} s  {last}"
    correction = f"\n(correct it with: {outcome.tool.correction})" if outcome.tool.correction else ""
    return f"FAILED  {outcome.tool.name:<13}{outcome.took_s:5.1f} s\n{outcome.output}{correction}"


def main(arguments: Sequence[str]) -> int:
    """Run the checks named in `arguments`, or all; print their outcomes; 1 if one failed."""
    known = tools(ROOT)
    if unknown := sorted(set(arguments) - {tool.name for tool in known}):
        print(f"No such check: {', '.join(unknown)}. There are: {', '.join(tool.name for tool in known)}.")
        return 2
    chosen = [tool for tool in known if not arguments or tool.name in arguments]
    failed = []
    with ThreadPoolExecutor(TOOLS_AT_ONCE_MAX) as pool:
        for future in as_completed([pool.submit(run, tool) for tool in chosen]):
            outcome = future.result()
            print(report(outcome), flush=True)
            failed += [] if outcome.passed else [outcome.tool.name]
    print(f"check failed: {', '.join(failed)}" if failed else "check passed", flush=True)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
