"""Finds the programs that the system or `make deps` has installed. It uses the standard library only."""

import os
import shutil

from chaos.checkout import RUN_DIR

BIN_DIR = RUN_DIR / "bin"
CONDA_DIR = RUN_DIR / "conda"
# This variable is set in tests and their children, whose PATH has only the programs that the test has declared. It
# holds the machine's full search path.
HIDDEN_PATH = "TESTS_HIDDEN_PATH"


def search_path() -> str:
    """Return the directories to search for programs, in the form of PATH."""
    path = os.environ.get("PATH", os.defpath)
    if HIDDEN_PATH in os.environ:
        return path
    return os.pathsep.join([str(BIN_DIR), path, "/usr/sbin", "/sbin", str(CONDA_DIR / "bin")])


def program(name: str) -> str | None:
    """Return the path of a program; None if it is not installed."""
    return shutil.which(name, path=search_path())
