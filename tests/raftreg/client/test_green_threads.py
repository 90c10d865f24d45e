"""The blocking client in programs that the real gevent or eventlet patches, with a real peer."""

import asyncio
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from tests.harness.private_ca import certified

PROGRAM = Path(__file__).with_name("green_program.py")
PATCHES = [("none", "never"), *product(["gevent", "eventlet"], ["import", "creation", "first-call", "second-call"])]
# Three each: from eight threads, a forked child, and the exit handlers of child and parent.
ID_COUNT = 3 * (8 + 1 + 2)


@pytest.mark.release
@pytest.mark.parametrize(("library", "patch_step"), PATCHES)
async def test_the_client_works_and_verifies_certificates(cluster, tmp_path, library, patch_step):
    other_tls, _ = certified(tmp_path)
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=other_tls) as impostor:
        urls = [cluster.urls[0].replace("127.0.0.1", "localhost"), f"127.0.0.1:{impostor.sockets[0].getsockname()[1]}"]
        warnings = ["-Wignore", "-Werror::ResourceWarning"]
        command = [sys.executable, *warnings, PROGRAM, library, patch_step, cluster.directory, *urls]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=50)
    complaints = [line for line in done.stderr.splitlines() if "RLock(s) were not greened" not in line]
    assert (done.returncode, complaints) == (0, []), done.stderr
    ids = done.stdout.split()
    assert len(ids) == len(set(ids)) == ID_COUNT
