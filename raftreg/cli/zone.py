"""`raftreg zone`: lists, registers, restricts and retires zones."""

from __future__ import annotations

import argparse
from typing import Any

from raftreg.cli import level, parked_writes, restriction, retirement
from raftreg.cli.connection import (
    DONE,
    Commands,
    add_command,
    add_key,
    add_noun,
    call_registry,
    fields_table,
    format_time,
    pair,
    print_json,
    print_result,
    rows_table,
)
from raftreg.client.client import Client
from raftreg.model.restrictions import projects_of
from raftreg.service.printing import PlainTable, print_table
from raftreg.state.schema import Zone

_EXAMPLES = """\
  raftreg zone list
  raftreg zone show fra --json
  raftreg zone add lon --project 3f1c9a --project 77b0e2
  raftreg zone add fra --all-projects --zone-endpoint https://images.fra.example.org:9292
  raftreg zone restrict fra --project 3f1c9a --project 77b0e2
  raftreg zone unrestrict fra
  raftreg zone retire fra --new-home ams --dry-run
  raftreg zone retire fra --new-home ams
"""
_COLUMNS = ("zone", "live", "since", "projects", "gateways", "endpoint", "retired")


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "zone", summary, _EXAMPLES)
    add_command(
        verbs,
        "list",
        "list all zones; a zone is `live` if one of its gateways has sent a heartbeat within the lease",
        _list,
        description="A gateway is `unreachable` if it has sent no heartbeat within the lease. A group counts as one "
        "gateway. `endpoint` is the URL given to `zone add`, or else the address at which the gateways serve other "
        "zones.",
    )
    show = add_command(verbs, "show", "show a zone with its gateways, and the number of its parked writes", _show)
    show.add_argument("zone", metavar="ZONE", help="the zone's name")
    adding = add_command(
        verbs,
        "add",
        "register a zone with its projects, or change its endpoint and capabilities",
        _add,
        description="Each new zone but the registry's first needs --project or --all-projects; until then, its "
        "gateways are refused. It is safe to repeat.",
    )
    adding.add_argument("zone", metavar="ZONE", help="the new zone's name")
    adding.add_argument("--zone-endpoint", metavar="URL", help="URL of the zone's Images API")
    adding.add_argument(
        "--capability",
        action="append",
        default=[],
        type=pair,
        metavar="NAME=VALUE",
        help="a capability of the zone; may be repeated; replaces all existing capabilities",
    )
    restriction.add_choice(adding)
    add_key(adding)
    restriction.add(verbs)
    retirement.add(verbs)


def _list(arguments: argparse.Namespace) -> int:
    zones = call_registry(arguments, lambda client: client.zones())
    if arguments.json:
        print_json({"zones": zones})
    else:
        levels = level.levels_from_leader(call_registry(arguments, lambda client: client.peer_status()))
        live_gateways = (
            None if levels is None else {member["name"] for member in levels["members"] if member["kind"] == "gateway"}
        )
        print_table(rows_table(_COLUMNS, (_readable(zone, live_gateways) for zone in zones.values())))
        for line in restriction.summarize(zones):
            print(line)
        if lacking := call_registry(arguments, lambda client: client.distribution(names=0))["lacking"]:
            print(f"zones that lack base images: {len(lacking)}; see `raftreg image distribution`")
    return DONE


def _show(arguments: argparse.Namespace) -> int:
    async def query(client: Client) -> tuple[Zone, parked_writes.ParkedWrites | None]:
        return await client.zone(arguments.zone), await parked_writes.query(client, await client.peer_status())

    zone, parked = call_registry(arguments, query)
    count = None if parked is None or "retired" in zone else parked.get(zone["zone"], 0)
    table = _fields(zone, parked_writes="unknown" if count is None else count)
    lines = parked_writes.describe({zone["zone"]: count})
    return print_result(arguments, {**zone, "parked_writes": count}, table, *lines)


def _add(arguments: argparse.Namespace) -> int:
    endpoint = arguments.zone_endpoint
    capabilities = dict(arguments.capability) or None
    zone = call_registry(
        arguments,
        lambda client: restriction.register_zone(
            client, arguments, endpoint=endpoint, capabilities=capabilities, key=arguments.key
        ),
    )
    return print_result(arguments, zone, _fields(zone))


def _fields(zone: Zone, **more: object) -> PlainTable:
    readable = {
        "since": format_time(zone["since"]),
        "retired": _retired(zone),
        "restriction": restriction.describe(zone) or "none: it has all projects",
    }
    return fields_table({**zone, **readable, **more})


def _readable(zone: Zone, live_gateways: set[str] | None) -> dict[str, Any]:
    """Format a zone as a row of `zone list`. `live_gateways` is None if no leader responded."""
    names = sorted(name for name, gateway in zone["gateways"].items() if not gateway.get("revoked"))
    if "retired" in zone:  # the registry refuses all its gateways
        names = []
    gateways = ", ".join(
        name if live_gateways is None or name in live_gateways else f"{name} (unreachable)" for name in names
    )
    endpoint = zone["endpoint"] or " ".join(filter(None, (zone["gateways"][name]["endpoint"] for name in names)))
    projects = projects_of(zone)
    readable = {
        "since": format_time(zone["since"]),
        "projects": "all" if projects is None else len(projects),
        "gateways": gateways,
        "endpoint": endpoint,
        "retired": _retired(zone),
    }
    return {**zone, **readable}


def _retired(zone: Zone) -> str | None:
    if "retired" not in zone:
        return None
    retired = zone["retired"]
    rest = "" if retired["next_number"] is None else "; not complete: repeat `raftreg zone retire`"
    return f"{format_time(retired['at'])}, new home {retired['new_home']}{rest}"
