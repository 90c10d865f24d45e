"""Makes a restore wait for another one in the same projects.

Nova accepts two servers with the same port or volume, and the delete of the duplicate detaches it from both.
"""

import os
import re
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from zonegw.servers import processes
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.errors import Refused
from zonegw.servers.jobs import poll

_RENEW_S = 5
_RUN = re.compile(r"process (?P<pid>\d{1,9}) on .* \((?P<machine>\w+)\)")


@contextmanager
def restore_lease(cloud: Cloud, projects: Sequence[str], timeout_s: int, say: Callable[[str], None]) -> Iterator[None]:
    """Hold the lease of these projects, or of all if none is given. Raises RuntimeError after `timeout_s`."""
    run = f"process {os.getpid()} on {socket.gethostname()} ({processes.machine()})"
    has_ended = threading.Event()

    def holder() -> str:
        """A gateway of release 0.3.0, or one without a quorum, grants no lease. That must not prevent a restore."""
        try:
            return cloud.gateway.request_lease(run, projects)
        except Refused:
            return run

    def renew() -> None:
        while not has_ended.wait(_RENEW_S):
            holder()

    for waited_s in poll(timeout_s):
        if _was_killed(other := holder()):
            _release(cloud, other)
            other = holder()
        if other == run:
            break
        if not waited_s:
            say(f"waiting for another restore, {other}; restores with different values of --project run at once")
    else:
        raise RuntimeError(f"nothing was restored: another restore still runs, {other}: stop it, or wait for its end")
    threading.Thread(target=renew, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
        _release(cloud, run)


def _was_killed(run: str) -> bool:
    parts = _RUN.fullmatch(run)
    return parts is not None and processes.has_ended(parts["machine"], int(parts["pid"]))


def _release(cloud: Cloud, run: str) -> None:
    with suppress(Refused):
        cloud.gateway.release_lease(run)
