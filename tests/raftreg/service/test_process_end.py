"""A process that must end does so whatever happens to its log."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from raftreg.service.process_end import EXIT_FATAL

ENDING = """
import logging
from raftreg.service.process_end import end_process
logging.basicConfig(format="%(message)s")
end_process("the disk has failed")
"""


@contextmanager
def full_disk() -> Iterator[int]:
    handle = os.open("/dev/full", os.O_WRONLY)
    yield handle
    os.close(handle)


@contextmanager
def closed_pipe() -> Iterator[int]:
    reading, writing = os.pipe()
    os.close(reading)
    yield writing
    os.close(writing)


@contextmanager
def unread_pipe() -> Iterator[int]:
    """One that is full: whoever writes to it waits for ever."""
    reading, writing = os.pipe()
    flags = fcntl.fcntl(writing, fcntl.F_GETFL)
    fcntl.fcntl(writing, fcntl.F_SETFL, flags | os.O_NONBLOCK)
    try:
        while True:
            os.write(writing, b"x")
    except BlockingIOError:
        fcntl.fcntl(writing, fcntl.F_SETFL, flags)
    yield writing
    os.close(writing)
    os.close(reading)


@pytest.mark.slow
@pytest.mark.parametrize("log", [full_disk, closed_pipe, unread_pipe])
def test_a_log_that_takes_nothing_does_not_keep_a_failed_process_alive(log: type) -> None:
    with log() as handle:
        ended = subprocess.run([sys.executable, "-c", ENDING], stderr=handle, timeout=60, check=False)
    assert ended.returncode == EXIT_FATAL


def test_the_reason_is_in_the_log() -> None:
    ended = subprocess.run([sys.executable, "-c", ENDING], capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, ended.stderr) == (EXIT_FATAL, "stopping at once: the disk has failed\n")
