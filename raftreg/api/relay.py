"""Lets a follower or observer respond to gateways' heartbeats, and pass them to the leader in batches (summaries).

The response has this peer's revision and staleness, so it proves no more than this peer knows. A peer that is
partitioned, or whose summaries don't arrive, refuses heartbeats long before a lease ends. Its gateways then switch to
another peer.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from itertools import islice
from typing import Annotated, Any

import msgspec

from raftreg import errors
from raftreg.api.bodies import Body
from raftreg.api.context import Context
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt, Requests
from raftreg.protocol import cloud_size, wire
from raftreg.protocol.zone_report import FIGURE_MAX, ZoneReport

logger = logging.getLogger(__name__)

PATH = f"{wire.PREFIX}/heartbeats"
SUMMARY_EVERY_S = 0.25
"""The interval at which a peer passes relayed heartbeats to the leader.

It is well below one second, the delay after which the console shows a heartbeat as late.
"""
SUMMARY_ROWS_MAX = 400
"""The maximum number of heartbeats in one batch. It fits into a request even if all have the largest size."""
STALENESS_MAX_S = 1.0
"""The maximum staleness of its state at which a peer still relays gateways' heartbeats to the leader.

It outlasts an election, so that no gateway switches peers then. With many zones, `cloud_size.pause_s` is added.
"""
_UNDELIVERED_LEASES_MAX = 0.25

Level = Annotated[int, msgspec.Meta(ge=0, le=FIGURE_MAX)]


class Beat(msgspec.Struct):
    """A gateway's last heartbeat, as a peer relays it to the leader."""

    zone: str
    """The zone whose lease the heartbeat renews."""
    gateway: str
    """The name of the gateway that sent the heartbeat."""
    level: Level
    """The highest feature level that the gateway supports."""
    age_s: Annotated[float, msgspec.Meta(ge=0, le=FIGURE_MAX)]
    """Seconds since the heartbeat reached the relaying peer."""
    report: ZoneReport | None = None
    """The status that the gateway sent with the heartbeat; null or absent if it sent none."""


class Summary(Body):
    """The heartbeats that a follower or observer passes on to the leader."""

    heartbeats: Annotated[list[Beat], msgspec.Meta(max_length=SUMMARY_ROWS_MAX)]
    """The latest heartbeat of each gateway that has contacted the relaying peer."""


class Relay:
    """Responds to heartbeats at a follower or observer, and passes them to the leader in batches.

    It buffers at most one heartbeat for each registered gateway. `tls` has this peer's own certificate.
    """

    def __init__(self, context: Context, tls: ssl.SSLContext | None) -> None:
        self._context = context
        self._tls = tls
        self._lease_s = context.limits.zone_lease_s
        self._pending: dict[tuple[str, str], tuple[float, int, ZoneReport | None]] = {}
        self._undelivered_since: float | None = None
        self._has_delivered = False
        self._problem: str | None = None
        self._sending: asyncio.Task[None] | None = None
        self._client: Requests | None = None
        self._attempt: asyncio.Timeout | None = None
        context.leadership.on_change(self._end_attempt)

    def heartbeat(self, zone: str, gateway: str, level: int, report: ZoneReport | None) -> dict[str, Any]:
        """Queue a gateway's heartbeat for the leader, and return the zone's lease.

        Raises NoQuorum if this peer's state is too old, Unavailable if only another peer can renew the lease, and the
        errors of `LeaseKeeper.admit`.
        """
        context = self._context
        now = time.monotonic()
        staleness_s = context.reads.freshness()["staleness_s"]
        pause_s = cloud_size.pause_s(context.leases.zone_count(), self._lease_s)
        if staleness_s is None or staleness_s > STALENESS_MAX_S + pause_s:
            raise errors.NoQuorum(f"{context.peer_name} has no current state of the registry; use another peer")
        row, lease = context.leases.admit(zone, gateway, level)
        if not row["live"] or gateway not in row["gateways"] or level > FIGURE_MAX:
            raise errors.Unavailable(f"gateway {gateway[:80]} has no lease to renew; send a heartbeat to the leader")
        self._pending[zone, gateway] = now, level, report
        if self._undelivered_since is None:
            self._undelivered_since = now
        if self._sending is None or self._sending.done():
            self._sending = asyncio.create_task(self._send_all())
        is_late = now - self._undelivered_since > self._lease_s * _UNDELIVERED_LEASES_MAX
        if is_late or (self._problem and not self._has_delivered):
            why = self._problem or "it has not responded yet"
            raise errors.Unavailable(f"{context.peer_name} can't pass heartbeats to the leader: {why}")
        return lease | {"relay": "observer" if context.config.observer else "follower"}

    async def _send_all(self) -> None:
        """Send the queued heartbeats to the leader at intervals, until none is left.

        A failed batch is not retried. Newer heartbeats replace it: `heartbeat` queues them even when it reports to the
        gateway that delivery is failing.
        """
        while self._pending:
            await asyncio.sleep(min(SUMMARY_EVERY_S, self._lease_s / 20))
            pending = iter(self._pending.items())
            self._pending = {}
            began = time.monotonic()
            try:
                while batch := list(islice(pending, SUMMARY_ROWS_MAX)):
                    now = time.monotonic()
                    await self._send(
                        [Beat(*names, level, now - arrived, report) for names, (arrived, level, report) in batch]
                    )
            except (errors.RegistryError, TimeoutError) as error:
                if self._problem is None:
                    logger.info("heartbeats can't be passed to the leader: %r", error)
                self._problem = str(error) or "another peer leads now"
            else:
                self._undelivered_since = began if self._pending else None
                self._has_delivered = True
                self._problem = None

    async def _send(self, beats: list[Beat]) -> None:
        leader = await self._context.leadership.wait_for_leader()
        url = self._context.addresses.api().get(leader)
        if url is None:
            raise errors.Unavailable(f"api.peers has no address of {leader}")
        timeout_s = self._lease_s / 2
        if self._client is None:
            self._client = Requests([url], ssl=self._tls, connect_s=timeout_s, adaptive=True)
        headers = {**self._client.headers, "Content-Type": wire.MSGPACK, wire.HEADER_HOP: "1"}
        attempt = Attempt("POST", PATH, None, msgspec.msgpack.encode(Summary(heartbeats=beats)), headers)
        try:
            async with asyncio.timeout(None) as self._attempt:
                await self._client.once(attempt, Endpoint(url.rstrip("/")), timeout_s)
        finally:
            self._attempt = None

    def _end_attempt(self) -> None:
        """Abort the request in flight when the leader changes, since a former leader may never respond."""
        if self._attempt is not None and not self._attempt.expired():
            self._attempt.reschedule(0)

    async def close(self, _app: object) -> None:
        if self._sending is not None:
            self._sending.cancel()
            await asyncio.wait([self._sending])
        if self._client is not None:
            await self._client.close()
