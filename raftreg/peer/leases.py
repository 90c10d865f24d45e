"""Tracks which zones are live. Gateways renew their zone's lease by heartbeats, which the leader keeps only in memory.
A command is replicated only when a lease expires or is granted again.

A new leader does not know the heartbeats that its predecessor has received, so every lease lasts its full time from the
election on. The command names the version of the zone on which it is based; apply refuses it when the zone has changed.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from raftreg import errors
from raftreg.peer.zone_table import ZoneTable
from raftreg.protocol.zone_report import ZoneReport
from raftreg.service.workers import Worker
from raftreg.state import queries
from raftreg.state.encoding import tables
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Command, Result, SetZoneLease, Zone

logger = logging.getLogger(__name__)

_CHECKS_PER_LEASE = 10
_PROPOSE_DEADLINE_S = 2.0
_LAPSES_AT_ONCE = 64


@dataclass(slots=True)
class _LastHeartbeat:
    """The time of a gateway's last heartbeat, and the highest feature level that the gateway supports."""

    at: float
    level: int


class LeaseProposer(Protocol):
    """The part of `Proposer` that leases need."""

    async def propose(self, commands: Sequence[Command], *, deadline_s: float = 10.0) -> list[Result]: ...


class LeaseReads(Protocol):
    """The part of `Reads` that leases need."""

    def view(self) -> View: ...

    def freshness(self) -> dict[str, Any]: ...


