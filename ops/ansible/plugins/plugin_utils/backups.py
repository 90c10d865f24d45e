"""Decides which machine runs each zone's timer for server backups, and which machines lose timer and login."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from .errors import Refused
from .rendering import as_options

Table = dict[str, Any]
# inspect.sh has a section of this name if the file exists. It says who wrote the file.
LOGIN = "/etc/raftreg/clouds.yaml"
BY_PLAYBOOK = "playbook"
BY_HAND = "hand"


def plan(zones: Mapping[str, list[str]], variables: Table, states: Table) -> tuple[Table, list[str]]:
    """Return the steps for tasks/backups.yml, and warnings. Raises Refused.

    `zones` has the gateways of each zone, `variables` the variables of every machine, and `states` the inspected state
    of each machine in this run. A timer is set up only if its machine and a gateway of its zone take part.
    """
    zone_by_host = _assign(zones, variables)
    idle = [host for host in states if host not in zone_by_host]
    former = [host for host in idle if states[host].get(LOGIN) == BY_PLAYBOOK]
    timers = {}
    warnings = []
    for host, zone in zone_by_host.items():
        gateways = zones[zone]
        is_moved = host != gateways[0]
        if host in states and states.keys() & set(gateways):
            timers[host] = {"zone": zone, "gateway": gateways[0], "options": _options(gateways[0], variables)}
            if is_moved:
                warnings += _check_move(zone, host, [name for name in gateways if name not in zone_by_host], states)
        elif is_moved and set(former) & set(gateways):
            raise Refused(f"The backups of the zone {zone} move to {host}, which is left out. Add it to --limit.")
        elif former or host in states:
            warnings.append(
                f"This run does not set up the backups of the zone {zone}. For that, --limit must include {host} and "
                "a gateway of the zone."
            )
    all_gateways = {host for gateways in zones.values() for host in gateways}
    stopped = [host for host in idle if host in all_gateways or host in former]
    return {"timers": timers, "stopped": stopped, "former": former}, warnings


def _assign(zones: Mapping[str, list[str]], variables: Table) -> dict[str, str]:
    """Return the zone that each machine backs up. The package has one timer, so a machine serves one zone."""
    zone_by_host: dict[str, str] = {}
    for zone, (first, *_) in zones.items():
        if "server_backups" not in variables[first]:
            if "backup_host" in variables[first]:
                raise Refused(f"{first}: raftreg_backup_host needs raftreg_server_backups, which may be {{}}.")
            continue
        host = variables[first].get("backup_host", first)
        if host not in variables:
            raise Refused(
                f"{first}: raftreg_backup_host is {host}, which is neither a peer nor a gateway. Correct the name, or "
                "list that machine in the group raftreg_backup_hosts."
            )
        if host in zone_by_host:
            raise Refused(
                f"{host} would back up the zones {zone_by_host[host]} and {zone}, but a machine has only one timer. "
                "Give each zone its own raftreg_backup_host."
            )
        zone_by_host[host] = zone
    return zone_by_host


def _check_move(zone: str, host: str, gateways: list[str], states: Table) -> list[str]:
    """Refuse to overwrite the operator's own login on `host`, and warn of the `gateways` that may keep a password."""
    if states[host].get(LOGIN) == BY_HAND:
        raise Refused(f"{host}: {LOGIN} was written by hand, and would be lost. Move it away, or use another machine.")
    warnings = []
    for gateway in gateways:
        if gateway not in states:
            warnings.append(f"{gateway} is left out. If it ran the backups of {zone}, it keeps timer and password.")
        elif states[gateway].get(LOGIN) == BY_HAND:
            warnings.append(f"{gateway}: {LOGIN} was written by hand, and stays. Delete it if it has a password.")
    return warnings


def _options(gateway: str, variables: Table) -> str:
    """Return the command's options, quoted for systemd."""
    options = dict(variables[gateway]["server_backups"])
    if not isinstance(volumes := options.pop("volumes", None), bool | None):
        raise Refused(f"{gateway}: raftreg_server_backups.volumes must be true or false, without quotes.")
    if volumes is False:
        options["no_volumes"] = True
    # systemd takes backslashes out twice: from the file's value, and from the words of the command.
    words = [
        re.sub(r"""[\s\\"']""", r"\\\g<0>", word)
        for word in as_options(options, "raftreg_server_backups", "zonegw server backup")
    ]
    return '"' + re.sub(r'[\\"$`]', r"\\\g<0>", " ".join(words)) + '"'
