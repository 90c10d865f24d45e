"""A process that reads the database for too long is ended from outside, even if it is stopped."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import lmdb

from raftreg.storage.readers import Readers

READS = """
import lmdb, os, signal, sys
with lmdb.open(sys.argv[1], readonly=True) as env, env.begin():
    print("reading", flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)
"""
LIMIT_S = 300.0


def test_a_stopped_reader_is_seen_and_killed_after_its_time(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path), map_size=1 << 20) as env:
        with env.begin(write=True) as txn:
            txn.put(b"a", b"b")
        readers = Readers(env, LIMIT_S)
        with subprocess.Popen([sys.executable, "-c", READS, str(tmp_path)], stdout=subprocess.PIPE) as reader:
            assert reader.stdout is not None
            assert reader.stdout.readline() == b"reading\n"
            os.waitpid(reader.pid, os.WUNTRACED)
            readers.check(1000.0)
            readers.check(1000.0 + LIMIT_S)
            assert (readers.oldest_s, reader.poll()) == (LIMIT_S, None)
            readers.check(1020.0 + LIMIT_S)
            assert reader.wait() == -signal.SIGKILL
        readers.check(1030.0 + LIMIT_S)
        assert (readers.oldest_s, readers.problem.text) == (0.0, None)


def test_this_process_is_never_ended(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path), map_size=1 << 20) as env, env.begin():
        readers = Readers(env, LIMIT_S)
        readers.check(0.0)
        readers.check(10 * LIMIT_S)
        assert (readers.oldest_s, readers.problem.text) == (10 * LIMIT_S, None)
