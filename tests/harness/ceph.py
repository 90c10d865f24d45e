"""A pytest plugin that provides real Ceph clusters.

Each process starts its own clusters, so their tests belong in `workers.SHARING`.
"""

import pytest

from chaos.cluster.ceph import running
from raftreg.service.settings import literal


def entry(ceph, name="ceph", pool="images"):
    """Return the `[[stores]]` entry, as TOML, of a data store in this Ceph pool."""
    return "[[stores]]\n" + "".join(f"{key} = {literal(value)}\n" for key, value in ceph.store(name, pool).items())


def _cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("ceph")) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def ceph(tmp_path_factory):
    yield from _cluster(tmp_path_factory)


@pytest.fixture(scope="session")
def second_ceph(tmp_path_factory):
    yield from _cluster(tmp_path_factory)