class LeaseKeeper:
    """Decides from the gateways' heartbeats which zones are live, while this peer leads.

    `run` is a background task; `heartbeat` is called by the API. Only registered zones and gateways are tracked, which
    bounds the memory.
    """

    def __init__(
        self,
        proposer: LeaseProposer,
        reads: LeaseReads,
        *,
        peer_name: str,
        lease_s: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._proposer = proposer
        self._reads = reads
        self._name = peer_name
        self._lease_s = lease_s
        self._clock = clock
        self._heard: dict[str, float] = {}
        self._gateways: dict[str, _LastHeartbeat] = {}
        self._reports: dict[str, ZoneReport] = {}
        self._leading_since: float | None = None
        self.zones = ZoneTable(reads.view)
        self._head: tuple[bytes | None, tables.Head] | None = None

    async def heartbeat(
        self, zone: str, gateway: str, level: int = tables.FEATURE_LEVEL, report: ZoneReport | None = None
    ) -> dict[str, Any]:
        """Renew the lease of a zone, for a gateway that supports feature levels up to `level`.

        Raises NotLeader, NoQuorum, NotFound, GatewayTooOld, ZoneRetired and what a proposal raises.
        """
        self._require_leader()
        row, lease = self.admit(zone, gateway, level)
        self._record_heartbeat(row, gateway, level, report, self._clock())
        if not row["live"]:
            await self._propose([row], live=True)
        return lease

    def record_relayed(self, heartbeats: Iterable[tuple[str, str, int, float, ZoneReport | None]]) -> None:
        """Renew leases from heartbeats that another peer has received and relayed.

        Each is (zone, gateway, level, age in seconds, report). They never revive an expired lease. Raises NotLeader,
        NoQuorum.
        """
        self._require_leader()
        rows = self.zones.rows()
        now = self._clock()
        for zone, gateway, level, age_s, report in heartbeats:
            if (row := rows.get(zone)) is not None and "retired" not in row:
                self._record_heartbeat(row, gateway, level, report, now - age_s)

    def _record_heartbeat(self, row: Zone, gateway: str, level: int, report: ZoneReport | None, at: float) -> None:
        """Record a heartbeat from time `at`, unless a later one is known: a relayed heartbeat may arrive out of
        order.
        """
        zone = row["zone"]
        last = self._gateways.get(gateway)
        if at >= self._heard.get(zone, at):
            self._heard[zone] = at
            if report is not None:
                self._reports[zone] = report
        if gateway in row["gateways"] and (last is None or at >= last.at):
            self._gateways[gateway] = _LastHeartbeat(at, level)

    def zone_count(self) -> int:
        """Return the number of zones in use, by which gateways scale their timeouts."""
        return queries.zones_in_use(self._reads.view())

    def _read_head(self) -> tables.Head:
        view = self._reads.view()
        row = view.get(tables.HEAD)
        if self._head is None or self._head[0] != row:
            self._head = row, tables.read_head(view)
        return self._head[1]

    def admit(self, zone: str, gateway: str, level: int) -> tuple[Zone, dict[str, Any]]:
        """Validate a gateway's heartbeat, and return the zone's row and the response. Raises NotFound, GatewayTooOld,
        ZoneRetired.
        """
        value = self._reads.view().get(tables.zone_key(zone))
        if value is None:
            raise errors.NotFound(
                f"zone {zone!r} is not registered; register it with a PUT request", code="zone_not_found", zone=zone
            )
        head = self._read_head()
        if level < head.format:
            raise errors.GatewayTooOld(
                f"gateway {gateway} supports feature level {level}, the registry has level {head.format}: upgrade it",
                level=head.format,
            )
        row: Zone = tables.unpack(value)
        if "retired" in row:
            raise errors.ZoneRetired(f"zone {zone} is retired and has no lease; stop its gateways", zone=zone)
        return row, {"zone": zone, "gateway": gateway, "live": True, "lease_s": self._lease_s, "level": head.level}

    def last_heartbeat(self, zone: str) -> tuple[float | None, ZoneReport | None]:
        """Return the seconds since a zone's last heartbeat, and its last report. The time counts at most from the start
        of this leadership. Both are None if this peer does not lead.
        """
        return (self._age_s(zone), self._reports.get(zone)) if self._leads() else (None, None)

    def levels(self) -> dict[str, int | None]:
        """Return the highest feature level that each live gateway supports. Raises NotLeader, NoQuorum.

        During the first lease period of this leader, a gateway of a live zone that has sent no heartbeat yet maps to
        None.
        """
        self._require_leader()
        assert self._leading_since is not None
        now = self._clock()
        levels: dict[str, int | None] = {}
        for zone in self.zones.rows().values():
            if not zone["live"]:
                continue
            for gateway in zone["gateways"]:
                heard = self._gateways.get(gateway)
                if heard is not None and now - heard.at <= self._lease_s:
                    levels[gateway] = heard.level
                elif now - self._leading_since <= self._lease_s:
                    levels[gateway] = None
        return levels

    def _require_leader(self) -> None:
        if not self._leads():
            leader = self._reads.freshness()["leader"]
            if leader is None:
                raise errors.NoQuorum("no leader is known: a majority of the peers is not reachable or still electing")
            raise errors.NotLeader(leader)

    def _leads(self) -> bool:
        """Return whether this peer leads. If not, drop the recorded heartbeats, so that they don't count in a later
        leadership.
        """
        if self._reads.freshness()["leader"] != self._name:
            self._leading_since = None
            self._heard.clear()
            self._gateways.clear()
            self._reports.clear()
            return False
        if self._leading_since is None:
            self._leading_since = self._clock()
        return True

    def worker(self) -> Worker:
        """Return the worker that checks for expired leases several times per lease period."""
        return Worker(
            self._expire, self._lease_s / _CHECKS_PER_LEASE, waits_first=True, retry_on=(errors.RegistryError,)
        )

    async def _expire(self) -> None:
        await self.check()

    async def check(self) -> list[str]:
        """As leader, propose the expiry of the leases that were not renewed in time. Return their zones."""
        if not self._leads():
            return []
        self._forget_departed()
        lapsed: list[str] = []
        overdue = self._overdue(self.zones.rows().values())
        for first in range(0, len(overdue), _LAPSES_AT_ONCE):
            # During a proposal heartbeats arrive, and this peer may lose leadership.
            if self._leads() and (rows := self._overdue(overdue[first : first + _LAPSES_AT_ONCE])):
                for zone in (row["zone"] for row in rows):
                    logger.warning("zone %s: no heartbeat for %.1f s; its lease lapses", zone, self._age_s(zone))
                    lapsed.append(zone)
                await self._propose(rows, live=False)
        return lapsed

    def _forget_departed(self) -> None:
        """Drop the heartbeats of retired zones, and of gateways that have sent none for a lease period."""
        rows = self.zones.rows()
        for zone in [zone for zone in self._heard if "retired" in rows[zone]]:
            del self._heard[zone]
            self._reports.pop(zone, None)
        oldest = self._clock() - self._lease_s
        for gateway in [gateway for gateway, heard in self._gateways.items() if heard.at < oldest]:
            del self._gateways[gateway]

    def _overdue(self, rows: Iterable[Zone]) -> list[Zone]:
        assert self._leading_since is not None
        oldest = self._clock() - self._lease_s
        if self._leading_since >= oldest:
            return []
        return [row for row in rows if row["live"] and self._heard.get(row["zone"], self._leading_since) < oldest]

    def _age_s(self, zone: str) -> float:
        assert self._leading_since is not None
        return self._clock() - max(self._heard.get(zone, 0.0), self._leading_since)

    async def _propose(self, rows: Sequence[Zone], *, live: bool) -> None:
        commands: list[SetZoneLease] = [
            {"op": "set_zone_lease", "actor": {}, "zone": row["zone"], "live": live, "if_version": row["version"]}
            for row in rows
        ]
        results = await self._proposer.propose(commands, deadline_s=_PROPOSE_DEADLINE_S)
        # A refusal means that the zone has changed meanwhile; the next heartbeat or check decides again.
        for row, result in zip(rows, results, strict=True):
            if "error" in result:
                logger.info("zone %s: the update of its lease was refused: %s", row["zone"], result["error"]["message"])
