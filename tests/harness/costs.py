"""A pytest plugin that measures the CPU time of each test and test file, including the servers that they start.

Tests are CPU-bound, and several run at once, so their durations say little. A shared server counts for the tests during
which it works: its start counts for the first test.
"""

import os
from collections import Counter
from pathlib import Path

import pytest

from chaos.cluster import process_trees

SHOWN_FILES = 10

_last_cpu_s = 0.0
_seconds = Counter()


def pytest_addoption(parser):
    parser.addoption("--costs", type=Path, metavar="FILE", help="write the processor seconds of files and tests there")


def pytest_collection_finish():
    global _last_cpu_s
    _last_cpu_s = process_trees.cpu_s([os.getpid()])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    global _last_cpu_s
    report = yield
    if call.when == "teardown" and item.config.getoption("costs"):
        now = process_trees.cpu_s([os.getpid()])
        report.cpu_s = now - _last_cpu_s
        _last_cpu_s = now
    return report


def pytest_runtest_logreport(report):
    if hasattr(report, "cpu_s"):
        _seconds[report.nodeid] += report.cpu_s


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
