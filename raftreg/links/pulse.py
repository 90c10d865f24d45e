"""The pulse: keepalives that a thread sends to the other voters while the event loop is too busy for a Raft tick.

With hundreds of transfers at a gateway, or many draining zones at the registry, one iteration of the event loop can
take longer than an election timeout. The thread has a connection of its own to each linked voter. A process that is
paused, dead or partitioned has no pulse, and is replaced as quickly as without one.

A pulse only postpones timeouts. It acknowledges nothing and confirms no read, so safety does not depend on it.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import threading
from collections.abc import Callable

from raftreg.config import split_address
from raftreg.links.frames import HELLO_BYTES_MAX, FrameProtocol
from raftreg.raft.messages import Busy
from raftreg.service.causes import cause_of
from raftreg.wan import outgoing

logger = logging.getLogger(__name__)

PULSE = "pulse"
"""The type of the first frame on a keepalive connection. The frame is repeated so that firewalls keep an idle
connection open.
"""
_REPEAT_S = 10.0
_DIAL_MAX_S = 10.0
_DIAL_RETRY_S = 0.2
_BUFFER_BYTES_MAX = 64 << 10
# The least CPU time between two pulses that counts as computing. A process whose event loop hangs uses less.
_COMPUTING_MIN_S = 0.001
# With a smaller share of a core, a leader hardly serves, and an election is quicker than its own transfer.
_CPU_SHARE_MIN = 0.04
# The same, if a quick voter could take over. On an evenly overloaded machine, a leader whose followers still seem quick
# gets more than this.
_CPU_SHARE_MIN_IF_REPLACEABLE = 0.08


class CpuMeter:
    """Distinguishes a busy event loop from one that hangs or is starved, by the CPU time that its process gets."""

    def __init__(self) -> None:
        self._last_cpu_s = 0.0
        self._stall_began_at = 0.0
        self._cpu_before_stall_s = 0.0
        self.is_computing = False
        self.is_replaceable = False
        """Whether this process is a leader that a faster voter could replace. It then counts as starved at a larger
        share of a core, so that its keepalives don't prevent an election. Any thread may set it.
        """

    def sample(self, at: float, cpu_s: float, *, is_stalled: bool) -> None:
        """Update `is_computing`: whether this process gets CPU time, and so is busy rather than hung or starved. `at`
        is the monotonic clock, and `cpu_s` the CPU clock. Call it once per keepalive period.
        """
        if not is_stalled:
            self._stall_began_at = at
            self._cpu_before_stall_s = cpu_s
        share_min = _CPU_SHARE_MIN_IF_REPLACEABLE if self.is_replaceable else _CPU_SHARE_MIN
        is_starved = cpu_s - self._cpu_before_stall_s < share_min * (at - self._stall_began_at)
        self.is_computing = cpu_s - self._last_cpu_s >= _COMPUTING_MIN_S and not is_starved
        self._last_cpu_s = cpu_s


class Pulse:
    """A thread that sends keepalives to the other voters on separate connections.

    Every `period_s` it calls `report` and sends the result, unless that is None. Call the public methods from the main
    event loop.
    """

    def __init__(self, tls: ssl.SSLContext, period_s: float, report: Callable[[], Busy | None]) -> None:
        self._tls = tls
        self._period_s = period_s
        self._report = report
        # Name and address for each open link. The thread reads it, so it is replaced and never changed.
        self._targets: dict[FrameProtocol, tuple[str, str]] = {}
        self._is_stopped = False

    def start(self) -> None:
        threading.Thread(target=lambda: asyncio.run(self._run()), name="pulse", daemon=True).start()

    def stop(self) -> None:
        """Signal the keepalive thread to end, which it does within one period."""
        self._is_stopped = True

    def add_target(self, link: FrameProtocol, name: str, address: str) -> None:
        """Maintain a keepalive connection to a voter for as long as its Raft `link` is open."""
        self._targets = self._targets | {link: (name, address)}
        link.closed.add_done_callback(lambda _: self._forget(link))

    def _forget(self, ended: FrameProtocol) -> None:
        self._targets = {link: target for link, target in self._targets.items() if link is not ended}

    # -- in the thread --------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        dialling: dict[FrameProtocol, asyncio.Task[None]] = {}
        connections: set[FrameProtocol] = set()
        while not self._is_stopped:
            targets = self._targets
            for link in dialling.keys() - targets.keys():
                dialling.pop(link).cancel()
            for link in targets.keys() - dialling.keys():
                dialling[link] = asyncio.create_task(self._dial_forever(*targets[link], connections))
            if (report := self._report()) is not None:
                for connection in connections:
                    connection.send(report, _BUFFER_BYTES_MAX)
            await asyncio.sleep(self._period_s)

    async def _dial_forever(self, name: str, address: str, connections: set[FrameProtocol]) -> None:
        while True:
            try:
                async with asyncio.timeout(_DIAL_MAX_S):
                    connection = await outgoing.connect(
                        lambda: FrameProtocol(HELLO_BYTES_MAX, lambda *_: None, name),
                        *split_address(address),
                        self._tls,
                    )
            except OSError as error:  # includes TimeoutError
                logger.info("cannot open the keepalive connection to %s at %s: %s", name, address, cause_of(error))
            except Exception:
                logger.exception("opening the keepalive connection to %s failed; retrying", name)
            else:
                try:
                    while not connection.closed.done() and connection.certified_name() == name:
                        connection.send({"type": PULSE}, _BUFFER_BYTES_MAX)
                        connections.add(connection)
                        await asyncio.wait([connection.closed], timeout=_REPEAT_S)
                finally:
                    connections.discard(connection)
                    connection.abort()
            await asyncio.sleep(_DIAL_RETRY_S)
