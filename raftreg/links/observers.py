"""A voter's links to observers. Each is one connection that the observer dialled, used in both directions.

An observer may be behind a NAT, and no voter knows its address; a voter knows an observer only while its link is open.
`raftreg.links.voters` checks the hello and then hands the connection to this module.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from raftreg.config import Limits, Timing
from raftreg.links.frames import HELLO_BYTES_MAX, PING, FrameProtocol, HelloAck
from raftreg.links.network import LinkNetwork
from raftreg.raft.clock import now
from raftreg.raft.messages import Message
from raftreg.raft.node import RaftNode

logger = logging.getLogger(__name__)


class ObserverLinks:
    """A voter's connections from observers. `wake` is called when a tick is due."""

    def __init__(
        self, raft: RaftNode, network: LinkNetwork, limits: Limits, timing: Timing, wake: Callable[[], None]
    ) -> None:
        self._raft = raft
        self._network = network
        self._limits = limits
        self._timing = timing
        self._wake = wake
        self._levels: dict[str, int] = {}

    def refusal(self, name: str) -> str | None:
        """Return why an observer with this name may not connect, or None if it may."""
        if name in self._raft.members.effect.members:
            return f"{name} is a voter of this cluster; an observer needs a name of its own"
        others = len(self._levels.keys() - {name})
        if others >= self._limits.observers_max:
            return f"{others} observers are linked to this peer already, the limit is observers_max"
        return None

    def accept(self, name: str, link: FrameProtocol, level: int) -> None:
        """Start serving an observer whose handshake was accepted, and close its previous connection.

        `level` is the highest feature level that the observer supports.
        """
        self._drop(name)
        # The leader may be a voter that the observer doesn't know yet.
        link.send(
            HelloAck(type="hello_ack", members=self._raft.members.encoded()), self._limits.transport_buffer_max_bytes
        )
        link.accept(name, self._on_frame, HELLO_BYTES_MAX)  # the messages of observers are small
        self._network.add(name, link)
        self._levels[name] = level
        link.closed.add_done_callback(lambda _: self._closed(name, link))
        self._raft.link_up(name, observer=True)
        self._wake()

    def _on_frame(self, link: FrameProtocol, message: Message) -> None:
        name = link.peer
        if name is not None and self._network.link(name) is link and message.get("type") != "ping":
            self._raft.receive(name, message)
            self._wake()

    def levels(self) -> dict[str, int]:
        """Return the highest feature level that each connected observer supports."""
        return dict(self._levels)

    def check(self) -> None:
        """Ping links on which nothing was sent, and break links that are silent. Call it once per `tick_s`."""
        at = now()
        for name in list(self._levels):
            link = self._network.link(name)
            if link is None or name in self._raft.members.effect.members:
                self._drop(name)  # a new voter has its name
            elif link.is_silent(at, self._raft.pace.link_silence_s):
                logger.warning("nothing heard from observer %s for %.1f s: link broken", name, at - link.heard_at)
                self._drop(name)
            elif at - link.sent_at > self._timing.link_ping_s:
                self._network.send(name, PING)

    def close(self) -> None:
        """Break all links."""
        for name in list(self._levels):
            self._drop(name)

    def _closed(self, name: str, link: FrameProtocol) -> None:
        if self._network.link(name) is link:
            self._drop(name)

    def _drop(self, name: str) -> None:
        link = self._network.remove(name)
        if self._levels.pop(name, None) is not None and link is not None:
            link.discard_unsent()
            link.abort()
            self._raft.link_down(name)
            self._wake()
