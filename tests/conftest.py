"""Set-up for all tests: a clean environment, enough open files, and common fixtures.

`make test` has done the first two already; a plain `pytest` needs them here.
"""

from __future__ import annotations

import functools
import gc
import os
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers
from oslo_policy import _parser as policy_parser

from chaos.cluster import environment, processes
from chaos.power_loss import recorder
from raftreg.service.log_output import TextLines
from raftreg.wan import resolver
from tests.harness import ceph, commands, costs, needs, network, workers
from tests.harness.seeds import SEED
from tests.harness.state_life import Gateway, Life, a_state

_CLEAN = environment.clean(os.environ)
for _name in set(os.environ) - set(_CLEAN):
    # pytest reads its own variables later.
    if not _name.startswith("PYTEST_"):
        del os.environ[_name]
environment.raise_open_files_limit()

# No deadline holds on a busy machine. The examples are always the same, unless SEED is set.
hypothesis.settings.register_profile(
    "raftreg", deadline=None, print_blob=True, database=None, derandomize=not os.environ.get("SEED"),
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)  # fmt: skip
hypothesis.settings.load_profile("raftreg")
# Hypothesis would parse all imported modules for constants to try. That takes seconds, and the examples of a test would
# depend on the tests before it.
providers.is_local_module_file = lambda path: False

# Each gateway parses the same rules several times, which is a third of its start.
policy_parser._parse_text_rule = functools.cache(policy_parser._parse_text_rule)
processes.short_command, processes.popen = commands.forked_command, commands.started

SLOW_TIMEOUT_S = 600


def pytest_addoption(pluginmanager):
    for plugin in (ceph, costs, needs, network, workers):
        pluginmanager.register(plugin)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    if os.environ.get("SEED"):
        config.option.hypothesis_seed = str(SEED)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Collection makes many objects and hardly any garbage."""
    gc.disable()
    try:
        return (yield)
    finally:
        commands.ENVIRONMENT |= environment.clean(os.environ)  # with the paths that `needs` has set meanwhile
        gc.freeze()
        gc.enable()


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


@pytest.fixture(autouse=True)
def own_resolver() -> None:
    """No test sees the addresses or the DNS errors of an earlier test."""
    resolver._shared = resolver.Resolver()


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
