"""The bootstrap queries that a voter with an empty disk exchanges on the Raft port; see `raftreg.raft.founding`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from raftreg.credentials.holder import CertificateHolder
from raftreg.links.frames import HELLO_BYTES_MAX, FrameProtocol, HelloAck
from raftreg.listeners.connections import Connections
from raftreg.raft.founding import Answer, Bootstrap, Empty, Join, Standing, decide, may_bootstrap
from raftreg.raft.messages import Message
from raftreg.service.settings import split_address
from raftreg.service.wait_reason import record_wait
from raftreg.storage.empty_disk import has_permit
from raftreg.storage.program import Program
from raftreg.wan import outgoing
from raftreg.wan.resolver import shared_resolver

logger = logging.getLogger(__name__)

QUESTION = "founding"
_QUERY_TIMEOUT_S = 5.0  # with a TLS handshake, at a busy peer
_PAUSE_S = 0.25


def reply(link: FrameProtocol, answer: Empty | Standing) -> None:
    """Send the response to a bootstrap query, and close the connection."""
    link.finish(msgspec.to_builtins(answer, builtin_types=(bytes,)))


class Founding:
    """Queries the other voters until this voter can decide whether to bootstrap a cluster or to join one.

    `peers` are the Raft addresses of all voters by name, and `waits_for` explains the current wait. An empty cluster
    is bootstrapped only if `data_dir` has a permit.
    """

    def __init__(
        self,
        name: str,
        own: Empty,
        peers: Mapping[str, str],
        holder: CertificateHolder,
        connections: Connections,
        program: Program,
        data_dir: Path,
    ) -> None:
        self._data_dir = data_dir
        self._name = name
        self._own = own
        self.holder = holder
        self.connections = connections
        self._program = program
        self._others = {other: address for other, address in sorted(peers.items()) if other != name}
        self._responded_to_founder = False
        self._accepted: dict[FrameProtocol, None] = {}  # ordered, so that a simulation can be repeated
        self.waits_for = "querying the other peers before bootstrapping or joining"

    async def run(self, listen: tuple[str, int], on_listening: Callable[[], None] = lambda: None) -> Bootstrap | Join:
        """Exchange bootstrap queries with the other voters, and return the decision to bootstrap or to join. No query
        gets a response after that. Raises OSError.
        """
        listener = await self.connections.listen(self._accept, *listen, self.holder.server_context())
        try:
            on_listening()
            while True:
                self._responded_to_founder = False
                answers = await asyncio.gather(*(self._query(*other) for other in self._others.items()))
                by_name = dict(zip(self._others, answers, strict=True))
                decision = decide(self._name, self._own, by_name, self._program, has_permit(self._data_dir))
                if isinstance(decision, str):
                    self._wait_for(decision)
                elif isinstance(decision, Bootstrap) or not self._responded_to_founder:
                    return decision
                await asyncio.sleep(_PAUSE_S)
        finally:
            record_wait(self._data_dir, None)
            listener.close()
            for link in list(self._accepted):
                self.connections.cut(link, "shutdown")

    def _wait_for(self, reason: str) -> None:
        if reason != self.waits_for:
            logger.warning("%s waits to bootstrap or join the cluster: %s", self._name, reason)
            record_wait(self._data_dir, reason)
        self.waits_for = reason

    def _accept(self) -> FrameProtocol:
        link = FrameProtocol(HELLO_BYTES_MAX, self._on_frame)
        self._accepted[link] = None
        asyncio.get_running_loop().call_later(_QUERY_TIMEOUT_S, self._end, link)
        return link

    def _end(self, link: FrameProtocol) -> None:
        self._accepted.pop(link, None)
        self.connections.cut(link, "no_hello")

    def _on_frame(self, link: FrameProtocol, message: Message) -> None:
        if message.get("type") == QUESTION and link.certified_name() is not None:
            self._responded_to_founder |= bool(message.get("may_found"))
            reply(link, self._own)
        else:
            link.finish(
                HelloAck(
                    type="hello_ack", error=f"{self._name} is waiting to bootstrap or join the cluster; see its log"
                )
            )

    async def _query(self, name: str, address: str) -> Answer:
        host, port = split_address(address)
        received: list[Message] = []
        link = FrameProtocol(HELLO_BYTES_MAX, lambda _link, message: received.append(message), name)
        try:
            async with asyncio.timeout(_QUERY_TIMEOUT_S):
                await outgoing.connect(lambda: link, host, port, self.holder.client_context())
                if link.certified_name() != name:
                    return f"the certificate at {address} is not that of {name}"
                link.send({"type": QUESTION, "may_found": may_bootstrap(self._name, self._own)}, HELLO_BYTES_MAX)
                await asyncio.shield(link.closed)
        except (OSError, TimeoutError) as error:
            return f"{address}: {shared_resolver().explain(host, error)}"
        finally:
            link.abort()
        if not received:
            return f"{address}: {link.close_reason()}"
        try:
            answer: Empty | Standing = msgspec.convert(received[0], Empty | Standing)
        except msgspec.ValidationError:
            return (
                f"the response of {address} can't be decoded: check its release, or use `{self._program.name} rejoin`"
            )
        return answer
