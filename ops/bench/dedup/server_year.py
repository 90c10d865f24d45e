"""The disk of a small, real database server, which `server_day.sh` runs for one more day before each snapshot."""

import os
from collections.abc import Iterator
from pathlib import Path

from ops.bench import programs
from ops.bench.load import Missing

_SCRIPT = Path(__file__).with_name("server_day.sh")


def snapshots(directory: Path) -> Iterator[Path]:
    """Yield each day's snapshot as qcow2, which replaces the previous one in `directory`. Raises Missing."""
    if os.geteuid():
        raise Missing("it needs root, to mount the server's disk")
    programs.installed("pg_config", "postgresql")
    qemu_img = programs.installed("qemu-img", "qemu-utils")
    snapshot = directory / "snapshot.qcow2"
    day = 0
    while True:
        apart = ("unshare", "--mount", "--pid", "--kill-child")
        programs.run([*apart, "bash", _SCRIPT, str(day)], cwd=str(directory))
        programs.run([qemu_img, "convert", "-f", "raw", "-O", "qcow2", directory / "disk", snapshot])
        yield snapshot
        day += 1
