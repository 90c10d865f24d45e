"""Resolves host names so that slow or failing DNS doesn't stop connections to known hosts.

Each new connection looks its host up with `getaddrinfo`, so the system's rules apply and a changed address is followed.
The lookup runs in a thread of its own: in an event loop's small pool, a few slow names would delay all others. If the
lookup is slow or fails, the connection uses the name's last good addresses.
"""

import asyncio
import ipaddress
import math
import os
import socket
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from raftreg.service import unpatched
from raftreg.service.causes import cause_of

FRESH_WAIT_S = 0.25
"""How long a connection to a known host waits for DNS before it uses the cached addresses. This leaves most of the
shortest timeout, 0.8 s, for connecting.
"""
SLOW_S = 3.0
"""The duration above which a DNS lookup is reported as slow. A satellite link needs less, and a dead name server costs
5 s by default.
"""
RECHECK_S = 5.0
"""The shortest interval at which a status check repeats a slow or failed lookup. Without that, long-lived connections
would hide that DNS has recovered.
"""
REPORT_MAX_S = 120.0
"""How long a slow or failed DNS lookup shows in status and metrics. This spans two Prometheus scrapes, but is too short
for one lookup to raise the alert DNSLookupsFailing.
"""
# A lookup ends within this time if only the last of three name servers responds.
_PREPARE_MAX_S = 12.0
# More than the gateways of a thousand zones have. A name has at most one lookup, so this bounds the threads too.
_NAMES_MAX = 4096
# When DNS fails, it mostly fails for all names, and a few examples suffice.
_NAMES_SHOWN_MAX = 3


class TooManyLookups(OSError):
    """No further lookup can be started until another one ends."""


@dataclass(frozen=True, slots=True)
class _Result:
    """The outcome and duration of a finished DNS lookup."""

    ended_at: float = -math.inf
    duration_s: float = 0.0
    error: socket.gaierror | None = None

    @property
    def is_bad(self) -> bool:
        return self.error is not None or self.duration_s > SLOW_S

    @property
    def is_unknown_name(self) -> bool:
        """Whether DNS works, and has no address for the name."""
        return self.error is not None and self.error.errno != socket.EAI_AGAIN and self.duration_s <= SLOW_S


@dataclass(slots=True)
class _Lookup:
    """A running lookup. Its `waiters` may belong to several event loops."""

    began_at: float
    waiters: set[asyncio.Future[None]] = field(default_factory=set)


@dataclass(slots=True)
class _Name:
    """The cached addresses and lookup state of one host name. `addresses` come from its last successful lookup."""

    host: str
    used_at: float = -math.inf
    addresses: tuple[str, ...] = ()
    last: _Result = _Result()
    lookup: _Lookup | None = None

    def describe_problem(self, now: float) -> str | None:
        """Describe the name's slow or failed lookup, if it has a recent one."""
        if self.last.is_bad and now - self.last.ended_at <= REPORT_MAX_S:
            error = self.last.error
            return cause_of(error) if error else f"the lookup took {self.last.duration_s:.0f} s"
        if self.lookup is not None and now - self.lookup.began_at > SLOW_S:
            return f"no response for {now - self.lookup.began_at:.0f} s"
        return None


