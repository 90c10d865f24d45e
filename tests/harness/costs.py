"""A plugin of pytest: the processor time of each test and test file, with that of the servers that they start.

Tests are bound by the processor, and several run at once, so their durations say little. A shared server counts for the
tests during which it works: its start counts for the first one.
"""

import os
from collections import Counter
from pathlib import Path

import pytest

from chaos.cluster import process_trees

SHOWN_FILES = 10

_before = 0.0
_seconds = Counter()


def pytest_addoption(parser):
    parser.addoption("--costs", type=Path, metavar="FILE", help="write the processor seconds of files and tests there")


def pytest_collection_finish():
    global _before
    _before = process_trees.cpu_s([os.getpid()])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    global _before
    report = yield
    if call.when == "teardown" and item.config.getoption("costs"):
        now = process_trees.cpu_s([os.getpid()])
        report.processor_s, _before = now - _before, now
    return report


def pytest_runtest_logreport(report):
    if hasattr(report, "processor_s"):
        _seconds[report.nodeid] += report.processor_s


def pytest_terminal_summary(terminalreporter, config):
    if not _seconds.total() or hasattr(config, "workerinput"):
        return
    files = Counter()
    for test, seconds in _seconds.items():
        files[test.partition("::")[0]] += seconds
    record = config.getoption("costs")
    record.parent.mkdir(parents=True, exist_ok=True)
    record.write_text("".join(f"{s:.2f}\t{name}\n" for name, s in files.most_common() + _seconds.most_common()))
    terminalreporter.section(f"{files.total():.0f} s of CPU time; all files and tests are in {record}")
    for name, seconds in files.most_common(SHOWN_FILES):
        terminalreporter.line(f"{seconds:6.1f} s  {name}")
