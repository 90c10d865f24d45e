"""Real Raft peers over TLS on loopback, whose state machine is a list of values."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgpack

from raftreg.config import Limits, PeerConfig, TlsFiles
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Authority, Subject
from raftreg.links.frames import PROTOCOL
from raftreg.model.feature_levels import FEATURE_LEVEL
from raftreg.peer.peer import Peer
from raftreg.raft.messages import encode_frame
from raftreg.state.encoding.tables import View
from raftreg.storage.identity import initialise
from tests.harness.raft.voters import applied_index, apply_value
from tests.harness.registry import free_ports

WAIT_S = 60.0


def apply_commands(view: View, index: int, payload: bytes | None) -> list[dict[str, Any]]:
    """Append a proposer's entry to the list of values, and return the index and value of each of its commands."""
    apply_value(view, index, payload)
    commands = msgpack.unpackb(payload)[2] if payload else []
    return [{"ok": {"index": index, "value": command["value"]}} for command in commands]


class Group:
    """Configurations, stores and running peers and observers of one cluster."""

    def __init__(
        self, base: Path, names: str, limits: Limits | None = None, cluster_id: str = "group", observers: str = ""
    ) -> None:
        self.base = base
        self.observers = observers
        self.authority: Authority = certificates.create_authority(cluster_id)
        self.addresses = {name: f"127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)}
        self.running: dict[str, Peer] = {}
        self.fatal: dict[str, str] = {}
        self.configs = {name: self._config(name, limits or Limits()) for name in names + observers}
        for name in names + observers:
            initialise(base / name, cluster_id=cluster_id, peer=name, peers=names, observer=name in observers)

    def _config(self, name: str, limits: Limits) -> PeerConfig:
        observer = name in self.observers
        return PeerConfig(
            name=name,
            data_dir=self.base / name,
            raft_listen="" if observer else self.addresses[name],
            raft_peers=dict(self.addresses),
            api_listen="127.0.0.1:0",
            api_tls=True,
            api_peers={},
            tls=self.tls(name, "observer" if observer else "peer"),
            limits=limits,
            observer=observer,
        )

    def tls(self, name: str, role: str) -> TlsFiles:
        return certificates.issue(self.authority, Subject(name, role), self.base / "tls" / f"{name}-{role}")

    async def start(self, name: str) -> Peer:
        peer = Peer(
            self.configs[name],
            apply=apply_commands,
            applied_index=applied_index,
            fatal=lambda reason: self.fatal.__setitem__(name, reason),
        )
        self.running[name] = peer
        await peer.start()
        return peer

    async def stop(self, name: str) -> None:
        await self.running.pop(name).stop()

    async def leader(self) -> Peer:
        await until(lambda: any(peer.raft.is_leader for peer in self.running.values()))
        return next(peer for peer in self.running.values() if peer.raft.is_leader)


async def until(condition: Callable[[], bool]) -> None:
    """Wait until `condition` holds. Raises TimeoutError after WAIT_S."""
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110 - what the peers do sets no event of ours
            await asyncio.sleep(0.005)


@contextlib.asynccontextmanager
async def group(base: Path, names: str, **options: Any) -> AsyncIterator[Group]:
    """Run a cluster with one voter for each character of `names`. `options` go to `Group`."""
    cluster = Group(base, names, **options)
    try:
        for name in cluster.configs:
            await cluster.start(name)
        yield cluster
    finally:
        for name in list(cluster.running):
            await cluster.stop(name)


async def propose(peer: Peer, *values: str, op: str = "put") -> Any:
    commands: list[Any] = [{"op": op, "value": value} for value in values]
    return await peer.proposer.propose(commands)


def hello(store_id: str = "0" * 16, **changes: Any) -> dict[str, Any]:
    """Return the first message of a Raft link. `changes` override its fields."""
    return {
        "type": "hello",
        "protocol": PROTOCOL,
        "cluster_id": "group",
        "epoch": 1,
        "level": FEATURE_LEVEL,
        "membership_generation": 1,
        "voters": ["a", "b"],
        "previous_voters": [],
        "store_id": store_id,
        "term": 0,
        "last_index": 1,
        "last_log_term": 0,
        "recovering": False,
        "recovered": None,
        "incarnation": 1,
        "members_index": 0,
        "address": "",
        **changes,
    }


async def send_first_frame(address: str, tls: TlsFiles, message: dict[str, Any]) -> dict[str, Any] | None:
    """Open a link to a voter and send `message`. Return the response, or None if the voter closes the link."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port), ssl=certificates.client_context(tls))
    try:
        writer.write(encode_frame(message))
        await writer.drain()
        length = int.from_bytes(await reader.readexactly(4), "big")
        response: dict[str, Any] = msgpack.unpackb(await reader.readexactly(length))
        return response
    except (asyncio.IncompleteReadError, ConnectionError):
        return None
    finally:
        writer.close()
