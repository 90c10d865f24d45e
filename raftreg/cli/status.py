"""`raftreg status`: shows the state of all peers, and the zones that are unreachable or have parked writes."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raftreg import config, errors
from raftreg.backup import newest
from raftreg.cli import level, parked_writes, restriction
from raftreg.cli.connection import (
    FAILED,
    Commands,
    add_command,
    advise_if_unreachable,
    call_registry,
    print_json,
)
from raftreg.cli.parked_writes import ParkedWrites
from raftreg.cli.unreachable_zones import UnreachableZones, describe_unreachable, find_unreachable
from raftreg.client.client import Client
from raftreg.service.capacity import forecast
from raftreg.service.command_line.results import add_check, report_check
from raftreg.service.human_values import counted, first_names
from raftreg.service.printing import Cell, PlainTable, Style, print_table
from raftreg.state.schema import Zone

_EXAMPLES = """\
  raftreg status
  raftreg status /srv/registry --json
  raftreg status --check
"""
_COLUMNS = (
    "name",
    "role",
    "term",
    "index",
    "applied",
    "db size",
    "stale",
    "backup",
    "errors",
)
_ZONES_WAIT_S = 10.0
_NO_BACKUP = (
    f"the voters have recorded no backup of the registry in the last {newest.RECENT_DAYS} days: set [backup] in "
    "raftreg.toml, or run `raftreg backup create` (docs/guide/backup.md)"
)
_ROLE_STYLES: dict[str, Style] = {
    "leader": "bold green",
    "follower": "green",
    "observer": "cyan",
    "learner": "cyan",
    "candidate": "yellow",
    "recovering": "yellow",
}


def add(commands: Commands, summary: str) -> None:
    parser = add_command(
        commands,
        "status",
        summary,
        _status,
        description="It also names the zones that are unreachable or have parked writes. Exit status 1 if no peer "
        "knows a leader.",
        examples=_EXAMPLES,
    )
    parser.add_argument(
        "directory", metavar="DIR", type=Path, nargs="?", help="a peer's or the cluster's directory, as with --config"
    )
    add_check(parser)


def _status(arguments: argparse.Namespace) -> int:
    answers, zones, parked = call_registry(arguments, _query_peers_and_zones)
    away = None if zones is None else find_unreachable(zones)
    has_backup = newest.has_recent(answer for answer in answers.values() if not _failed(answer))
    if arguments.json:
        with_parked = None if parked is None else {zone: count for zone, count in parked.items() if count}
        cluster_fields = {"zones_away": away, "parked_writes": with_parked, "recent_backup": has_backup}
        # Repeat these fields in each peer's entry, since programs read every top-level key as a peer.
        print_json(
            {url: status.to_wire() if _failed(status) else status | cluster_fields for url, status in answers.items()}
        )
    else:
        print_table(_table(answers))
        for line in filter(None, [numbers_left(answers), _clocks(answers), *_forecasts(answers), *_problems(answers)]):
            print(line)
        if has_backup is False:
            print(_NO_BACKUP)
        for line in restriction.summarize(zones or {}):
            print(line)
        for line in ["it is unknown which zones are unreachable"] if away is None else describe_unreachable(away):
            print(line)
        for line in parked_writes.describe(parked or {}):
            print(line)
    advise_if_unreachable(arguments, answers)
    if not any(not _failed(answer) and answer["leader"] for answer in answers.values()):
        return FAILED
    findings = _findings(answers, away, has_backup=has_backup) + _parked_findings(parked, zones)
    return report_check("raftreg", findings if arguments.check else [])


def _findings(answers: dict[str, Any], away: UnreachableZones | None, *, has_backup: bool | None) -> list[str]:
    """Return what needs an operator's attention in the status of the peers and zones."""
    found = []
    for name, answer in answers.items():
        if _failed(answer):
            found.append(f"{name} is unreachable")
        elif answer.get("errors"):
            found.append(f"{answer['name']} has {counted(len(answer['errors']), 'error')}")
        elif role_of(answer) not in ("leader", "follower", "observer"):
            found.append(f"{answer['name']} has the role {role_of(answer)}")
    if away is None:
        found.append("the state of the zones is unknown")
    elif away["count"]:
        found.append(counted(away["count"], "unreachable zone"))
    if has_backup is False:
        found.append("the registry has no recent backup")
    return found


