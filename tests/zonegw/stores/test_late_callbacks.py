"""librbd's threads go on using an image after they have woken its caller. That must not crash the gateway."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.checkout import ROOT
from chaos.cluster.processes import python_command
from zonegw.config.limits import Limits
from zonegw.config.stores import RbdConfig
from zonegw.stores.interface import mint_key
from zonegw.stores.rbd import RbdStore

# Freed memory is overwritten at once, so that its use shows.
POISON = "glibc.malloc.tcache_count=0:glibc.malloc.perturb=165"


@pytest.mark.needs("ceph", "cc")
def test_the_store_outlives_callbacks_that_end_late(ceph, tmp_path):
    late = tmp_path / "late.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", late, Path(__file__).with_name("late_callbacks.c")], check=True)
    command = python_command("tests.zonegw.stores.test_late_callbacks", ceph.conf, ceph.new_pool())
    env = os.environ | {"LD_PRELOAD": str(late), "GLIBC_TUNABLES": POISON}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=240, check=False)
    assert (done.returncode, done.stderr) == (0, "")


async def live_through(conf, pool):
    async def body():
        yield b"data"

    store = RbdStore(RbdConfig(name="s", pool=pool, user=pool, ceph_conf=Path(conf)), Limits(store_probe_max_s=60))
    await store.write(key := mint_key(), body())
    for _ in range(5):
        assert await store.size(key) == 4
        await asyncio.sleep(0.015)  # the next image would take the freed memory
    assert [piece async for piece in store.read(key, 0, 4)] == [b"data"]
    await store.delete(key)
    assert await store.size(key) is None
    await store.close()


if __name__ == "__main__":
    asyncio.run(live_through(*sys.argv[1:]))
