"""A process that is killed while it reads a gateway's database does not keep LMDB from reusing pages."""

import signal
import subprocess
import sys
from pathlib import Path

import lmdb
import pytest

from tests.harness.gateway import WAIT_S, until
from tests.harness.group import group
from zonegw.database.local_store import LocalStore

KILLED_READER = """
import lmdb, signal, sys
txn = lmdb.open(sys.argv[1], readonly=True).begin()
signal.raise_signal(signal.SIGKILL)
"""


def kill_reader(env: lmdb.Environment) -> int:
    """Kill another process during its read transaction, and return its process ID."""
    with subprocess.Popen([sys.executable, "-c", KILLED_READER, env.path()]) as reader:
        assert reader.wait(WAIT_S) == -signal.SIGKILL
    return reader.pid


def test_the_file_stops_growing_although_a_reader_was_killed(store: LocalStore) -> None:
    def pages_after_rewrites() -> int:
        for _ in range(20):
            with store.transaction() as txn:
                txn.put("queue", b"key", b"value")
        return int(store.env.info()["last_pgno"])

    kill_reader(store.env)
    settled = pages_after_rewrites()
    assert pages_after_rewrites() == settled


@pytest.mark.slow
async def test_a_gateway_of_a_group_frees_the_slot_of_a_killed_reader_of_its_replica(tmp_path: Path) -> None:
    async with group(tmp_path, "a") as gateways:
        env = gateways.gateway("a").replica.store.env
        slot = f" {kill_reader(env)} "
        assert slot in env.readers()
        await until(lambda: slot not in env.readers(), "the slot to be freed")
