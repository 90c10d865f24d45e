"""Finds the programs that the system or `make deps` has installed. It uses the standard library only."""

import os
import shutil

from chaos.checkout import RUN_DIR

BIN_DIR = RUN_DIR / "bin"
CONDA_DIR = RUN_DIR / "conda"
# Set in tests and their children, whose PATH has only what the test has declared. It has the places of the machine.
HIDDEN_PATH = "TESTS_HIDDEN_PATH"


def search_path() -> str:
    """The places in which programs are looked for, in the form of PATH."""
    path = os.environ.get("PATH", os.defpath)
    if HIDDEN_PATH in os.environ:
        return path
    return os.pathsep.join([str(BIN_DIR), path, "/usr/sbin", "/sbin", str(CONDA_DIR / "bin")])


def program(name: str) -> str | None:
    """The path of a program; None if it is not installed."""
    return shutil.which(name, path=search_path())
