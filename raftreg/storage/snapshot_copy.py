"""Copies the state of one commit to a file while the peer runs, in a process of its own.

Millions of rows pass through Python; in a thread they would block the event loop that serves clients. The process
opens the peer's environment read-only, and its read transaction shows log and state of the same commit. It is never a
fork of the peer, since LMDB and threads do not survive that.

The file may be read while it is written; it is complete when the process has ended successfully. The process ends early
when its deadline passes or its peer is gone.
"""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from raftreg.storage.snapshot_file import CheckedRows, copy_to_spool
from raftreg.storage.state_reader import committed_state
from raftreg.storage.view import DamagedRecord, View

# The grace period after which a copy that overruns its deadline, as on a hanging disk, is killed.
_OVERDUE_S = 5.0
_EXIT_DAMAGED = 65  # EX_DATAERR
_PACKAGE = Path(__file__).resolve().parents[1]


class CopyProcess:
    """A child process that writes a snapshot of the store in `data_dir` to `path`. The constructor starts it.

    `module` is run with `python -m`, and must call this module's `main` with the functions of its state machine.
    """

    def __init__(self, data_dir: Path, path: Path, *, module: str, chunk_bytes: int, reader_max_s: float) -> None:
        self.path = path
        self._killed_at = time.monotonic() + reader_max_s + _OVERDUE_S
        command = [sys.executable, "-m", module, str(data_dir.resolve()), str(path.resolve())]
        self._process = subprocess.Popen(
            [*command, str(chunk_bytes), str(reader_max_s)],
            cwd=_PACKAGE.parent,  # `-m` finds the very package that runs here
            stdin=subprocess.DEVNULL,
        )

    @property
    def damaged(self) -> bool:
        """Whether the process has exited because the state is corrupt. It prints the details to stderr."""
        return self._process.returncode == _EXIT_DAMAGED

    def succeeded(self) -> bool | None:
        """Return whether the copy succeeded, or None while it runs. Kill the process if it is well past its
        deadline.
        """
        status = self._process.poll()
        if status is None:
            if time.monotonic() > self._killed_at:
                self._process.kill()
            return None
        return status == 0

    def wait(self) -> None:
        """Wait until the copying process has exited. It stops by itself at its deadline, unless its disk hangs."""
        self._process.wait()

    def end(self) -> None:
        """Kill the copying process if it still runs, and wait for its exit. Its file is not deleted."""
        if self._process.poll() is None:
            self._process.kill()
            self._process.wait()


def main(applied_index: Callable[[View], int], checked_rows: CheckedRows) -> None:
    """Write a snapshot file, as the entry point of the process that `CopyProcess` starts."""
    _, directory, target, chunk_bytes, seconds = sys.argv
    gc.disable()  # rows are many and hold no cycles
    parent = os.getppid()
    try:
        with committed_state(Path(directory)) as reader:
            copy_to_spool(
                reader,
                applied_index(reader.view()),
                Path(target),
                int(chunk_bytes),
                float(seconds),
                lambda: os.getppid() == parent,
                checked_rows,
            )
    except DamagedRecord as damage:
        print(f"a snapshot was not copied: {damage}", file=sys.stderr)
        sys.exit(_EXIT_DAMAGED)
    except (OSError, ValueError, RuntimeError) as error:
        sys.exit(f"a snapshot was not copied: {error}")
