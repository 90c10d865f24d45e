"""Messages in and out: who handles which type, and the outbox that is released after the durable commit.

The messages of Raft itself go through `raftreg.raft.transport`. Every other type belongs to one part of the node, which
registers its handler here.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Protocol

from raftreg.raft.messages import Message
from raftreg.raft.status import Status

AnyMessage = Mapping[str, object]


class Network(Protocol):
    """The links to the other peers, by name."""

    def send(self, peer: str, message: AnyMessage) -> None:
        """Never blocks; the message is lost when there is no link."""

    def buffered(self, peer: str) -> int:
        """Bytes that were sent and have not left yet."""


class Mailbox:
    """The outbox of one node, and the handlers of its own message types.

    With `sends`, messages of other types than these are dropped: an observer has no part in elections and promises.
    """

    def __init__(self, network: Network, status: Status, sends: Collection[str] | None = None) -> None:
        self._network = network
        self._status = status
        self._sends = sends
        self._outbox: list[tuple[str, AnyMessage]] = []
        self._handlers: dict[str, Callable[[str, Any], None]] = {}

    def register(self, kind: str, handler: Callable[[str, Any], None]) -> None:
        """Call `handler(peer, message)` for every message of this type. Its fields are checked before."""
        assert kind not in self._handlers, f"two handlers for {kind}"
        self._handlers[kind] = handler

    def handle(self, peer: str, message: Message) -> bool:
        """Whether a part of the node has registered this type and was given the message."""
        handler = self._handlers.get(message["type"])
        if handler is not None:
            handler(peer, message)
        return handler is not None

    # -- out ------------------------------------------------------------------------------------------------------

    def say(self, peer: str, message: AnyMessage) -> None:
        """Send a message of this node's own types after the next commit."""
        if self._sends is None or message["type"] in self._sends:
            self.put(peer, message)

    def say_now(self, peer: str, message: AnyMessage) -> None:
        """Send a message that promises nothing, before the next commit."""
        if self._sends is None or message["type"] in self._sends:
            self._send(peer, message)

    def put(self, peer: str, message: AnyMessage) -> None:
        """Send a message of any type after the next commit."""
        self._outbox.append((peer, message))

    def has_appends(self) -> bool:
        """Whether an append_entries waits in the outbox."""
        return bool(self._outbox) and any(message["type"] == "append_entries" for _, message in self._outbox)

    def release_appends(self) -> None:
        """Send the append_entries of a leader.

        They promise nothing about its own disk, so they may leave before its commit: followers write while it does.
        Their acknowledgements are counted in a later tick, when its own copy is durable.
        """
        kept: list[tuple[str, AnyMessage]] = []
        for peer, message in self._outbox:
            if message["type"] == "append_entries":
                self._send(peer, message)
            else:
                kept.append((peer, message))
        self._outbox = kept

    def release(self) -> None:
        """Send all messages. What they promise must be durable by now."""
        outbox = self._outbox
        self._outbox = []
        for peer, message in outbox:
            self._send(peer, message)

    def _send(self, peer: str, message: AnyMessage) -> None:
        if self._status.is_linked(peer):
            self._network.send(peer, message)
