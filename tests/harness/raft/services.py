"""Runs the product's proposer, reads and leadership on a simulated voter, after every tick, as a peer does.

Requests are tasks of the test's event loop, which does not follow the simulated clock. After advancing that clock, call
`settle_tasks` to let every task run as far as it can.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import msgpack

from raftreg.config import Limits
from raftreg.peer.leadership import Leadership
from raftreg.peer.proposer import Proposer
from raftreg.peer.reads import Reads
from raftreg.state.encoding.tables import View
from tests.harness.raft.voters import SMALL_SNAPSHOTS, Cluster, apply_value

_STEP_S = 0.05


class Services:
    """The proposer, reads and leadership of one simulated voter, whose state machine is a list of values."""

    def __init__(self, cluster: Cluster, name: str, limits: Limits = SMALL_SNAPSHOTS) -> None:
        self.node = cluster.nodes[name]
        wake: Callable[[], None] = lambda: None  # noqa: E731
        self.leadership = Leadership(self.node, limits, wake=wake, clock=cluster.clock)
        self.proposer = Proposer(self.node, limits, self.leadership, wake=wake, now_us=lambda: 0, clock=cluster.clock)
        self.reads = Reads(self.node, self.leadership, wake=wake, waiting_max=100, clock=cluster.clock)
        self._tick = self.node.tick
        self.node.tick = self.tick  # type: ignore[method-assign]
        self.node._apply = apply_commands

    def tick(self) -> bool:
        again = self._tick()
        self.leadership.after_tick()
        self.reads.after_tick()
        for service in (self.leadership, self.proposer, self.reads):
            service.expire()
        return again

    def write(self, value: str) -> Request:
        command: Any = {"op": "put", "value": value}
        return Request(self.proposer.propose([command]))

    def read(self) -> Request:
        return Request(self.reads.barrier("linearizable"))

    def transfer(self, to: str | None = None) -> Request:
        return Request(self.leadership.transfer(to))


def apply_commands(view: View, index: int, payload: bytes | None) -> Any:
    """Append a proposer's entry to the list of values, and return a result for each of its commands."""
    apply_value(view, index, payload)
    commands = msgpack.unpackb(payload)[2] if payload else []
    return [{"ok": command["value"]} for command in commands]


def entries(cluster: Cluster, name: str) -> list[bytes]:
    """Return the entries that a voter has applied."""
    return [bytes(value) for _, value in cluster.nodes[name].store.view().scan(b"value:", b"value:\xff")]


def written(cluster: Cluster, name: str) -> list[str]:
    """Return the values of the commands that a voter has applied, in order."""
    return [command["value"] for entry in entries(cluster, name) for command in msgpack.unpackb(entry)[2]]


class Request:
    """A call that runs as a task, and whose progress the test inspects."""

    def __init__(self, call: Awaitable[Any]) -> None:
        self.task = asyncio.ensure_future(call)

    async def started(self) -> Request:
        await settle_tasks()
        return self

    @property
    def waits(self) -> bool:
        return not self.task.done()

    async def outcome(self) -> Any:
        """Return the call's result or its exception. The call must be able to finish without further ticks."""
        await settle_tasks()
        assert self.task.done()
        error = self.task.exception()
        return self.task.result() if error is None else error


async def settle_tasks() -> None:
    """Let every task that can run do so."""
    for _ in range(4):
        await asyncio.sleep(0)


async def pass_time(cluster: Cluster, seconds: float, among: str | None = None) -> None:
    """Advance the clock in small steps. In each step the voters exchange their frames, and the tasks run."""
    for _ in range(round(seconds / _STEP_S)):
        cluster.pump(among, rounds=1, step=_STEP_S)
        await settle_tasks()
