"""Links between voters: mutual TLS, length-prefixed msgpack frames, one first-in-first-out connection per direction.

The name of the other end is that in its certificate, never its address, so that a link may run through a proxy. A voter
dials every other voter and sends only on that connection; it receives on the connections that it has accepted. A newly
accepted connection of a voter closes the older one before its first frame is handled, since a proxy may still hold old
bytes. A message is sent at most once: what a broken connection held is lost.

Observers dial as well, and use their connection in both directions; see `raftreg.links.observers`.

The membership may change while this peer runs (`raftreg.raft.membership`). The links follow it, and peers send each
other the committed membership. A removed peer learns of its removal when it dials.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import ssl
from collections.abc import Callable
from dataclasses import dataclass

from raftreg.config import Limits, Timing, split_address
from raftreg.links.addresses import Addresses
from raftreg.links.founding import QUESTION, reply
from raftreg.links.frames import (
    HELLO_BYTES_MAX,
    OBSERVER,
    PING,
    PROTOCOL,
    FeatureLevels,
    FrameProtocol,
    HelloAck,
    hello_of,
)
from raftreg.links.network import LinkNetwork
from raftreg.links.observers import ObserverLinks
from raftreg.links.pulse import PULSE, Pulse
from raftreg.links.timeouts import non_voter_silence_s, timeout_s
from raftreg.listeners.accepting import Listener
from raftreg.listeners.connections import Connections
from raftreg.raft.clock import now
from raftreg.raft.founding import Standing
from raftreg.raft.membership import Membership
from raftreg.raft.messages import NUMBER_MAX, Message, encode_frame
from raftreg.raft.node import RaftNode
from raftreg.raft.positions import Hello, has_forgotten
from raftreg.raft.voter_set import objection
from raftreg.service.causes import cause_of
from raftreg.storage.records import Position
from raftreg.wan import outgoing
from raftreg.wan.resolver import shared_resolver

logger = logging.getLogger(__name__)

_DIAL_TIMEOUT_S = 1.0
_DIAL_RETRY_S = 0.1
_HELLO_TIMEOUT_S = 2.0  # from the accept to the hello, TLS included; see `_expect_hello`
# Between nearby voters, compression would only delay commits. The queue of a narrow link counts into its round trip.
_COMPRESSED_FROM_ROUND_TRIP_S = 0.1
_REMOVED = (
    "{name} was removed from the {program.whole}. Delete its directory; `{program.name} peer add` can make a new peer "
    "of that name"
)


@dataclass
class _Peer:
    """The state of the connections to another voter or learner.

    `up` is whether the Raft node was notified that both directions are open. `unreachable` is why the last attempt to
    connect failed. `level` is the highest feature level that the peer supports.
    """

    inbound: FrameProtocol | None = None
    up: bool = False
    refusal: str | None = None
    unreachable: str | None = None
    level: int = 1
    addresses: tuple[str, ...] = ()
    dialling: asyncio.Task[None] | None = None
    pulse: FrameProtocol | None = None
    alive_at: float = float("-inf")  # time of its last bytes or pulse, moved forward by this peer's own stalls


class PeerLinks:
    """Dials, accepts and monitors a voter's connections to the other peers.

    `wake` is called when a tick is due. `standing(name)` returns the response to the bootstrap query of a voter with an
    empty disk.
    """

    def __init__(
        self,
        raft: RaftNode,
        network: LinkNetwork,
        addresses: Addresses,
        listen: str,
        *,
        client_ssl: ssl.SSLContext,
        server_ssl: ssl.SSLContext,
        connections: Connections,
        levels: FeatureLevels,
        limits: Limits,
        timing: Timing,
        wake: Callable[[], None],
        pulse: Pulse | None = None,
        standing: Callable[[str], Standing] | None = None,
    ) -> None:
        self._pulse = pulse
        self._stalled_s = 0.0
        self._standing = standing
        self._raft = raft
        self._network = network
        self._levels = levels
        self._addresses = addresses
        self._listen = listen
        self._program = raft.store.program
        self._client_ssl = client_ssl
        self._server_ssl = server_ssl
        self._connections = connections
        self._limits = limits
        self._timing = timing
        self._wake = wake
        self._peers: dict[str, _Peer] = {}
        self.removed: str | None = None
        """Another peer's message that this peer was removed from the cluster and must stop, or None."""
        self.newer_epoch_at: str | None = None
        """The name of a voter in a newer epoch that has refused this peer's handshake, or None."""
        self._observers = ObserverLinks(raft, network, limits, timing, wake)
        self._followed: tuple[Membership, Membership] | None = None
        self._server: Listener | None = None
        self._without_hello: dict[FrameProtocol, None] = {}

    async def start(self) -> None:
        """Listen on the Raft port, and start connecting to the other peers."""
        host, port = split_address(self._listen)
        self._server = await self._connections.listen(self._accept, host, port, self._server_ssl)
        self._follow_members()

    def _follow_members(self) -> None:
        """Update the connections after a membership change: dial new addresses and drop removed peers. A removed peer
        learns of its removal when it dials again.
        """
        members = self._raft.members
        if self._followed is not None and self._followed == (members.effect, members.committed):
            return
        self._followed = members.effect, members.committed
        wanted = self._addresses.raft()
        for name, peer in list(self._peers.items()):
            # Its name may have been given to another machine at the same address.
            removed = peer.inbound is not None and members.committed.has_removed(
                name, peer.inbound.certified_incarnation()
            )
            if removed or name not in wanted or wanted[name] != peer.addresses:
                self._forget(name)
        for name, addresses in wanted.items():
            self._ensure_peer(name, addresses)

    def _ensure_peer(self, name: str, addresses: tuple[str, ...]) -> None:
        if name not in self._peers:
            self._peers[name] = peer = _Peer(addresses=addresses)
            if addresses:
                peer.dialling = asyncio.get_running_loop().create_task(self._dial_forever(name), name=f"dial-{name}")

    def _dial_back(self, name: str, hello: Message) -> None:
        """Make sure that a peer which has connected is dialled back. Prefer the address in its hello if it knows a
        later membership than this peer.
        """
        known = self._peers[name].addresses if name in self._peers else ()
        announced = hello["address"] if hello["members_index"] > self._raft.members.effect.index else ""
        if announced and announced not in known:
            known = (announced, *known)
            if name in self._peers:
                self._forget(name)
        self._ensure_peer(name, known)

    def _forget(self, name: str) -> None:
        self._drop(name)
        dialling = self._peers.pop(name).dialling
        if dialling is not None:
            dialling.cancel()

    def _accept(self) -> FrameProtocol:
        """Create the protocol for an incoming connection, and start the timeout for its handshake."""
        link = FrameProtocol(HELLO_BYTES_MAX, self._on_inbound)
        self._without_hello[link] = None
        asyncio.get_running_loop().call_later(
            _HELLO_TIMEOUT_S + self._raft.pace.extra_s, self._expect_hello, link, now()
        )
        return link

    def _expect_hello(self, link: FrameProtocol, accepted_at: float) -> None:
        """Close a connection that has sent no hello in time. Wait longer if the TLS handshake or a long round trip may
        explain the delay.
        """
        if link not in self._without_hello:
            return
        allowed_s = self._limits.connection_handshake_max_s if link.transport is None else 2 * link.stall_s()
        if now() - accepted_at < allowed_s:
            asyncio.get_running_loop().call_later(_HELLO_TIMEOUT_S, self._expect_hello, link, accepted_at)
        else:
            del self._without_hello[link]
            self._connections.cut(link, "no_hello")

    async def close(self) -> None:
        """Stop dialling and listening, and break every link."""
        tasks = [peer.dialling for peer in self._peers.values() if peer.dialling is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._server is not None:
            self._server.close()
        for name, peer in self._peers.items():
            for link in (peer.inbound, peer.pulse, self._network.link(name)):
                if link is not None:
                    link.abort()
        self._observers.close()
        for link in self._without_hello:
            self._connections.cut(link, "shutdown")

    def refusals(self) -> dict[str, str]:
        """Return, by peer, why the handshake with it last failed. A successful handshake clears the entry."""
        return {name: peer.refusal for name, peer in self._peers.items() if peer.refusal}

    def unreachable(self, name: str) -> str | None:
        """Return the address and error of the last failed attempt to connect to a peer. Return None if it is reachable
        or unknown.
        """
        return self._peers[name].unreachable if name in self._peers else None

    def levels(self) -> dict[str, int]:
        """Return the highest feature level that each connected peer supports, observers included."""
        voters = {name: peer.level for name, peer in self._peers.items() if peer.up}
        return voters | self._observers.levels()

    def check(self) -> None:
        """Ping links on which nothing was sent, and break links that are silent. Call it once per `tick_s`."""
        at = now()
        stalled_before_s = self._stalled_s
        self._stalled_s = self._raft.stalls.total_s
        self._follow_members()
        self._observers.check()
        for name, peer in self._peers.items():
            outbound = self._network.link(name)
            if not peer.up or outbound is None or peer.inbound is None:
                continue
            # Bytes count, not frames: a large frame may take longer to arrive.
            peer.inbound.poll_progress(at)
            peer.alive_at = min(at, max(peer.alive_at, peer.inbound.heard_at) + self._stalled_s - stalled_before_s)
            silent_s = at - peer.alive_at
            if silent_s > self._raft.pace.link_silence_s and silent_s > self._path_silence_s(name, outbound):
                logger.warning("nothing heard from %s for %.1f s: link broken", name, silent_s)
                outbound.discard_unsent()
                self._drop(name)
            elif at - outbound.sent_at > self._timing.link_ping_s:
                self._network.send(name, PING)

    def _path_silence_s(self, name: str, link: FrameProtocol) -> float:
        """Return how many seconds the link to a voter or learner may be silent, given its round-trip time."""
        learners = self._raft.members.effect.learners
        if name in learners or self._raft.name in learners:
            return non_voter_silence_s(link.stall_s())
        return link.stall_s()

    def _drop(self, name: str) -> None:
        peer = self._peers[name]
        for link in (peer.inbound, peer.pulse, self._network.remove(name)):
            if link is not None:
                link.abort()
        peer.inbound = None
        self._update(name)

    def _update(self, name: str) -> None:
        peer = self._peers[name]
        up = peer.inbound is not None and self._network.link(name) is not None
        if up != peer.up:
            peer.up = up
            if up:
                peer.alive_at = now()  # the inbound connection was silent while it waited for the outbound one
                self._raft.link_up(name)
            else:
                self._raft.link_down(name)
            self._wake()

    # -- outbound -------------------------------------------------------------------------------------------------

    async def _dial_forever(self, name: str) -> None:
        timeouts = 0
        stall_s = 0.0
        for address in itertools.cycle(self._peers[name].addresses):
            try:
                dial_timeout_s = max(timeout_s(_DIAL_TIMEOUT_S, timeouts), stall_s) + self._raft.pace.extra_s
                async with asyncio.timeout(dial_timeout_s):
                    link = await self._dial(name, address)
            except ssl.SSLError as error:
                self._record_refusal(name, cause_of(error))
            except (OSError, TimeoutError) as error:
                if isinstance(error, TimeoutError):
                    timeouts += 1
                cause = shared_resolver().explain(split_address(address)[0], error)
                if address == self._peers[name].addresses[0]:  # the others are its former addresses
                    self._peers[name].unreachable = f"{address}: {cause}"
                    if isinstance(error, ConnectionRefusedError) and self._peers[name].inbound is None:
                        self._raft.elections.process_ended(name)
                        self._wake()
                logger.info("no link to %s at %s: %s", name, address, cause)
            except Exception:
                logger.exception("connecting to peer %s failed; retrying", name)
            else:
                timeouts = 0
                self._peers[name].unreachable = None
                if link is not None:
                    stall_s = link.stall_s()
                    await self._serve_outbound(name, link)
            await asyncio.sleep(_DIAL_RETRY_S)

    async def _serve_outbound(self, name: str, link: FrameProtocol) -> None:
        self._network.add(name, link)
        self._update(name)
        try:
            await link.closed
        finally:
            if self._network.link(name) is link:
                self._network.remove(name)
                self._update(name)
            link.abort()

    async def _dial(self, name: str, address: str) -> FrameProtocol | None:
        host, port = split_address(address)
        answered: asyncio.Future[Message] = asyncio.get_running_loop().create_future()

        def on_frame(_link: FrameProtocol, message: Message) -> None:
            if not answered.done():
                answered.set_result(message)

        link = await outgoing.connect(
            lambda: FrameProtocol(self._limits.frame_bytes_max, on_frame, name), host, port, self._client_ssl
        )
        try:
            if link.certified_name() != name:
                self._abort_refused(name, link, f"the certificate at {address} is not that of {name}")
                return None
            if self._raft.members.committed.has_removed(name, link.certified_incarnation()):
                self._abort_refused(
                    name, link, f"the peer at {address} has the certificate of a former {name} that was removed"
                )
                return None
            assert link.transport is not None
            link.transport.write(encode_frame(hello_of(self._raft, self._levels, self._addresses.logged())))
            await asyncio.wait({answered, link.closed}, return_when=asyncio.FIRST_COMPLETED)
            if not answered.done():
                self._abort_refused(name, link, link.close_reason())
                return None
            if self._pulse is not None and answered.result().get("takes_pulse"):
                self._pulse.add_target(link, name, address)
            return self._on_hello_ack(name, link, answered.result())
        except BaseException:
            link.abort()
            raise

    def _on_hello_ack(self, name: str, link: FrameProtocol, answer: Message) -> FrameProtocol | None:
        if answer.get("error"):
            self._abort_refused(name, link, str(answer["error"]))
            if answer.get("removed"):
                self.removed = str(answer["error"])
            epoch = answer.get("epoch")
            if type(epoch) is int and epoch > self._raft.store.identity.epoch:
                self.newer_epoch_at = name
            return None
        if (remembered := answer.get("remembered")) is not None:
            # Decided here, by what the disk holds now: the other voter may know more than this peer had when it sent
            # hello.
            if not has_forgotten(Position(*remembered), self._raft.hellos.own()):
                self._abort_refused(
                    name, link, f"{name} knows a newer log position of this peer than the handshake had; retrying"
                )
                return None
            self._raft.begin_recovery(f"{name} remembers that this peer acknowledged more than its disk holds")
            self._wake()
            self._abort_refused(name, link, "dialling again as a recovering voter")
            return None
        self._raft.membership_changes.adopt_committed(answer.get("members"))
        self._peers[name].refusal = None
        if answer.get("takes_zstd"):
            link.compress(_COMPRESSED_FROM_ROUND_TRIP_S)
        return link

    def _abort_refused(self, name: str, link: FrameProtocol, why: str) -> None:
        self._record_refusal(name, why)
        link.abort()

    def _record_refusal(self, name: str, why: str) -> None:
        logger.warning("no link to %s: %s", name, why)
        self._peers[name].refusal = why

    # -- inbound --------------------------------------------------------------------------------------------------

    def _on_inbound(self, link: FrameProtocol, message: Message) -> None:
        if link.peer is None:
            if message.get("type") == QUESTION and self._standing and (name := link.certified_name()):
                reply(link, self._standing(name))
            elif message.get("type") == PULSE:
                self._accept_pulse(link, message)
            else:
                self._on_hello(link, message)
            return
        peer = self._peers.get(link.peer)
        if peer is None or peer.inbound is not link:
            return
        if message.get("type") != "ping":
            self._raft.receive(link.peer, message)
            self._wake()

    def _accept_pulse(self, link: FrameProtocol, _message: Message) -> None:
        """Accept a keepalive connection, but only from the same machine as the peer's accepted Raft connection."""
        name = link.certified_name() or ""
        peer = self._peers.get(name)
        if peer is None or peer.inbound is None or peer.inbound.certified_incarnation() != link.certified_incarnation():
            link.abort()
            return
        self._without_hello.pop(link, None)
        self._connections.keep(link)
        link.accept(name, self._on_pulse, HELLO_BYTES_MAX)
        older = peer.pulse
        peer.pulse = link
        if older is not None:
            older.abort()

    def _on_pulse(self, link: FrameProtocol, message: Message) -> None:
        """Handle the keepalive of a busy peer. Ignore it once the peer's Raft link has been silent for `turn_max_s`:
        that link may be broken, or the peer's event loop may hang.
        """
        name = link.peer or ""
        peer = self._peers.get(name)
        if peer is None or peer.inbound is None or message.get("type") != "busy":
            return
        if peer.up and now() - peer.inbound.heard_at < self._timing.turn_max_s:
            peer.alive_at = now()
            self._raft.receive(name, message)

    def _on_hello(self, link: FrameProtocol, hello: Message) -> None:
        observer = link.certified_name(OBSERVER)
        name = link.certified_name() if observer is None else observer
        error = self._objection(name, observer, hello)
        removed = False
        if error is None and observer is None and name is not None:
            removed = self._is_removed(name, link)
            if not removed:
                # A peer that was unreachable, or has lost its disk, may know none of the current voters.
                self._raft.membership_changes.adopt_committed(hello.get("members"))
                removed = self._is_removed(name, link)
            error = _REMOVED.format(name=name, program=self._program) if removed else self._non_member_error(name)
        if error is not None or name is None:
            logger.warning("Raft handshake of %s refused: %s", name or "an unknown peer", error)
            refusal = HelloAck(type="hello_ack", error=error, removed=removed)
            identity = self._raft.store.identity
            if hello.get("cluster_id") == identity.cluster_id:
                refusal["epoch"] = identity.epoch
            link.finish(refusal)
            return
        self._without_hello.pop(link, None)
        self._connections.keep(link)
        if observer is not None:
            self._observers.accept(observer, link, hello["level"])
            if hello.get("takes_zstd"):
                link.compress()
            return
        if not self._raft.greet(name, _parse_hello(hello)):
            link.finish(HelloAck(type="hello_ack", remembered=self._raft.positions.remembered(name)))
            return
        assert link.transport is not None
        link.transport.write(
            encode_frame(
                HelloAck(type="hello_ack", members=self._raft.members.encoded(), takes_pulse=True, takes_zstd=True)
            )
        )
        self._dial_back(name, hello)
        self._close_older(name)
        link.accept(name, self._on_inbound, self._limits.frame_bytes_max)
        self._peers[name].inbound = link
        self._peers[name].level = hello["level"]
        link.closed.add_done_callback(lambda _: self._inbound_closed(name, link))
        self._update(name)

    def _is_removed(self, name: str, link: FrameProtocol) -> bool:
        """Return whether the connecting peer was removed. This uses its certificate and our committed membership, since
        a removed peer's own claims can't be trusted.
        """
        return self._raft.members.committed.has_removed(name, link.certified_incarnation())

    def _close_older(self, name: str) -> None:
        """Close a voter's previous inbound connection and drop its unhandled messages, before the new one is served."""
        older = self._peers[name].inbound
        self._peers[name].inbound = None
        self._update(name)
        if older is not None:
            older.abort()

    def _inbound_closed(self, name: str, link: FrameProtocol) -> None:
        if name in self._peers and self._peers[name].inbound is link:
            self._peers[name].inbound = None
            self._update(name)

    def _objection(self, name: str | None, observer: str | None, hello: Message) -> str | None:
        """Return why a connecting peer's handshake (hello) must be refused, or None. The caller checks whether the
        sender is a member.
        """
        identity = self._raft.store.identity
        if name is None or hello.get("type") != "hello":
            return "a Raft connection needs a peer's certificate and must begin with a hello message"
        if observer is not None and (refusal := self._observers.refusal(observer)):
            return refusal
        if hello.get("protocol") != PROTOCOL:
            return f"it speaks protocol {hello.get('protocol')}, this release speaks {PROTOCOL}"
        if hello.get("cluster_id") != identity.cluster_id:
            return f"{name} belongs to cluster {hello.get('cluster_id')}, {identity.peer} to {identity.cluster_id}"
        if hello.get("epoch") != identity.epoch:
            return (
                f"{name} is in epoch {hello.get('epoch')}, {identity.peer} in {identity.epoch}: the one in the lower "
                f"epoch needs `{self._program.name} rejoin --replace`"
            )
        if (different := objection(identity, hello)) is not None:
            return different
        if not _is_complete(hello):
            return "its hello message is incomplete or malformed"
        return self._feature_level_error(hello)

    def _non_member_error(self, name: str) -> str | None:
        """Return the error message for a peer that is not a known voter or learner, or None if it is one."""
        if name in self._raft.members.effect.members or name in self._peers:
            return None
        return f"{name} is not a voter of this cluster; `{self._program.name} peer add` makes it one"

    def _feature_level_error(self, hello: Message) -> str | None:
        """Return an error message if the feature level in a hello is too low to read this cluster's data, or else
        None.
        """
        needed = self._levels.needed()
        if hello["level"] >= needed:
            return None
        return (
            f"it supports feature level {hello['level']}, the {self._program.whole} has level {needed}: start a newer "
            "release there"
        )


def _is_complete(hello: Message) -> bool:
    recovered = hello.get("recovered")
    names = ("level", "term", "last_index", "last_log_term", "incarnation", "members_index")
    numbers = [hello.get(name) for name in names]
    if isinstance(recovered, list):
        numbers += recovered
    return (
        isinstance(hello.get("store_id"), str)
        and isinstance(hello.get("address"), str)
        and isinstance(hello.get("recovering"), bool)
        and (recovered is None or (isinstance(recovered, list) and len(recovered) == 2))
        and all(type(number) is int and 0 <= number < NUMBER_MAX for number in numbers)
    )


def _parse_hello(hello: Message) -> Hello:
    recovered = hello["recovered"]
    return Hello(
        hello["store_id"],
        hello["term"],
        hello["last_index"],
        hello["recovering"],
        (recovered[0], recovered[1]) if recovered is not None else None,
        hello["last_log_term"],
        hello["incarnation"],
    )
