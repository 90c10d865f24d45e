"""A pytest plugin that spreads tests over processes, and handles tests that hang or are skipped.

At its timeout a test gets an exception, fails, and stops its servers. If it goes on, its process prints all stacks and
ends, and a new process runs the remaining tests.
"""

import contextlib
import faulthandler
import os
import signal
import subprocess

import pytest
from xdist.scheduler import LoadScopeScheduling

# The modules of each of these folders share servers that take long to start.
SHARING = ("tests/cloud/", "tests/clients/", "tests/zonegw/stores/")
# The cases of each of these tests would keep one process busy for half an hour or more.
SPREAD = ("tests/nova/test_rollback_refusals.py::", "tests/zonegw/copies/test_recoveries.py::test_no_sequence_")
# The longest tests and those that mostly wait come first, so that no core idles at the end.
_LONGEST = ("rollback_refusals", "rollback", "500_servers", "networks", "volume", "ordinary_servers", "command")
FIRST = (
    *(f"tests/nova/test_{name}" for name in _LONGEST),
    "tests/nova/",
    *SHARING,
    "chaos/",
    "tests/contract/",
    "tests/system/",
    "tests/ops/",
    "tests/zonegw/group/",
    "tests/zonegw/sync/",
    "tests/zonegw/",
    "tests/raftreg/wan/",
    "tests/raftreg/raft/",
)
GRACE_MAX_S = 60
# --no-skips allows reasons with these prefixes, which no installation could fix. Quick tests may use only NO_LINUX.
NO_LINUX = "only Linux "
NOTHING_MISSING = (NO_LINUX, "root ", "the history of this checkout ")

_ERRORS, _TIMEOUT = pytest.StashKey(), pytest.StashKey()


def pytest_addoption(parser):
    parser.addoption("--no-skips", action="store_true", help="fail tests that lack a program or a service")


def pytest_configure(config):
    # pytest redirects the standard descriptors while a test runs.
    config.stash[_ERRORS] = os.dup(2)


def pytest_timeout_set_timer(item, settings):
    item.stash[_TIMEOUT] = settings
    end_s = settings.timeout + min(settings.timeout, GRACE_MAX_S)
    faulthandler.dump_traceback_later(end_s, exit=True, file=item.config.stash[_ERRORS])


def pytest_timeout_cancel_timer():
    faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item):
    """Restart the timers for the teardown: a failure has cancelled them, but the teardown may hang too."""
    if _TIMEOUT in item.stash:
        item.config.hook.pytest_timeout_cancel_timer(item=item)
        item.config.hook.pytest_timeout_set_timer(item=item, settings=item.stash[_TIMEOUT])


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return _without_skip((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _without_skip((yield), collector.config)


def _without_skip(report, config):
    """With --no-skips, turn a skip into a failure, unless its reason is allowed."""
    if report.skipped and config.getoption("no_skips") and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(NOTHING_MISSING if {"slow", "exhaustive"} & set(report.keywords) else NO_LINUX):
            report.outcome = "failed"
            report.longrepr = f"skipped in spite of --no-skips: {reason}"
    return report


def pytest_handlecrashitem(report):
    """Add the exit status or signal of a crashed process to the report.

    A process can end without output: by `end_process`, by SIGKILL, or in a native thread that blocks signals.
    """
    with contextlib.suppress(subprocess.TimeoutExpired):
        status = report.node.gateway._io.popen.wait(GRACE_MAX_S)
        report.longrepr += f": {signal.strsignal(-status) if status < 0 else f'exit status {status}'}"


def pytest_xdist_make_scheduler(config, log):
    config.option.loadscopereorder = False
    return ByModule(config, log)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    items.sort(key=lambda item: [not item.nodeid.startswith(folder) for folder in FIRST])


class ByModule(LoadScopeScheduling):
    """An xdist scheduler that keeps each module, and each folder of SHARING, in one process."""

    def _split_scope(self, nodeid):
        if nodeid.startswith(SPREAD):
            return nodeid
        return next((folder for folder in SHARING if nodeid.startswith(folder)), nodeid.partition("::")[0])

    def _reschedule(self, node):
        """Give a process more work only while it has fewer than two pending tests.

        It needs to know the next test to begin the current one. Any further tests would be unavailable to idle
        processes.
        """
        while node in self.registered_collections and not node.shutting_down:
            if self._pending_of(self.assigned_work[node]) >= 2:
                return
            super()._reschedule(node)

    def remove_node(self, node):
        """Requeue the pending tests of a process, and return the test that crashed it.

        xdist would run that test again.
        """
        units = self.assigned_work.pop(node)
        pending = [(scope, test) for scope, tests in units.items() for test, done in tests.items() if not done]
        for scope, test in pending[1:]:
            self.workqueue.setdefault(scope, {})[test] = False
        return pending[0][1] if pending else None
