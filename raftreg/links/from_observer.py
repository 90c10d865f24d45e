"""An observer's links to the voters. It dials every voter, and one connection carries both directions.

No peer dials an observer, so it may be behind a NAT, and no voter's configuration names it. Frames, hello, pings and
the treatment of broken connections are those of `raftreg.links.voters`.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import ssl
from collections.abc import Callable

from raftreg.config import Limits, Timing, split_address
from raftreg.links.addresses import Addresses
from raftreg.links.frames import PING, FeatureLevels, FrameProtocol, hello_of
from raftreg.links.network import LinkNetwork
from raftreg.links.timeouts import timeout_s
from raftreg.raft.clock import now
from raftreg.raft.messages import Message
from raftreg.raft.node import RaftNode
from raftreg.service.causes import cause_of
from raftreg.wan import outgoing
from raftreg.wan.resolver import shared_resolver

logger = logging.getLogger(__name__)

# For TCP, TLS and hello. `Pace.extra_s` adds the round trips that the last link to a leader has measured.
_DIAL_TIMEOUT_S = 3.0
# Long enough that many refused observers cost the voters nothing that matters.
_DIAL_RETRY_S = 0.5


class VoterLinks:
    """An observer's connections to all voters. `wake` is called when a tick is due."""

    def __init__(
        self,
        raft: RaftNode,
        network: LinkNetwork,
        addresses: Addresses,
        *,
        client_ssl: ssl.SSLContext,
        levels: FeatureLevels,
        limits: Limits,
        timing: Timing,
        wake: Callable[[], None],
    ) -> None:
        self._raft = raft
        self._network = network
        self._levels = levels
        self._addresses = addresses
        self._client_ssl = client_ssl
        self._limits = limits
        self._timing = timing
        self._wake = wake
        self._refusals: dict[str, str] = {}
        self._dialled: dict[str, tuple[tuple[str, ...], asyncio.Task[None]]] = {}

    async def start(self) -> None:
        """Start connecting to the voters in the background."""
        self._follow_members()

    def _follow_members(self) -> None:
        """Keep one dialling task for each voter and learner, at its current addresses."""
        wanted = self._addresses.raft()
        for voter, (addresses, task) in list(self._dialled.items()):
            if wanted.get(voter) != addresses:
                task.cancel()
                del self._dialled[voter]
                self._refusals.pop(voter, None)
                self._drop(voter)
        for voter, addresses in wanted.items():
            if voter not in self._dialled:
                dialling = self._dial_forever(voter, addresses)
                self._dialled[voter] = addresses, asyncio.get_running_loop().create_task(dialling, name=f"dial-{voter}")

    async def close(self) -> None:
        """Stop dialling and break every link."""
        tasks = [task for _, task in self._dialled.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for voter in self._dialled:
            self._drop(voter)

    def refusals(self) -> dict[str, str]:
        """Return, by voter, why the handshake with it last failed. A successful handshake clears the entry."""
        return dict(self._refusals)

    def levels(self) -> dict[str, int]:
        """Return an empty mapping, because voters don't report their feature levels to an observer."""
        return {}

    def check(self) -> None:
        """Ping links on which nothing was sent, and break links that are silent. Call it once per `tick_s`."""
        at = now()
        self._follow_members()
        for voter in self._dialled:
            link = self._network.link(voter)
            if link is None:
                continue
            if voter == self._raft.core.leader:
                self._follow_leader(link, at)
            if link.is_silent(at, self._raft.pace.link_silence_s):
                logger.warning("nothing heard from %s for %.1f s: link broken", voter, at - link.heard_at)
                self._drop(voter)
            elif at - link.sent_at > self._timing.link_ping_s:
                self._network.send(voter, PING)

    def _follow_leader(self, link: FrameProtocol, at: float) -> None:
        """Keep this observer from treating the leader as lost while a slow link delays its heartbeats. A partly
        received frame counts as a heartbeat. A ping doesn't, since a former leader sends pings too.
        """
        self._raft.pace.follow_path(link.stall_s())
        if link.is_receiving_frame(at):
            self._raft.status.heard_leader()

    # -- dialling -------------------------------------------------------------------------------------------------

    async def _dial_forever(self, voter: str, addresses: tuple[str, ...]) -> None:
        timeouts = 0
        for address in itertools.cycle(addresses):
            try:
                async with asyncio.timeout(timeout_s(_DIAL_TIMEOUT_S, timeouts) + self._raft.pace.extra_s):
                    link = await self._dial(voter, address)
            except ssl.SSLError as error:
                self._record_refusal(voter, cause_of(error))
            except (OSError, TimeoutError) as error:
                if isinstance(error, TimeoutError):
                    timeouts += 1
                cause = shared_resolver().explain(split_address(address)[0], error)
                logger.info("no link to %s at %s: %s", voter, address, cause)
            except Exception:
                logger.exception("connecting to voter %s failed; retrying", voter)
            else:
                timeouts = 0
                await link.closed
            await asyncio.sleep(_DIAL_RETRY_S)

    async def _dial(self, voter: str, address: str) -> FrameProtocol:
        """Connect to a voter, perform the handshake and return the connection. After a refusal it is already closed."""
        host, port = split_address(address)
        answered: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def on_answer(link: FrameProtocol, answer: Message) -> None:
            # Handle it at once: the frames that follow in the same read are already Raft messages.
            self._on_hello_ack(voter, link, answer)
            if not answered.done():
                answered.set_result(None)

        link = await outgoing.connect(
            lambda: FrameProtocol(self._limits.frame_bytes_max, on_answer, voter), host, port, self._client_ssl
        )
        try:
            if link.certified_name() != voter:
                self._abort_refused(voter, link, f"the certificate at {address} is not that of {voter}")
            link.send(hello_of(self._raft, self._levels, ""), self._limits.transport_buffer_max_bytes)
            await asyncio.wait({answered, link.closed}, return_when=asyncio.FIRST_COMPLETED)
            if not answered.done() and link.certified_name() == voter:
                self._abort_refused(voter, link, link.close_reason())
        except BaseException:
            link.abort()
            raise
        return link

    def _on_hello_ack(self, voter: str, link: FrameProtocol, answer: Message) -> None:
        if answer.get("type") != "hello_ack" or answer.get("error"):
            self._abort_refused(
                voter, link, str(answer.get("error", "it sent an unexpected response to the Raft handshake"))
            )
            return
        self._refusals.pop(voter, None)
        self._raft.membership_changes.adopt_committed(answer.get("members"))
        link.accept(voter, self._on_frame, self._limits.frame_bytes_max)
        self._network.add(voter, link)
        link.closed.add_done_callback(lambda _: self._closed(voter, link))
        self._raft.link_up(voter)
        self._wake()

    def _abort_refused(self, voter: str, link: FrameProtocol, why: str) -> None:
        self._record_refusal(voter, why)
        link.abort()

    def _record_refusal(self, voter: str, why: str) -> None:
        logger.warning("no link to %s: %s", voter, why)
        self._refusals[voter] = why

    def _on_frame(self, link: FrameProtocol, message: Message) -> None:
        voter = link.peer
        if voter is not None and self._network.link(voter) is link and message.get("type") != "ping":
            self._raft.receive(voter, message)
            self._wake()

    def _closed(self, voter: str, link: FrameProtocol) -> None:
        if self._network.link(voter) is link:
            self._drop(voter)

    def _drop(self, voter: str) -> None:
        link = self._network.remove(voter)
        if link is not None:
            link.discard_unsent()
            link.abort()
            self._raft.link_down(voter)
            self._wake()