def _parked_findings(parked: ParkedWrites | None, zones: dict[str, Zone] | None) -> list[str]:
    """Return the findings on parked writes. Unknown and unreachable zones are findings already."""
    if zones is None:
        return []
    if parked is None:
        return ["it is unknown whether zones have parked writes"]
    found = []
    if names := [zone for zone, count in parked.items() if count]:
        found.append(f"parked writes in {first_names(names)}")
    if names := [zone for zone, count in parked.items() if count is None and zone in zones and zones[zone]["live"]]:
        found.append(f"no report of parked writes from {first_names(names)}")
    return found


async def _query_peers_and_zones(
    registry: Client,
) -> tuple[dict[str, Any], dict[str, Zone] | None, ParkedWrites | None]:
    """Return the status of all peers, all zones, and their parked writes. The last two are None without a leader or on
    an error.
    """
    answers = await _query_peers(registry)
    if not any(not _failed(answer) and answer["leader"] for answer in answers.values()):
        return answers, None, None
    try:
        async with asyncio.timeout(registry.paths.extend_deadline(_ZONES_WAIT_S)):
            zones = await registry.zones(consistency="stale")
    except (errors.RegistryError, TimeoutError):
        return answers, None, None
    return answers, zones, await parked_writes.query(registry, answers) if zones else {}


async def query_membership(registry: Client) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the voters and learners by name (empty if unavailable), and each peer's status or error by URL."""
    answers = await registry.peer_status()
    if all(map(_failed, answers.values())):
        return {}, answers
    try:
        members = await registry.voters()
    except errors.RegistryError:
        return {}, answers
    learners = [member["api"] for member in members.values() if member["api"] and not member["votes"]]
    if learners:
        answers = await registry.peer_status(also=learners)
    return members, answers


def role_of(status: Mapping[str, Any]) -> str:
    """Return the role to display for a peer: "learner" while it waits to become a voter, or else its reported role."""
    return "learner" if status["name"] in status["voters"]["learners"] else str(status["role"])


def no_vote_yet(name: str) -> str:
    return f"{name} doesn't vote yet: repeat `raftreg peer add`, or when it has caught up `raftreg peer promote {name}`"


async def _query_peers(registry: Client) -> dict[str, Any]:
    """Return each peer's status by URL. For a failed request, return the error by the peer's name, or else its URL.

    Errors are dropped if all current voters and learners respond, since the configuration may list removed peers.
    """
    members, answers = await query_membership(registry)
    if not members:
        return answers
    urls = {member["api"]: name for name, member in members.items()}
    all_respond = members.keys() <= {answer["name"] for answer in answers.values() if isinstance(answer, dict)}
    statuses = {}
    for url, answer in answers.items():
        if not _failed(answer):
            statuses[url] = answer
        elif not all_respond:
            statuses[urls.get(url, url)] = answer
    return statuses


def _failed(answer: object) -> bool:
    return isinstance(answer, errors.RegistryError)


def _table(answers: dict[str, Any]) -> PlainTable:
    table = PlainTable(*_COLUMNS, title=_title(answers))
    for url, answer in answers.items():
        if _failed(answer):
            table.add_row(
                url.removeprefix("https://"),
                Cell("refuses" if isinstance(answer, errors.Forbidden) else "unreachable", "red"),
            )
        else:
            table.add_row(*row_of(answer))
    for row in _observer_rows(answers):
        table.add_row(*row)
    return table


