"""Dispatches a node's incoming messages by type, and holds outgoing messages until the disk commit.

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
        """Send a message to a peer without blocking. It is lost if there is no link."""

    def buffered(self, peer: str) -> int:
        """Return the number of bytes that wait in the send buffer of the link to a peer."""


class Mailbox:
    """The outbox of one node, and the handlers of the message types that this project adds to Raft.

    If `sends` is given, `send_after_commit` and `send_now` drop all other types. This keeps an observer out of
    elections and recovery.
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
        """Pass a message to the handler that is registered for its type. Return False if there is none."""
        handler = self._handlers.get(message["type"])
        if handler is not None:
            handler(peer, message)
        return handler is not None

    # -- out ------------------------------------------------------------------------------------------------------

    def send_after_commit(self, peer: str, message: AnyMessage) -> None:
        """Queue a message until after the tick's disk commit, unless `sends` excludes its type."""
        if self._sends is None or message["type"] in self._sends:
            self.put(peer, message)

    def send_now(self, peer: str, message: AnyMessage) -> None:
        """Send a message at once, unless `sends` excludes its type. It must not depend on anything being durable."""
        if self._sends is None or message["type"] in self._sends:
            self._send(peer, message)

    def put(self, peer: str, message: AnyMessage) -> None:
        """Queue an outgoing message of any type until after the tick's disk commit. A leader's append_entries may leave
        earlier; see `release_appends`.
        """
        self._outbox.append((peer, message))

    def has_appends(self) -> bool:
        """Return whether an append_entries waits in the outbox."""
        return bool(self._outbox) and any(message["type"] == "append_entries" for _, message in self._outbox)

    def release_appends(self) -> None:
        """Send a leader's queued append_entries before its disk commit.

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
        """Send all queued messages. The votes and entries that they confirm must be durable by now."""
        outbox = self._outbox
        self._outbox = []
        for peer, message in outbox:
            self._send(peer, message)

    def _send(self, peer: str, message: AnyMessage) -> None:
        if self._status.is_linked(peer):
            self._network.send(peer, message)
