"""Set-up for all tests: a clean environment, enough open files, and common fixtures.

`make test` has done the first two already; a plain `pytest` needs them here.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest

from chaos.cluster import environment
from chaos.power_loss import recorder
from raftreg.log_output import TextLines
from tests.harness.state_life import Gateway, Life, a_state
from zonegw.database import local_store

_CLEAN = environment.clean(os.environ)
for _name in set(os.environ) - set(_CLEAN):
    # pytest reads its own variables later.
    if not _name.startswith("PYTEST_"):
        del os.environ[_name]
environment.raise_open_files_limit()

# No deadline holds on a busy machine. A failing example prints how to repeat it.
hypothesis.settings.register_profile("raftreg", deadline=None, print_blob=True, derandomize=False)
hypothesis.settings.load_profile("raftreg")

# On a busy machine any commit may be slow. Gateways in this process wait for each, so that their tests don't depend on
# that. `test_slow_disk` has the commits that go on in the background, and gateway processes keep the real bound.
local_store.COMMIT_WAIT_MAX_S = 600

# A test that reaches its timeout ends the whole run, so the timeout must mean that it hangs.
SLOW_TIMEOUT_S = 600


def pytest_sessionstart(session: pytest.Session) -> None:
    """The report of a failure shows the log as a process writes it: pytest's format leaves out why a request failed."""
    if (plugin := session.config.pluginmanager.get_plugin("logging-plugin")) is not None:
        plugin.report_handler.setFormatter(TextLines("test"))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if marks & {"slow", "exhaustive"} and "timeout" not in marks:
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))


@pytest.fixture(scope="module", autouse=True)
def short_garbage_collections() -> None:
    """Hide what pytest and earlier modules keep. A search through all that can outlast the timeouts of a test."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def life(tmp_path: Path) -> Iterator[Life]:
    with a_state(tmp_path) as view:
        yield Life(view)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Where a test creates a registry. The path has a space, to test quoting."""
    return tmp_path / "my registry"


@pytest.fixture(scope="session")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The library that records what a process writes, for power failures."""
    try:
        return recorder.compile_recorder(tmp_path_factory.mktemp("recorder"))
    except recorder.NoRecorder as reason:
        pytest.skip(str(reason))


@pytest.fixture
def gateway(life: Life) -> Gateway:
    """A gateway with an open session."""
    gateway = Gateway(life)
    gateway.open()
    return gateway