class Resolver:
    """Looks up host names for any number of threads and event loops.

    It remembers `names_max` names, and forgets the least recently used first. Without `serves_stale`, each caller waits
    for a lookup and gets its error. `flags` are those of `getaddrinfo`.
    """

    def __init__(
        self,
        *,
        names_max: int = _NAMES_MAX,
        serves_stale: bool = True,
        flags: int = socket.AI_ADDRCONFIG,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._names_max = names_max
        self._serves_stale = serves_stale
        self._flags = flags
        self._clock = clock
        self._lock = unpatched.new_lock()
        self._names: OrderedDict[str, _Name] = OrderedDict()
        self.lookup_counts = {"ok": 0, "slow": 0, "failed": 0}

    async def resolve(self, host: str) -> tuple[str, ...]:
        """Return the IP addresses of `host`, in the system's order of preference.

        The lookup continues if the caller is cancelled, and serves the next caller. Raises socket.gaierror and
        TooManyLookups.
        """
        with suppress(ValueError):
            ipaddress.ip_address(host)
            return (host,)
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        with self._lock:
            name = self._use(host)
            is_first = name.lookup is None
            lookup = name.lookup = name.lookup or _Lookup(self._clock())
            lookup.waiters.add(ended)
            wait_s = self._wait_s(name, lookup)
        try:
            if is_first:
                self._start(name, lookup)
            await asyncio.wait([ended], timeout=wait_s)
        finally:
            lookup.waiters.discard(ended)
        with self._lock:
            error = name.last.error
            if error is None or (self._serves_stale and name.addresses):
                return name.addresses
        raise socket.gaierror(error.errno, f"the DNS lookup of {host} failed: {cause_of(error)}")

    async def prepare(self, host: str) -> None:
        """Look up a new host name in advance, so that slow DNS doesn't use up the short timeout of a request that is
        not retried.

        A failed lookup raises nothing here; the request reports it. Once a lookup has ended, later calls don't wait.
        """
        with self._lock:
            name = self._names.get(host)
        if name is None or not (name.addresses or name.last.error):
            with suppress(OSError):
                async with asyncio.timeout(_PREPARE_MAX_S):
                    await self.resolve(host)

    def _use(self, host: str) -> _Name:
        """Return the record of `host`, and mark it as the most recently used. The caller holds the lock."""
        if host not in self._names:
            if len(self._names) >= self._names_max:
                idle = next((name for name in self._names.values() if name.lookup is None), None)
                if idle is None:
                    raise TooManyLookups(f"{self._names_max} DNS lookups are already waiting for name servers")
                del self._names[idle.host]
            self._names[host] = _Name(host)
        self._names.move_to_end(host)
        self._names[host].used_at = self._clock()
        return self._names[host]

    def _wait_s(self, name: _Name, lookup: _Lookup) -> float | None:
        """Return how long a caller waits for `lookup`; None means until it ends."""
        if not (self._serves_stale and name.addresses):
            return None
        if name.last.duration_s > FRESH_WAIT_S:
            return 0.0
        return max(0.0, lookup.began_at + FRESH_WAIT_S - self._clock())

    def _start(self, name: _Name, lookup: _Lookup) -> None:
        try:
            unpatched.start_thread(partial(self._look_up, name, lookup))
        except unpatched.InterpreterExiting:
            if name.addresses:
                self._finish(name, lookup, socket.gaierror(socket.EAI_AGAIN, "the program is exiting"))
            else:
                self._look_up(name, lookup)  # this blocks the event loop, but lets an `atexit` handler connect
        except RuntimeError as error:
            self._finish(name, lookup, socket.gaierror(socket.EAI_AGAIN, str(error)))

    def _look_up(self, name: _Name, lookup: _Lookup) -> None:
        outcome: tuple[str, ...] | socket.gaierror
        try:
            outcome = _system_addresses(name.host, self._flags)
        except socket.gaierror as error:
            outcome = error.with_traceback(None)
        except Exception as error:  # such as UnicodeError for a malformed name; the waiters must be woken in any case
            outcome = socket.gaierror(socket.EAI_FAIL, cause_of(error))
        self._finish(name, lookup, outcome)

    def _finish(self, name: _Name, lookup: _Lookup, outcome: tuple[str, ...] | socket.gaierror) -> None:
        """Record the outcome of a lookup, and wake its waiters."""
        now = self._clock()
        with self._lock:
            name.lookup = None
            if isinstance(outcome, socket.gaierror):
                # Even "no such name" keeps the addresses: some systems report unreachable name servers like that.
                name.last = _Result(now, now - lookup.began_at, outcome)
                self.lookup_counts["failed"] += 1
            else:
                name.last = _Result(now, now - lookup.began_at)
                name.addresses = outcome
                self.lookup_counts["slow" if name.last.is_bad else "ok"] += 1
        for waiter in lookup.waiters.copy():
            with suppress(RuntimeError):  # its event loop is closed
                waiter.get_loop().call_soon_threadsafe(waiter.set_result, None)

    def explain(self, host: str | None, error: BaseException) -> str:
        """Return a message on why a connection to `host` failed. A timeout is attributed to DNS if no address of the
        host is known yet.
        """
        with self._lock:
            name = self._names.get(host or "")
        if isinstance(error, TimeoutError) and name is not None and not name.addresses:
            return f"the DNS lookup of {host} got no response in time"
        return cause_of(error)

    def check_names(self) -> dict[str, str]:
        """Return the problem of each name whose lookups are slow or fail, and start those lookups again."""
        now = self._clock()
        problems = {}
        repeated = []
        with self._lock:
            for name in self._names.values():
                if name.last.is_unknown_name and now - name.used_at > REPORT_MAX_S:
                    continue  # such as the name of a removed peer
                if problem := name.describe_problem(now):
                    problems[name.host] = problem
                if name.last.is_bad and name.lookup is None and now - name.last.ended_at >= RECHECK_S:
                    name.lookup = _Lookup(now)
                    repeated.append((name, name.lookup))
        for name, lookup in repeated:
            self._start(name, lookup)
        return problems

    def describe_problem(self) -> str | None:
        """Return an error message for the status that names the hosts whose DNS lookups are slow or fail, or None if
        there are none.
        """
        examples = [f"{host} ({problem})" for host, problem in sorted(self.check_names().items())]
        if not examples:
            return None
        names = ", ".join(examples[:_NAMES_SHOWN_MAX])
        if len(examples) > _NAMES_SHOWN_MAX:
            names += f" and {len(examples) - _NAMES_SHOWN_MAX} more"
        return f"DNS is slow or fails for {names}. Any known addresses stay in use; see the runbook DNSLookupsFailing"

    def reset_after_fork(self) -> None:
        """Forget the running lookups, whose threads exist only in the parent process. The addresses stay."""
        self._lock = unpatched.new_lock()
        for name in self._names.values():
            name.lookup = None


def _system_addresses(host: str, flags: int) -> tuple[str, ...]:
    """Return a host's IP addresses from a blocking system lookup. A link-local IPv6 address ends with its `%scope`."""
    getaddrinfo = unpatched.original("socket", "getaddrinfo")
    addresses = []
    for family, _, _, _, address in getaddrinfo(host, 0, socket.AF_UNSPEC, socket.SOCK_STREAM, 0, flags):
        scope = address[3] if family == socket.AF_INET6 else 0
        addresses.append(f"{address[0]}%{scope}" if scope else address[0])
    return tuple(dict.fromkeys(addresses))


_shared = Resolver()
os.register_at_fork(after_in_child=_shared.reset_after_fork)


def shared_resolver() -> Resolver:
    """Return this process's resolver for the host names that operators configure. Never pass it a host name that a
    tenant has supplied.

    It is shared so that an address that one component has learnt serves all others, and new clients too.
    """
    return _shared