def _observer_rows(answers: dict[str, Any]) -> list[list[Cell | str]]:
    """Return a table row for each observer that the leader reports, but whose own status is missing."""
    answering = [answer for answer in answers.values() if not _failed(answer)]
    shown = {answer["name"] for answer in answering}
    seen = {
        name: link for answer in answering if answer["role"] == "leader" for name, link in answer["observers"].items()
    }
    role = Cell("observer", _ROLE_STYLES["observer"])
    return [[name, role, "", str(link["match"])] for name, link in seen.items() if name not in shown]


def numbers_left(answers: dict[str, Any]) -> str | None:
    """Return a line on how long the 32-bit image numbers will last, or None if no peer responded."""
    answering = [answer for answer in answers.values() if not _failed(answer)]
    if not answering:
        return None
    ids = min(answering, key=lambda answer: answer["role"] != "leader")["ids"]
    days = ids["days"]["int32"]
    lasts = "the rate is not known yet"
    if days is not None:
        lasts = f"{days:,.0f} days at {ids['per_day']:,.0f} per day"
    elif ids["per_day"] is not None:
        lasts = "none were issued in the last day"
    return f"next image number: {ids['next']}; left up to 2^31-1: {ids['remaining']['int32']:,} ({lasts})"


def _forecasts(answers: dict[str, Any]) -> list[str]:
    """Return a line for each peer that forecasts when its storage will be full."""
    return [
        f"{answer['name']} is full {forecast.format_forecast(answer['db']['full_first'], answer['db']['full_in_s'])}"
        for answer in answers.values()
        if not _failed(answer) and answer["db"]["full_first"]
    ]


def _problems(answers: dict[str, Any]) -> list[str]:
    """Return a line for each unreachable peer, reported error and waiting learner, and any hint on the feature
    level.
    """
    lines = []
    for answer in answers.values():
        if _failed(answer):
            lines.append(answer.message)
        else:
            lines += [f"{answer['name']}: {error}" for error in answer.get("errors", [])]
            if role_of(answer) == "learner":
                lines.append(no_vote_yet(answer["name"]))
    levels = level.levels_from_leader(answers)
    return lines if levels is None else [*lines, *level.next_step(levels)]


def _last_backup(status: dict[str, Any]) -> str:
    """Format the age of a peer's newest backup for the table, or the reason why there is none."""
    schedule = status["backup"]
    if (age_s := status["backup_age_s"]) is not None:
        return f"{age_s / 3600:.1f} h ago" if age_s < 2 * 86_400 else f"{age_s / 86_400:.0f} days ago"
    if schedule is None:
        return "no schedule"
    return "none yet"


def _clocks(answers: dict[str, Any]) -> str | None:
    """Return a line with each peer's clock offset from the majority, and its uncertainty; None if none is measured."""
    clocks = {answer["name"]: answer["clock"] for answer in answers.values() if not _failed(answer)}
    compared = [
        f"{name} {clock['ahead_s']:+.3f} s (± {clock['error_s']:.3f})"
        for name, clock in clocks.items()
        if clock["ahead_s"] is not None
    ]
    return f"clocks, compared with the majority's: {', '.join(compared)}" if compared else None


def _title(answers: dict[str, Any]) -> str:
    for answer in answers.values():
        if not _failed(answer):
            leader = answer["leader"] or "unknown"
            in_force = answer["level"]["in_force"]
            return f"cluster {answer['cluster_id']}, epoch {answer['epoch']}, leader {leader}, feature level {in_force}"
    is_refused = any(isinstance(answer, errors.Forbidden) for answer in answers.values())
    return "this certificate is refused" if is_refused else "no peer responds"


def row_of(status: dict[str, Any]) -> list[Cell | str]:
    """Return the table row of a peer."""
    staleness = status.get("staleness_s")
    role = role_of(status)
    return [
        str(status["name"]),
        Cell(role, _ROLE_STYLES.get(role, "")),
        str(status["term"]),
        str(status["last_index"]),
        str(status["applied"]),
        f"{status['db']['used_bytes'] / config.MIB:.1f} MiB",
        "unknown" if staleness is None else f"{staleness:.2f} s",
        _last_backup(status),
        str(len(status.get("errors", []))),
    ]
