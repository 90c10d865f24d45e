"""Tells the commands on a voter's machine why it waits to bootstrap or join a cluster, since it has no API yet."""

from contextlib import suppress
from pathlib import Path

_FILE = "waits-for"


def record_wait(data_dir: Path, reason: str | None) -> None:
    """Record why a running voter can't bootstrap or join a cluster yet, for the status commands. None ends the wait."""
    with suppress(OSError):  # the log has the reason too
        if reason is None:
            (data_dir / _FILE).unlink()
        else:
            (data_dir / _FILE).write_text(reason, encoding="utf-8")


def wait_reason(data_dir: Path) -> str | None:
    """Return why the voter of this directory waits to bootstrap or join a cluster, or None if it doesn't."""
    try:
        return (data_dir / _FILE).read_text(encoding="utf-8", errors="replace") or None
    except OSError:
        return None
