"""Which feature levels the peers and gateways of a cluster support, and whether the level in force may be raised.

Voters and observers send their level in the hello, gateways in each heartbeat; only the leader knows all. A gateway
counts while it is live. A gateway or peer that supports less than the level in force is refused when it connects.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from typing import Literal

from raftreg import errors
from raftreg.model.level_schedule import Support
from raftreg.model.status import LevelStatus, SupportedLevel
from raftreg.peer.leases import LeaseKeeper
from raftreg.peer.peer import Peer
from raftreg.service.problems import Problem
from raftreg.state import commands
from raftreg.state.encoding import tables
from raftreg.state.encoding.tables import View, read_head
from raftreg.state.schema import Command

logger = logging.getLogger(__name__)


def admit(view: View, proposed: Sequence[Command]) -> None:
    """Check that the feature level in force allows the proposed commands, and raise LevelNotInForce otherwise."""
    level = tables.read_shared_head(view).level
    if level >= tables.FEATURE_LEVEL:
        return
    needed = max(map(commands.level_of, proposed), default=level)
    if needed > level:
        raise errors.LevelNotInForce(
            f"this needs feature level {needed}, and {level} is in force; `raftreg level raise` puts it in force if "
            "`raftreg level show` lists no peer or gateway that holds it back",
            level=level,
        )


class Levels:
    """Reports the feature levels that peers and gateways support, and checks whether the cluster's level may be
    raised.
    """

    def __init__(self, peer: Peer, leases: LeaseKeeper) -> None:
        self._peer = peer
        self._leases = leases
        self.problem = Problem("migration", logger, self._describe_problem, level=logging.INFO)

    def status(self) -> LevelStatus:
        """Return the feature level in force, and the highest level that each peer and gateway supports.

        Observers are listed while they are connected to this peer, and live gateways only on the leader. A `level` is
        None if the peer is unreachable, or the gateway has sent this leader no heartbeat yet. `highest` is the maximum
        over the voters.
        """
        head = read_head(self._peer.store.view())
        try:
            members = self._members(self._leases.levels())
        except errors.Unavailable:
            members = self._members({})
        return {"in_force": head.level, "raising": bool(head.raising), "highest": _highest(members), "members": members}

    def support(self, awaited: Collection[str]) -> Support | None:
        """Return which peers and zones support the highest level of any voter, or None if that level is in force.

        Nothing records which observers exist, so those in `awaited` are taken to. Raises NotLeader, NoQuorum.
        """
        members = self._members(self._leases.levels())
        wanted = _highest(members)
        if wanted <= read_head(self._peer.store.view()).level:
            return None
        zone_of = {
            name: f"zone {zone['zone']}"
            for zone in self._leases.zones.rows().values()
            for name, gateway in zone["gateways"].items()
            if "retired" not in zone and not gateway.get("revoked")
        }
        existing = {*zone_of.values(), *(name for name in awaited if name.startswith("observer "))}
        upgraded: set[str] = set()
        outdated: set[str] = set()
        for member in members:
            name = zone_of.get(member["name"]) if member["kind"] == "gateway" else f"{member['kind']} {member['name']}"
            if name is None:
                continue
            existing.add(name)
            if member["level"] is not None:
                (upgraded if member["level"] >= wanted else outdated).add(name)
        return Support(wanted, existing, upgraded, outdated)

    def _describe_problem(self) -> str | None:
        """Return an error message if a migration to a higher feature level is incomplete, or else None."""
        head = read_head(self._peer.store.view())
        if not head.raising:
            return None
        return f"the migration to feature level {head.format} is not complete; the leader continues it"

    def target(self, wanted: int | None) -> int:
        """Return the feature level to raise the cluster to: `wanted`, or by default the highest that any voter
        supports.

        Raises LevelHeldBack if the level is new and a voter, learner, connected observer or live gateway is not known
        to support it. Raises BadRequest if a higher level is in force or being migrated to, and also NotLeader and
        NoQuorum.
        """
        head = read_head(self._peer.store.view())
        members = self._members(self._leases.levels())
        target = wanted if wanted is not None else max(_highest(members), head.format)
        if target < head.format:
            raise errors.BadRequest(
                f"feature level {head.format} is in force or being migrated to; levels never go back"
            )
        lacking = [member for member in members if (member["level"] or 0) < target]
        # Once a migration has begun, processes that support less are refused anyway.
        if target > head.format and lacking:
            raise errors.LevelHeldBack(
                f"feature level {target} is held back by {', '.join(map(_described, lacking))}", by=lacking
            )
        return target

    def _members(self, gateways: dict[str, int | None]) -> list[SupportedLevel]:
        members = self._peer.raft.members.effect.members
        voters = self._peer.raft.status.voters
        peers: dict[str, int | None] = {self._peer.config.name: tables.FEATURE_LEVEL, **self._peer.links.levels()}
        return [
            *(_member("voter" if name in voters else "learner", name, peers.get(name)) for name in sorted(members)),
            *(_member("observer", name, level) for name, level in sorted(peers.items()) if name not in members),
            *(_member("gateway", name, level) for name, level in sorted(gateways.items())),
        ]


def _member(kind: Literal["voter", "learner", "observer", "gateway"], name: str, level: int | None) -> SupportedLevel:
    return {"kind": kind, "name": name, "level": level}


def _highest(members: Sequence[SupportedLevel]) -> int:
    return max((member["level"] or 0 for member in members if member["kind"] == "voter"), default=0)


def _described(member: SupportedLevel) -> str:
    name = f"{member['kind']} {member['name']}"
    level = member["level"]
    if level is not None:
        return f"{name} (supports {level})"
    return f"{name} (no heartbeat since the election)" if member["kind"] == "gateway" else f"{name} (unreachable)"
