"""Queries the running registry and inspects backups, with the `raftreg` command on the control machine."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .errors import Refused


@dataclass(frozen=True)
class Registry:
    """What the running registry reports about itself.

    `running` names the peers that respond. The other fields are empty without a leader: `members` has the Raft
    addresses of voters and learners by name, and `zones` the result of `raftreg zone list`.
    """

    running: frozenset[str] = frozenset()
    members: dict[str, str] = field(default_factory=dict)
    learners: frozenset[str] = frozenset()
    zones: dict[str, Any] = field(default_factory=dict)


def run_raftreg(*arguments: object) -> Any:
    """Run `raftreg` and return its JSON, which `status` also prints when it fails."""
    done = subprocess.run(["raftreg", *map(str, arguments), "--json"], capture_output=True, text=True, check=False)
    if not done.stdout:
        raise Refused(f"{done.stderr.strip()}.")
    return json.loads(done.stdout)


def query(secrets: Path, raft_addresses: Iterable[str]) -> Registry:
    """Return what the peers at these addresses report. Raises Refused if they belong to different clusters."""
    options = [f"--endpoint=https://{address.rpartition(':')[0]}:9591" for address in sorted(set(raft_addresses))]
    options.append(f"--tls={secrets}/registry/clients/operator/tls")
    peers = [peer for peer in run_raftreg("status", *options).values() if "cluster_id" in peer]
    if len({peer["cluster_id"] for peer in peers}) > 1:
        found = ", ".join(f"{peer['name']} to {peer['cluster_id']}" for peer in peers)
        raise Refused(f"The peers belong to different clusters: {found}. Stop and wipe those of the wrong one.")
    running = frozenset(peer["name"] for peer in peers)
    if not (voters := next((peer["voters"] for peer in peers if peer["role"] == "leader"), None)):
        return Registry(running)
    rows = run_raftreg("peer", "list", *options)["peers"]
    members = {row["name"]: row["raft"] for row in rows if row["name"] in voters["names"] + voters["learners"]}
    return Registry(running, members, frozenset(voters["learners"]), run_raftreg("zone", "list", *options)["zones"])


def plan_restore(backup: Path, record: Path) -> dict[str, Any]:
    """Verify a backup, and return the files and the new epoch for its restore. Raises Refused.

    The file `record` has the cluster's ID and last epoch. If it lacks them, those of the backup count.
    """
    label = run_raftreg("backup", "verify", backup)
    text = record.read_text() if record.exists() else ""
    known = json.loads(text) if text.startswith("{") else label
    if label["cluster_id"] != known["cluster_id"]:
        raise Refused(
            f"{backup} is of cluster {label['cluster_id']}, and this cloud has {known['cluster_id']}. Name another "
            f"backup; if this one is right, empty the file {record}."
        )
    folder = backup.with_name(f"{label['cluster_id']}-{label['peer']}.archive")
    if label["archive_not_found"] and not folder.is_dir():
        raise Refused(f"{backup} needs its archive files. Copy {folder.name} too; if that is lost, create it empty.")
    return {
        "files": [str(backup), *map(str, backup.parent.glob(f"{label['cluster_id']}-*.archive"))],
        # A restore takes two epochs, and zones refuse one that they have seen.
        "record": {"cluster_id": label["cluster_id"], "epoch": max(label["epoch"], known["epoch"]) + 2},
    }


def check_retirement(secrets: Path, zone: str, new_home: str, accepts_loss: bool) -> Any:
    """Check that a zone can be retired, and return its row in the registry.

    Raises Refused if the registry would refuse later, or without `accepts_loss` if images or backups would be lost.
    """
    config = f"--config={secrets}/registry"
    zones = run_raftreg("zone", "list", config)["zones"]
    homes = sorted(name for name, row in zones.items() if name != zone and "retired" not in row)
    if zone not in zones:
        raise Refused(f"raftreg_retire must be one of the zones {', '.join(zones)}.")
    if new_home not in homes:
        raise Refused(f"raftreg_new_home must be another zone: {', '.join(homes) or 'there is none'}.")
    if accepts_loss or "retired" in zones[zone]:
        return zones[zone]
    report = run_raftreg("zone", "retire", zone, "--new-home", new_home, "--dry-run", config)
    at_risk = [server for server in report["servers"] if server["state"] not in ("deleted", "excluded")]
    losses = {
        f"Images whose data only {zone} has": len(report["lost"]),
        f"Servers of {zone} that can't be restored": sum(not server["restorable"] for server in at_risk),
        f"Servers of other zones whose only copy is in {zone}": report["exposed"],
    }
    if found := [f"{loss}: {count}." for loss, count in losses.items() if count]:
        raise Refused(
            f"{' '.join(found)} `raftreg zone retire {zone} --new-home {new_home} --dry-run` has the report. Copy or "
            "delete them, or add -e raftreg_accept_loss=true."
        )
    return zones[zone]
