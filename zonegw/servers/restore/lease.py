"""Makes a restore wait for another one in the same projects.

Nova accepts two servers with the same port or volume, and the delete of the duplicate detaches it from both.
"""

import os
import re
import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from zonegw.servers import processes
from zonegw.servers.adapters.gateway import Gateway
from zonegw.servers.errors import Refused
from zonegw.servers.jobs import poll
from zonegw.servers.log import log

# The gateway ends a lease 30 seconds after its last renewal.
_RENEW_S = 5
_RUN = re.compile(r"process (?P<pid>\d{1,9}) on .* \((?P<machine>\w+)\)")


@contextmanager
def restore_lease(gateway: Gateway, projects: Sequence[str], timeout_s: int) -> Iterator[list[str]]:
    """Hold the lease of these projects, or of all if none is given. Raises RuntimeError if it stays taken too long.

    A gateway without a quorum grants no lease. That must not prevent a restore, so a missing or lost lease only causes
    a warning. It is logged, and added to the list that this yields.
    """
    lease = _Lease(gateway, projects)
    lease.acquire(timeout_s)
    has_ended = threading.Event()
    threading.Thread(target=lease.renew_until, args=[has_ended], daemon=True).start()
    try:
        yield lease.warnings
    finally:
        has_ended.set()
        with suppress(Refused):  # it expires anyway
            gateway.release_lease(lease.run)


class _Lease:
    """This process's restore lease. `run` is the name under which the gateway knows the process."""

    def __init__(self, gateway: Gateway, projects: Sequence[str]) -> None:
        self._gateway = gateway
        self._projects = projects
        self.run = f"process {os.getpid()} on {socket.gethostname()} ({processes.machine()})"
        self.warnings: list[str] = []

    def acquire(self, timeout_s: int) -> None:
        for waited_s in poll(timeout_s):
            try:
                holder = self._request()
            except Refused as error:
                self._warn_once("began without a lease", str(error))
                return
            if holder == self.run:
                return
            if not waited_s:
                log.warning(
                    "waiting for another restore, %s; restores with different values of --project run at once", holder
                )
        raise RuntimeError(f"nothing was restored: another restore still runs, {holder}: stop it, or wait for its end")

    def renew_until(self, has_ended: threading.Event) -> None:
        is_held = not self.warnings
        while not has_ended.wait(_RENEW_S):
            try:
                holder = self._request()
            except Refused as error:
                if is_held:
                    self._warn_once("could not renew its lease", str(error))
                continue
            is_held = holder == self.run
            if not is_held:
                self._warn_once("has lost its lease", f"{holder} holds it")

    def _request(self) -> str:
        """Request the lease, and return its holder. The lease of a killed run on this machine is taken over."""
        holder = self._gateway.request_lease(self.run, self._projects)
        if not _was_killed(holder):
            return holder
        with suppress(Refused):
            self._gateway.release_lease(holder)
        return self._gateway.request_lease(self.run, self._projects)

    def _warn_once(self, problem: str, cause: str) -> None:
        if any(problem in warning for warning in self.warnings):
            return
        warning = (
            f"this restore {problem}, and went on ({cause}): two restores in one project can make each other fail, so "
            "run only one, and repeat the command if servers have failed"
        )
        log.warning("%s", warning)
        self.warnings.append(warning)


def _was_killed(run: str) -> bool:
    parts = _RUN.fullmatch(run)
    return parts is not None and processes.has_ended(parts["machine"], int(parts["pid"]))
