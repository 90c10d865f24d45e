"""The Raft node's network interface: the open links on which this peer sends, by peer name."""

from __future__ import annotations

from collections.abc import Mapping

from raftreg.config import Limits
from raftreg.links.frames import FrameProtocol


class LinkNetwork:
    """Sends Raft messages on the current link to each peer. The modules that dial and accept connections add and remove
    the links.
    """

    def __init__(self, limits: Limits) -> None:
        self._buffer_bytes_max = limits.transport_buffer_max_bytes
        self._links: dict[str, FrameProtocol] = {}

    def send(self, peer: str, message: Mapping[str, object]) -> None:
        """Send a message to a peer, or break the link if its send buffer is full. Without a link the message is
        lost.
        """
        link = self._links.get(peer)
        if link is not None:
            link.send(message, self._buffer_bytes_max)

    def buffered(self, peer: str) -> int:
        """Return the number of bytes that wait in the send buffer of the link to a peer."""
        link = self._links.get(peer)
        return 0 if link is None else link.buffered

    def link(self, peer: str) -> FrameProtocol | None:
        return self._links.get(peer)

    def add(self, peer: str, link: FrameProtocol) -> None:
        """Send to this peer on `link` from now on."""
        self._links[peer] = link

    def remove(self, peer: str) -> FrameProtocol | None:
        """Stop sending to a peer, and return its link, if any, without closing it."""
        return self._links.pop(peer, None)
