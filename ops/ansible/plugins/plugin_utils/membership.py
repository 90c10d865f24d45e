"""Decides whether a run may bootstrap the registry or a group, and how it changes the registry's voters.

All members have `bootstrap = false`, so empty ones form a cluster only if the first by name has a **permit**: a file
that it deletes before it serves. A run records a cluster in raftreg_secrets before it writes the permit. A recorded
cluster gets another permit only on the operator's request, or in exchange for one that is unused.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from .errors import Refused
from .registry import Registry


@dataclass(frozen=True)
class Member:
    """A peer or gateway of the inventory. If --limit leaves it out, only its name and address are known.

    A gateway that `may_have_data` has a database, which is empty unless it was a single gateway before.
    """

    name: str
    address: str
    is_in_run: bool = False
    has_data: bool = False
    has_permit: bool = False
    may_have_data: bool = False


@dataclass(frozen=True)
class Voters:
    """The changes that a run makes to the registry's voters.

    With `begins`, the registry is bootstrapped or restored. With `is_lost`, its peers are configured, but not started.
    A peer is `displaced` if a joining peer needs its name or address.
    """

    begins: bool = False
    is_lost: bool = False
    displaced: list[str] = field(default_factory=list)
    joining: list[str] = field(default_factory=list)
    leaving: list[str] = field(default_factory=list)


def plan_registry(
    peers: Sequence[Member], recorded: Mapping[str, str] | None, registry: Registry, request: str = ""
) -> Voters:
    """Decide whether the run bootstraps the registry, changes its voters, or leaves it alone. Raises Refused.

    `recorded` has the Raft addresses of the last run by name, and is None if the cloud never had a registry. `request`
    names the variable that asks for a bootstrap or a restore.
    """
    listed = {peer.name: peer.address for peer in peers}
    holders = sorted(registry.running | {peer.name for peer in peers if peer.has_data})
    if request and holders:
        raise Refused(
            f"{request} is only for a registry that is lost, but these peers have data: {', '.join(holders)}. Run "
            "without it. To replace their data, first stop them and move /var/lib/raftreg/NAME/store away."
        )
    if not holders and (request or recorded is None or any(peer.has_permit for peer in peers)):
        _require_all(peers, "bootstrap or restore the registry")
        return Voters(begins=True)
    if registry.members and (listed != registry.members or listed != recorded or registry.learners):
        return _plan_changes(peers, registry)
    if recorded is not None and listed != recorded:
        raise Refused(
            f"The peers can change only while the registry has a leader, and none responds to the control machine. "
            f"List those of the last run: {_format_peers(recorded)}. If most of them are lost, restore a backup with "
            "-e raftreg_restore=FILE."
        )
    return Voters(is_lost=not holders and any(peer.is_in_run for peer in peers))


def _plan_changes(peers: Sequence[Member], registry: Registry) -> Voters:
    """Return the changes that turn the registry's voters into `peers`. Raises Refused if they are unsafe."""
    members = registry.members
    voters = registry.members.keys() - registry.learners
    _require_all(peers, f"change the peers, which are {_format_peers(members)}")
    new = [peer for peer in peers if members.get(peer.name) != peer.address]
    staying = {peer.name for peer in peers if peer not in new}
    if len(voters - staying) > 1 or not voters & staying:
        raise Refused(
            f"The registry has {_format_peers(members)}. A run removes only one of them, and never the last. Replace "
            "one peer at a time; for fewer peers, run `raftreg peer remove NAME` first."
        )
    gone = sorted(members.keys() - staying)
    joining = [peer.name for peer in peers if peer.name not in voters & staying]
    if (gone or joining) and (stopped := sorted((voters & staying) - registry.running)):
        raise Refused(f"{stopped[0]} does not respond. Repair it with the previous inventory, then change the peers.")
    for peer in new:
        if peer.has_data:
            raise Refused(
                f"{peer.name} has data, but the registry has only {_format_peers(members)}. If its address has "
                "changed, run `raftreg peer move`. To add it as a new peer, stop it and move "
                f"/var/lib/raftreg/{peer.name} away. Otherwise delete its line."
            )
    displaced = [name for name in gone if any(peer.name == name or peer.address == members[name] for peer in new)]
    if running := sorted(registry.running & set(displaced)):
        raise Refused(
            f"{running[0]} runs at {members[running[0]]}, and the inventory gives its name or address to a new peer. "
            "Correct the inventory, or stop that peer for good."
        )
    return Voters(displaced=displaced, joining=joining, leaving=[name for name in gone if name not in displaced])


@dataclass(frozen=True)
class Zone:
    """A zone of the inventory, with the addresses that an earlier run has `recorded` and its row in the registry."""

    name: str
    gateways: Sequence[Member]
    is_group: bool
    recorded: Sequence[str]
    registered: Mapping[str, Any]


def zone_begins(zone: Zone, is_requested: bool) -> bool:
    """Return whether the run starts this zone without data, as a new zone. Raises Refused if that is unsafe."""
    name = zone.name
    gateways = zone.gateways
    is_live = zone.registered.get("live", False)
    holders = [gateway.name for gateway in gateways if gateway.has_data]
    if "retired" in zone.registered:
        raise Refused(f"The zone {name} is retired, and its name can't be used again. Delete its lines.")
    if is_requested and holders:
        raise Refused(f"{holders[0]} has data of the zone {name}. Take {name} out of raftreg_bootstrap_zones.")
    is_new = not zone.recorded and not (zone.is_group and zone.registered.get("gateways"))
    if not holders and (is_requested or is_new or any(gateway.has_permit for gateway in gateways)):
        if is_live:
            raise Refused(
                f"A gateway of the zone {name} is running, and none in this run has data. List all its gateways, or "
                "stop the others for good and wait 15 seconds."
            )
        _require_all(gateways, f"bootstrap the zone {name}")
        return True
    known = [gateway for gateway in gateways if gateway.address in zone.recorded]
    anew = f"If they are lost for good, -e raftreg_bootstrap_zones={name} starts the zone empty."
    if zone.recorded and not known:
        raise Refused(
            f"The zone {name} is at {', '.join(zone.recorded)}, and the inventory has none of these machines. Correct "
            f"the address. If they have moved with their disks, delete zones/{name}/machines in raftreg_secrets. {anew}"
        )
    was_single = len(zone.recorded) == 1 and known[0].may_have_data
    has_others = is_live and not all(gateway.is_in_run for gateway in known)
    if zone.is_group and not (holders or was_single or has_others):
        raise Refused(
            f"No gateway of the zone {name} in this run has data, but the zone had gateways at "
            f"{', '.join(zone.recorded) or 'other machines'}. List them all, mount their disks, and run without "
            f"--limit. {anew}"
        )
    return False


def _require_all(members: Sequence[Member], task: str) -> None:
    if absent := [member.name for member in members if not member.is_in_run]:
        raise Refused(f"To {task}, run without --limit: {absent[0]} is left out.")


def _format_peers(peers: Mapping[str, str]) -> str:
    return ", ".join(f"{name} at {address}" for name, address in sorted(peers.items()))
