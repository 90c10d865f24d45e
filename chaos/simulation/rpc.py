"""Simulates requests of clients and gateways to a peer's API, over links that may lose the request or the response.

HTTP is not simulated: each handler calls the services behind the corresponding HTTP handler. Without a response, the
outcome is unknown to the client.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import msgpack

from raftreg import errors
from raftreg.api.changefeed import Feed
from raftreg.protocol import wire
from raftreg.state import commands, queries
from raftreg.state.queries import get_image
from raftreg.state.schema import Result
from raftreg.state.zones.sessions import window
from raftreg.storage.identity import Identity

if TYPE_CHECKING:
    from chaos.simulation.processes import Process, RegistryProcess

Document = dict[str, Any]
_SERVER_DEADLINE_S = 30.0
_BOOTSTRAP_ROWS = 8


class Call:
    """One simulated API call, from the sending of its request to the delivery of its response."""

    def __init__(self, client: Process, server: RegistryProcess, method: str, body: Document) -> None:
        self.client = client
        self.server = server
        self._method = method
        self._body = body
        self.answered: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._server_loop = server.loop
        self._result: Any = None
        self._arrived = self.ready = False

    def __str__(self) -> str:
        way = "->" if not self._arrived else "<-"
        return f"{self.client.name} {way} {self.server.name}: {self._method}"

    @property
    def movable(self) -> bool:
        """Whether the request or response is in transit and can arrive now."""
        network = self.client.world.network
        if not self._arrived:
            return (self.client.name, self.server.name) not in network.blocked
        return (
            self.ready
            and self.server not in network.held
            and (self.server.name, self.client.name) not in network.blocked
        )

    @property
    def receiver(self) -> Process:
        """The process at which the call arrives next: the server for the request, and then the client for the
        response.
        """
        return self.client if self._arrived else self.server

    @property
    def over(self) -> bool:
        return self.answered.done() or not self.client.alive

    def move(self) -> None:
        """Deliver the request to the peer, or the response to the client.

        The call fails if the peer is down, or has restarted since the request was sent.
        """
        if not self.server.serves or self.server.loop is not self._server_loop:
            self.lose()
        elif not self._arrived:
            self._arrived = True
            self.server.spawn(self._serve())
        else:
            self._finish(self._result)

    def lose(self) -> None:
        """Break the connection. The outcome is unknown to the client."""
        self._finish(errors.Unreachable(f"the connection to {self.server.name} broke"))

    def arrive_again(self) -> None:
        """Deliver a delayed duplicate of the request, whose sender may have ended. Its response is discarded."""

        async def serve() -> None:
            with contextlib.suppress(errors.RegistryError):
                await _METHODS[self._method](self.server, self._body)

        self.server.spawn(serve())

    def _finish(self, result: Any) -> None:
        if self.over:
            return
        with self.client.world.inside(self.client):
            if isinstance(result, Exception):
                self.answered.set_exception(result)
            else:
                self.answered.set_result(result)

    async def _serve(self) -> None:
        try:
            self._result = await _METHODS[self._method](self.server, self._body)
        except errors.RegistryError as error:
            self._result = error
        self.ready = True


async def _propose(server: RegistryProcess, body: Document) -> list[Result]:
    proposed = [commands.validate(command) for command in body["commands"]]
    return await server.running.proposer.propose(proposed, deadline_s=_SERVER_DEADLINE_S)


async def _propose_in_session(server: RegistryProcess, body: Document) -> list[Result]:
    """Propose a gateway's `open_session` or session operations.

    Like the real API, this refuses an outdated duplicate that would end the session if it were applied.
    """
    first = body["commands"][0]
    reads = server.running.reads
    if first["op"] == "open_session":
        await reads.barrier("linearizable")
        beyond = first["highest_sequence"] + 1
    else:
        session = queries.get_session(reads.view(), first["session"])
        beyond = first["sequence"] + (len(window(session)) if session else 0)
    if queries.has_applied(reads.view(), first["session"], beyond):
        raise errors.SessionDiverged(f"the session has reached operation {beyond}")
    return await _propose(server, body)


async def _bootstrap(server: RegistryProcess, body: Document) -> Document:
    reads = server.running.reads
    await reads.barrier("linearizable")
    images, after = queries.state_chunk(reads.view(), body["after"], _BOOTSTRAP_ROWS)
    start = wire.Cursor(server.running.store.identity.epoch, queries.revision(reads.view()))
    return {"images": images, "next": after, "start": str(start), "total": queries.counts(reads.view())["images"]}


async def _changes(server: RegistryProcess, body: Document) -> list[Document]:
    """Return the first messages that a changefeed connection would get: one chunk of changes, and a heartbeat."""
    peer = server.running
    after = wire.parse_cursor(body["after"])
    feed = Feed(peer.reads, epoch=peer.store.identity.epoch, limits=peer.limits)
    feed.check(after)
    changes, revision = feed.chunk(after.revision, as_msgpack=True, own=body["own"])
    messages = msgpack.Unpacker()
    messages.feed(changes + feed.heartbeat(revision, as_msgpack=True))
    return list(messages)


async def _heartbeat(server: RegistryProcess, body: Document) -> Document:
    assert server.leases is not None
    response = await server.leases.heartbeat(body["zone"], body["gateway"], body["level"])
    reads = server.running.reads
    view = reads.view()
    staleness = reads.freshness()["staleness_s"]
    state = {"epoch": server.running.store.identity.epoch, "revision": queries.revision(view), "staleness_s": staleness}
    response |= {"zones": server.leases.zone_count(), "time_us": server.now_us()}
    return response | {"state": None if staleness is None else state}


async def _read(server: RegistryProcess, body: Document) -> Document:
    """Serve a read at the requested consistency. Return the image if one was requested, the revision and the
    staleness.
    """
    reads = server.running.reads
    await reads.barrier(body["consistency"], body.get("max_staleness_s"))
    view = reads.view()
    image = get_image(view, body["image"]) if "image" in body else None
    freshness = reads.freshness()
    return {
        "image": image,
        "revision": queries.revision(view),
        "staleness_s": freshness["staleness_s"],
        "at_s": server.world.now,
    }


async def _change_voters(server: RegistryProcess, body: Document) -> tuple[Identity, dict[str, str]]:
    """Carry out a membership change, and return the identity and peer addresses that a new peer needs to join.

    See `raftreg.offline.joining`.
    """
    assert server.changes is not None
    arguments = {name: value for name, value in body.items() if name != "action"}
    await getattr(server.changes, body["action"])(**arguments)
    incarnation = server.running.raft.members.effect.incarnation(body["name"])
    addresses = server.running.addresses
    peers = {name: known[0] for name, known in addresses.raft().items()} | {server.name: addresses.own()}
    return replace(server.running.store.identity, incarnation=incarnation), peers


_METHODS: dict[str, Callable[[RegistryProcess, Document], Awaitable[Any]]] = {
    "propose": _propose,
    "propose-in-session": _propose_in_session,
    "bootstrap": _bootstrap,
    "changes": _changes,
    "heartbeat": _heartbeat,
    "read": _read,
    "change-voters": _change_voters,
}
