"""Plans the bootstraps and peer changes of a run, from the machines' state and the records in raftreg_secrets.

The module `membership` makes the decisions.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from . import membership
from .errors import Refused
from .membership import Member
from .registry import Registry, plan_restore

_GATEWAY = "/var/lib/zonegw"


@dataclass(frozen=True)
class Machine:
    """A machine of the inventory.

    `state` has the sections of inspect.sh, and is empty if --limit leaves the machine out. The `address` of a peer
    includes its Raft port.
    """

    host: str
    name: str
    address: str
    state: Mapping[str, str]


def recorded_peers(secrets: Path) -> dict[str, str]:
    """Return the peers' Raft addresses by name, as the last run has recorded them on the control machine."""
    file = min(secrets.glob("registry/[!.]*/raftreg.toml"), default=None)
    return dict(tomllib.loads(file.read_text())["raft"]["peers"]) if file else {}


def has_started(secrets: Path) -> bool:
    """Return whether an earlier run has recorded a registry or a zone."""
    return (secrets / "founded").exists() or any(secrets.glob("zones/*/machines"))


def is_group(secrets: Path, zone: str, gateways: list[Machine]) -> bool:
    """Return whether a zone's gateways form a group. A group remains a group when only one gateway is left."""
    has_authority = any("/etc/zonegw/group-authority/ca.pem" in machine.state for machine in gateways)
    return len(gateways) > 1 or has_authority or (secrets / "zones" / zone / "group").exists()


def plan(
    secrets: Path,
    peers: list[Machine],
    zones: dict[str, list[Machine]],
    registry: Registry,
    variables: Mapping[str, Any],
) -> dict[str, Any]:
    """Return the steps that bootstrap or restore clusters and change the voters. Raises Refused.

    `variables` are those of the whole cloud. The result's `records` must be written before any member starts.
    `beginning` lists each member of a new cluster: its unit, the file of its bootstrap permit, and whether it gets that
    permit.
    """
    requests = [f"raftreg_{name}" for name in ("restore", "bootstrap_registry") if variables.get(name)]
    if len(requests) > 1:
        raise Refused(f"Set only one of {' and '.join(requests)}.")
    in_run = {zone: gateways for zone, gateways in zones.items() if any(machine.state for machine in gateways)}
    requested = variables.get("bootstrap_zones", "").replace(",", " ").split()
    if unknown := set(requested) - in_run.keys():
        raise Refused(f"raftreg_bootstrap_zones: this run has no gateway of a zone {min(unknown)}.")
    members = [*map(_peer, peers), *(_gateway(machine) for gateways in zones.values() for machine in gateways)]
    existed = has_started(secrets) or any(member.has_data for member in members)
    recorded = (recorded_peers(secrets) or {peer.name: peer.address for peer in peers}) if existed else None
    voters = membership.plan_registry([*map(_peer, peers)], recorded, registry, *requests)
    restore = plan_restore(Path(variables["restore"]), secrets / "founded") if "restore" in variables else {}
    records = {}
    beginning = []
    if voters.begins:
        records[str(secrets / "founded")] = json.dumps(restore["record"]) if restore else ""
        beginning += _initial_members(peers, "raftreg@{}", "/var/lib/raftreg/{}", has_permit=not restore)
    for name, gateways in in_run.items():
        record = secrets / "zones" / name / "machines"
        has_group = is_group(secrets, name, gateways)
        addresses = record.read_text().split() if record.exists() else []
        zone = membership.Zone(name, [*map(_gateway, gateways)], has_group, addresses, registry.zones.get(name, {}))
        if membership.zone_begins(zone, name in requested):
            records[str(record)] = " ".join(sorted(machine.address for machine in gateways))
            beginning += _initial_members(gateways, "zonegw", _GATEWAY, has_permit=has_group)
    unlisted = {record.parent.name for record in secrets.glob("zones/*/machines")} - zones.keys()
    return {
        "voters": asdict(voters),
        "restore": restore and restore | {"host": peers[0].host},
        "records": records,
        "beginning": beginning,
        "warnings": [
            f"The zone {zone} is not in the inventory, so its gateways run unmanaged. List them again, or remove the "
            f"zone: raftreg.cloud.retire -e raftreg_retire={zone} -e raftreg_new_home=ZONE"
            for zone in sorted(unlisted)
            if "retired" not in registry.zones.get(zone, {})
        ],
    }


def existing_zones(
    secrets: Path, zones: Mapping[str, list[Machine]], registry: Registry, steps: Mapping[str, Any]
) -> set[str]:
    """Return the zones that the registry has after `steps` have started it.

    If it has no leader now, or is restored, this is an estimate: the zones that an earlier run has started.
    """
    if steps["voters"]["begins"] and not steps["restore"]:
        return set()
    if registry.members:
        return set(registry.zones)
    recorded = {record.parent.name for record in secrets.glob("zones/*/machines")}
    return recorded | {zone for zone, gateways in zones.items() if has_run(gateways)}


def has_run(gateways: list[Machine]) -> bool:
    """Return whether one of these gateways is in this run, and has been started before."""
    return any(member.has_data or member.may_have_data for member in map(_gateway, gateways))


def check_dry_run(steps: Mapping[str, Any], without_package: list[str]) -> None:
    """Raise Refused with a list of the planned steps if later tasks depend on them, since --check skips them."""
    voters = steps["voters"]
    tasks = {
        "install the package on": without_package,
        "restore or bootstrap a cluster on": sorted({member["host"] for member in steps["beginning"]}),
        "add the peer": voters["joining"],
        "remove the peer": voters["displaced"] + voters["leaving"],
    }
    if planned := "; ".join(f"{task} {', '.join(names)}" for task, names in tasks.items() if names):
        raise Refused(f"--check can't go further than the plan, which is to {planned}.")


def _initial_members(machines: list[Machine], unit: str, directory: str, *, has_permit: bool) -> list[dict[str, Any]]:
    """Describe the members of a new cluster. With `has_permit`, the first by name may bootstrap it."""
    first = min(machine.name for machine in machines)
    return [
        {
            "host": machine.host,
            "unit": unit.format(machine.name),
            "permit": f"{directory.format(machine.name)}/bootstrap",
            "is_permitted": has_permit and machine.name == first,
        }
        for machine in machines
    ]


def _peer(machine: Machine) -> Member:
    directory = f"/var/lib/raftreg/{machine.name}"
    state = machine.state
    has_data, has_permit = (f"{directory}/{file}" in state for file in ("store/data.mdb", "bootstrap"))
    return Member(machine.name, machine.address, bool(state), has_data, has_permit)


def _gateway(machine: Machine) -> Member:
    state = machine.state
    files = ("store/data.mdb", "replica/store/data.mdb", "bootstrap")
    has_database, has_replica, has_permit = (f"{_GATEWAY}/{file}" in state for file in files)
    has_data = has_replica or (has_database and not state["group"])
    return Member(machine.name, machine.address, bool(state), has_data, has_permit, has_database)
