"""Compiles and preloads recorder.c, the library that records the writes and syncs of a process's database."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from chaos import config

SOURCE = Path(__file__).with_name("recorder.c")
# The recorder ends its process with this status when it can't record.
STATUS_CANNOT_RECORD = 86


class NoRecorder(Exception):
    """The library that records writes can't be built or preloaded here. The message has the reason and any remedy."""


def compile_recorder(directory: Path) -> Path:
    """Compile recorder.c into `directory` unless it is cached there, and return the library's path. Raises
    NoRecorder.
    """
    if sys.platform != "linux":
        raise NoRecorder("the power-loss recorder needs Linux (it is preloaded, and reads /proc)")
    compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
    if compiler is None:
        raise NoRecorder("the power-loss recorder needs a C compiler; make deps installs one")
    library = directory / f"recorder-{hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:16]}.so"
    if not library.exists():
        directory.mkdir(parents=True, exist_ok=True)
        _compile(compiler, library)
    return library


def _compile(compiler: str, library: Path) -> None:
    with tempfile.TemporaryDirectory(dir=library.parent) as building:
        output = Path(building) / "recorder.so"
        options = ["-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC"]
        done = subprocess.run(
            [compiler, *options, "-o", str(output), str(SOURCE), "-ldl", "-lpthread"],
            capture_output=True,
            text=True,
            timeout=config.COMPILE_TIMEOUT_S,
            check=False,
        )
        if done.returncode != 0:
            raise NoRecorder(f"{compiler} can't compile {SOURCE.name}:\n{done.stderr}")
        os.replace(output, library)


def preload(library: Path, record: Path, directory: Path | None = None) -> dict[str, str]:
    """Return the environment variables that make a process append the writes and syncs of its store to `record`.

    A process has one record. If it writes several stores, name the `directory` of one.
    """
    if " " in str(library) or ":" in str(library):
        # ld.so takes both as separators, and there is no way to escape them.
        raise NoRecorder(f"the recorder must lie under a path without spaces and colons, not {library}")
    variables = {"LD_PRELOAD": str(library), "POWER_LOSS_RECORD": str(record.resolve())}
    if directory is not None:
        variables["POWER_LOSS_DIRECTORY"] = f"{directory.resolve()}/"
    return variables
