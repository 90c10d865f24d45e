"""Data stores in the pools of a real Ceph."""

import asyncio
import contextlib
import random

import pytest

from chaos.cluster.processes import until
from tests.harness.gateway import WAIT_S
from tests.harness.sizes import MIB
from tests.harness.stores.streams import pieces
from zonegw.config.limits import Limits
from zonegw.config.stores import RbdConfig
from zonegw.stores.interface import mint_key
from zonegw.stores.rbd import RbdStore

CEPH_MARKS = [pytest.mark.needs("ceph"), pytest.mark.timeout(300)]
DATA = random.Random(1).randbytes(9 * MIB + 3)
SMALL = DATA[:70_000]


@pytest.fixture
def pool(ceph):
    return ceph.new_pool()


@contextlib.asynccontextmanager
async def store_in(ceph, name, **options):
    """Open an RBD store whose pool and Ceph user are both `name`."""
    config = RbdConfig(name="s", **{"pool": name, "user": name, "ceph_conf": ceph.conf} | options)
    store = RbdStore(config, Limits(store_probe_max_s=60, store_connect_max_s=25))
    try:
        yield store
    finally:
        await store.close()


async def soon(condition):
    """Wait until `condition` holds. It runs in a thread, so it may block."""
    await until(lambda: asyncio.to_thread(condition), 2 * WAIT_S, 0.5)


async def written(store, data=SMALL):
    """Write data under a new key, and return the key."""
    return (await store.write(mint_key(), pieces(data))).key
