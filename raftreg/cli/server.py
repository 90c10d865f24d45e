"""`raftreg server`: shows which servers can be restored if their zone is lost, and from which recovery point."""

from __future__ import annotations

import argparse
import re
import time
from collections.abc import Collection, Iterable, Iterator
from typing import Any
from uuid import UUID

from raftreg import errors
from raftreg.cli import unregistered
from raftreg.cli.connection import (
    AT_RISK,
    DONE,
    Commands,
    WrongUsage,
    add_command,
    add_noun,
    call_registry,
    count,
    duration_s,
    fields_table,
    format_time,
    print_result,
    rows_table,
)
from raftreg.cli.progress import bar
from raftreg.cli.typed_options import zone_named
from raftreg.client.client import Client, ServerPage
from raftreg.service import handwritten_files
from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.human_values import counted, first_names, size_in_words
from raftreg.service.printing import PlainTable, printable
from raftreg.service.project_ids import respelled
from raftreg.state.limits import SERVERS_MAX
from raftreg.state.schema import (
    DeletedBackups,
    ServerBackup,
    ServerDrill,
    ServerRef,
    ServerReport,
    ServerState,
    ServerSums,
    ZoneServers,
)
from raftreg.state.servers.report import ALL_STATES, STALE_S, STATES
from raftreg.state.servers.verdicts import EXEMPT

_EXAMPLES = """\
  raftreg server list                              those at risk first, and the oldest
  raftreg server list --zone fra --state behind,no_rule
  raftreg server list --max-age 36h --limit 1      for monitoring
  raftreg server show 4fa44310-91b3-4000-8000-000000000001
  raftreg server show web-1
  raftreg server forget 4fa44310-91b3-4000-8000-000000000001
  raftreg server forget --zone fra --older-than 30d --yes
  raftreg server forget --zone fra --runs          its nightly backups were stopped on purpose
"""
_LIST = """\
List the servers that have backups, or that `zonegw server backup` has reported. A server is safe if a rule covers its
newest backup, and another zone can read all its disks. It is not safe if its last backup or drill has failed, or if no
backup holds one of its volumes or its vTPM. Its age is that of the newest backup which another zone can read.
In a zone with nightly runs, a server whose age exceeds 36 hours is stale instead of safe.

Deleted and excluded servers are exempt: they are counted separately, and are never at risk. The report shows how much
space the backups of deleted servers take, and the command that expires them.

The exit status is 0 only if there are servers, all that match are safe or exempt, and no zone's nightly runs have
stopped for 36 hours. It is also 0 if there are servers, but none in the --state that you ask for. With --max-age,
servers may be behind or stale, but no copy may be older than that age, nor the last backup run of their zone.
"""
_FORGET = """\
Take servers that are gone out of the report. Their backups stay. A server returns with its next backup, or when
`zonegw server backup` reports it again. --older-than chooses no server that has no backup at all.

A last copy, which is a deleted backup that another zone keeps, does not stay. Its data are removed after the rule's
--keep, or at once. The command shows such servers, and those that filters select, and needs a confirmation or --yes.
Filters select a server that has a last copy only with --lose-last-copies; otherwise it stays, and the exit status is 5.
"""
_FIRST_COLUMN = f"{'state':13} {'age':7} server"
_FIELDS = ("server", "name", "project", "zone", "state", "reason")
_STATE_WORDS = f"{', '.join(ALL_STATES)}, or at_risk for all but safe, deleted and excluded"
_ZONES_SHOWN_MAX = 20
_LOSSES_SHOWN_MAX = 100
_APPLYING = "A change has not reached all servers yet: this report is not complete."


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "server", summary, _EXAMPLES)
    listing = add_command(verbs, "list", "list the servers, the least protected first", _list, description=_LIST)
    _add_filters(listing)
    listing.add_argument(
        "--max-age",
        type=_age_s,
        metavar="TIME",
        help="exit with status 5 if a server's newest copy is older than this: 36h, 2d",
    )
    listing.add_argument("--limit", type=count, default=100, metavar="N", help="show at most N servers; default 100")
    showing = add_command(verbs, "show", "show a server's state, and where its backups are", _show)
    showing.add_argument("server", metavar="ID_OR_NAME", help="the server's ID in Nova, or its name")
    showing.add_argument(
        "--project", type=_project_id, metavar="ID", help="only servers of this project, if several match"
    )
    forgetting = add_command(
        verbs, "forget", "remove servers that no longer exist from the report", _forget, description=_FORGET
    )
    forgetting.add_argument("servers", nargs="*", metavar="ID", type=_server_id, help="the servers' IDs in Nova")
    _add_filters(forgetting)
    forgetting.add_argument(
        "--older-than", type=_age_s, metavar="TIME", help="only servers whose last backup is older than this: 30d"
    )
    declare_irreversible(forgetting)
    forgetting.add_argument(
        "--lose-last-copies",
        action="store_true",
        help="let the filters also select servers that have a last copy; for named servers, the same as --yes",
    )
    forgetting.add_argument(
        "--runs",
        action="store_true",
        help="stop expecting runs of `zonegw server backup` in --zone, instead of forgetting servers",
    )


def _add_filters(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--zone", dest="zones", action="extend", type=_words, metavar="ZONE", help="only servers of these zones"
    )
    parser.add_argument("--project", type=_project_id, metavar="ID", help="only servers of this project")
    parser.add_argument(
        "--state",
        dest="states",
        action="extend",
        type=_states,
        metavar="STATE",
        help=f"only servers in these states: {_STATE_WORDS}",
    )


def _words(text: str) -> list[str]:
    if not (words := [word.strip() for word in text.split(",") if word.strip()]):
        raise argparse.ArgumentTypeError("the list is empty; give one or more values, separated by commas")
    return words


def _states(text: str) -> list[str]:
    states = [re.sub("[ -]+", "_", word.lower()) for word in _words(text)]
    if unknown := [state for state in states if state not in (*ALL_STATES, "at_risk")]:
        raise argparse.ArgumentTypeError(f"{unknown[0]!r} is none of {_STATE_WORDS}")
    expanded: list[str] = []
    for state in states:
        expanded += STATES[1:] if state == "at_risk" else [state]
    return expanded


def _server_id(text: str) -> str:
    try:
        return str(UUID(text.strip()))
    except ValueError:
        return text


def _project_id(text: str) -> str:
    if "," in text:
        raise argparse.ArgumentTypeError("name one project, not a list")
    return handwritten_files.plain(text).strip()


async def _selected_project(client: Client, typed: str | None) -> str | None:
    """Return the project that --project selects: Keystone's form of a UUID, unless a server has the ID as typed."""
    if typed is None or (meant := respelled(typed)) is None:
        return typed
    return typed if (await client.servers(project=typed, limit=1))["servers"] else meant


def _age_s(text: str) -> int:
    if text.strip().isdigit():
        raise argparse.ArgumentTypeError(f"add a unit: {text}d for days, or h")
    return duration_s(text)


async def collect(client: Client, limit: int | None, **filters: Any) -> ServerPage:
    """Fetch up to `limit` servers (None: all) that match the filters of `Client.servers`, merged into one page."""
    if any(zone != zone.lower() for zone in filters.get("zones", ())):
        zones = await client.zones()
        filters["zones"] = [zone_named(zone, zones) for zone in filters["zones"]]
    filters["project"] = await _selected_project(client, filters.get("project"))
    if {"stale"} < {*filters.get("states", ())}:  # a peer of the previous release refuses that state, and lists none
        known = (await client.servers(limit=1))["sums"]["states"]
        filters["states"] = [state for state in filters["states"] if state != "stale" or state in known]
    merged = page = await client.servers(**filters, limit=min(limit or 1000, 1000))
    while page["next"] is not None:
        left = 1000 if limit is None else limit - len(merged["servers"])
        if left <= 0:
            break
        page = await client.servers(**filters, after=page["next"], limit=min(left, 1000))
        merged["servers"] += page["servers"]
    return merged | {"next": page["next"]}


def _filters(arguments: argparse.Namespace) -> dict[str, Any]:
    return {"zones": arguments.zones or (), "project": arguments.project, "states": arguments.states or ()}


def _list(arguments: argparse.Namespace) -> int:
    page = call_registry(arguments, lambda client: collect(client, arguments.limit, **_filters(arguments)))
    sums = page["sums"]
    servers = page["servers"]
    max_age_s = arguments.max_age
    judged = sums
    accepted: Collection[ServerState] = ["safe"] if max_age_s is None else ["safe", "behind", "stale"]
    if arguments.states and not servers:
        unfiltered = _filters(arguments) | {"states": ()}
        judged = call_registry(arguments, lambda client: collect(client, 1, **unfiltered))["sums"]
        accepted = judged["states"]
    run_age_max_s = STALE_S if max_age_s is None and not arguments.states else max_age_s
    risks = _risk_of_servers(judged, max_age_s, accepted), _risk_of_runs(judged, run_age_max_s)
    risk = " ".join(filter(None, risks)) or None
    zones = [f"zone {zone or 'unknown'}: {summary(own)}" for zone, own in sums["zones"].items()]
    lost = call_registry(arguments, unregistered.counts) if risk and not arguments.json else None
    print_result(
        arguments,
        {"servers": servers, "sums": sums, "more": page["next"] is not None, "at_risk": risk},
        servers_table(servers) if servers else None,
        f"These are the first {len(servers)}: raise --limit for more." if page["next"] else None,
        *(zones if 1 < len(zones) <= _ZONES_SHOWN_MAX else ()),
        summary(sums, is_of_several=len(zones) > 1),
        *_describe_deleted(sums),
        _describe_doubled(servers),
        *unregistered.notes(lost or {}),
        risk,
    )
    return DONE if risk is None else AT_RISK


def _describe_deleted(sums: ServerSums) -> list[str]:
    """Return the lines on the space that the backups of deleted servers take, and on how to expire them."""
    if "deleted_backups" not in sums:
        return []
    zones = [zone or "unknown" for zone, own in sums["zones"].items() if "deleted_backups" in own]
    return [
        f"Deleted servers have left {_describe_space(sums['deleted_backups'])}.",
        f"To expire their nightly backups, log in to each of their zones ({first_names(zones)}), and run this; "
        "--dry-run previews it:",
        f"  {sums['expiry_command']}",
    ]


def _describe_space(space: DeletedBackups) -> str:
    images = f"{counted(space['images'], 'backup image')} of {size_in_words(space['size'])}"
    return f"{images}, and {size_in_words(space['copies_size'])} of copies in other zones"


def _describe_doubled(servers: list[ServerReport]) -> str | None:
    count = sum(any(relative["runs_twice"] for relative in server.get("relatives", ())) for server in servers)
    return f"Listed servers that may run twice after a restore: {count}." if count else None


def _risk_of_runs(sums: ServerSums, max_age_s: int | None) -> str | None:
    """Return a sentence on the zones whose last backup run is older than `max_age_s`, or None if there is none."""
    runs = {zone: own["last_run_s"] or 0 for zone, own in sums["zones"].items()}
    if max_age_s is None or not (stopped := [zone for zone, ago_s in runs.items() if ago_s > max_age_s]):
        return None
    zones = first_names(stopped, _ZONES_SHOWN_MAX)
    return f"No backup run has ended for over {age(max_age_s)} in {zones}: check `zonegw server backup` there."


def _risk_of_servers(sums: ServerSums, max_age_s: int | None, accepted: Collection[ServerState]) -> str | None:
    """Return why the servers are at risk, or None. `accepted` are the states that count as safe."""
    if sums["applying"]:
        return _APPLYING
    if not sums["servers"] and not any(sums["exempt"].values()):
        return "No matching server has a backup. --project takes a project's ID, not its name."
    if at_risk := sums["servers"] - sum(sums["states"].get(state, 0) for state in accepted):
        return f"At risk: {at_risk} of {sums['servers']}. `raftreg server show ID` has the details."
    if max_age_s is not None and (sums["without_copy"] or (sums["oldest_s"] or 0) > max_age_s):
        return f"Not every server has a copy that is at most {age(max_age_s)} old."
    return None


def summary(sums: ZoneServers, *, is_of_several: bool = False) -> str:
    """Format the totals of the report on servers as one line. `is_of_several` means that they cover several zones."""
    states = ", ".join(f"{number} {state}" for state, number in sums["states"].items() if number)
    total = counted(sums["servers"], "server")
    parts = [f"{total}: {states}" if states else total]
    if sums["without_copy"]:
        parts.append(f"{sums['without_copy']} without a usable copy in another zone")
    if sums["oldest_s"] is not None:
        parts.append(f"the oldest copy is {age(sums['oldest_s'])} old")
    if exempt := [f"{number} {state}" for state, number in sums["exempt"].items() if number]:
        parts.append(f"not counted: {', '.join(exempt)}")
    if (run_s := sums["last_run_s"]) is not None:
        parts.append(f"last backup run {age(run_s)} ago{' or later' if is_of_several else ''}")
    return "; ".join(parts)


def age(seconds: int) -> str:
    """Format a duration with at most its two largest units, such as "2d3h"."""
    parts = (seconds // 86_400, "d"), (seconds // 3600 % 24, "h"), (seconds // 60 % 60, "m"), (seconds % 60, "s")
    first = next((place for place, (number, _) in enumerate(parts) if number), 3)
    return "".join(f"{number}{unit}" for number, unit in parts[first : first + 2] if number) or "0s"


def servers_table(servers: Iterable[ServerReport]) -> PlainTable:
    """Build the table of servers. It has only two columns, so that it is never split and `grep` finds whole entries."""
    rows = []
    for server in servers:
        first = f"{server['state']:13} {'-' if server['age_s'] is None else age(server['age_s']):7} {server['server']}"
        newest = server["newest"]
        copy = server["copy"]
        backups = f"newest backup {_describe_backup(newest)}" + (
            "" if _is_same(newest, copy) else f"; copy {_describe_backup(copy)}"
        )
        backups = backups if newest or copy else "no usable backup"
        where = f"zone {server['zone']}, project {server['project']}"
        name = repr(server["name"]) if server["name"] else None
        drill = f"drill {_describe_drill(server['drill'])}" if server["drill"] else None
        details = filter(
            None, [name, server["reason"], *server["notes"], drill, backups, _describe_scrubs(server), where]
        )
        rows.append({_FIRST_COLUMN: first, "details": "; ".join(details)})
    return rows_table((_FIRST_COLUMN, "details"), rows)


def _is_same(newest: ServerBackup | None, copy: ServerBackup | None) -> bool:
    return newest is not None and copy is not None and newest["uuid"] == copy["uuid"]


def is_current(server: ServerReport) -> bool:
    """Return whether the server can be restored in another zone from its newest backup, and that is not stale."""
    return server["restorable"] and server["state"] != "stale" and _is_same(server["newest"], server["copy"])


def _describe_backup(backup: ServerBackup | None) -> str:
    if backup is None:
        return "none"
    suffix = " (deleted)" if backup["deleted"] else ""
    return f"{backup['name'] or backup['uuid']} {format_time(backup['created_at'])}{suffix}"


def _describe_scrubs(server: ServerReport) -> str:
    """Describe when each data store with the server's copy was last scrubbed; "" if there is none."""
    return ", ".join(
        f"store {scrub['store']} in {scrub['zone']} "
        + ("never verified" if scrub["verified_at"] is None else f"verified {format_time(scrub['verified_at'])}")
        for scrub in server["scrubs"]
    )


def _describe_drill(drill: ServerDrill) -> str:
    when = f"{format_time(drill['time'])} in {drill['zone']}"
    return f"passed {when}" if drill["passed"] else f"FAILED {when}: {drill['failure']!r}"


async def _find_servers(client: Client, text: str, project: str | None) -> list[ServerReport]:
    """Return the servers whose ID, or else name, is `text`. A search by name reads all servers, as there is no
    index.
    """
    project = await _selected_project(client, project)
    try:
        return await client.server(_server_id(text), project=project)
    except errors.NotFound:
        with bar("reading the servers"):
            named = [
                server for server in (await collect(client, None, project=project))["servers"] if server["name"] == text
            ]
        if not named:
            raise
    return [report for server in named for report in await client.server(server["server"], project=server["project"])]


def _backups_table(backups: Iterable[ServerBackup]) -> PlainTable | None:
    """Build the table of a server's backups, or return None if it has none."""
    rows: list[dict[str, Any]] = []
    for backup in backups:
        zones = ", ".join(backup["zones"]) or "no zone"
        if backup["deleted"]:
            zones += " (deleted; the last copy)"
        rows.append({**backup, "made": format_time(backup["created_at"]), "is_in": zones})
    has_several_disks = any(row.get("disk", "1/1") != "1/1" for row in rows)
    columns = ("uuid", "name", "disk", "made", "is_in") if has_several_disks else ("uuid", "name", "made", "is_in")
    return rows_table(columns, rows) if rows else None


def _show(arguments: argparse.Namespace) -> int:
    servers = call_registry(arguments, lambda client: _find_servers(client, arguments.server, arguments.project))
    parts: list[PlainTable | str | None] = []
    for server in servers:
        copy = server["copy"]
        drill = server["drill"]
        fields: dict[str, Any] = {name: value for name, value in server.items() if name in _FIELDS}
        fields["recovery point"] = "none" if copy is None else f"{copy['uuid']} in {', '.join(copy['zones'])}"
        if copy is not None and not server["restorable"]:
            fields["recovery point"] += (
                ", but a restore leaves it out" if server["state"] == "deleted" else ", but it can't be restored now"
            )
        fields["age"] = None if server["age_s"] is None else age(server["age_s"])
        if (quiesced := server.get("quiesced")) is not None:
            fields["quiesced"] = "yes" if quiesced else "no: the disks are as after a power failure"
        fields["last scrub"] = None if copy is None else _describe_scrubs(server) or "unknown"
        if "deleted_backups" in server:
            fields["space"] = _describe_space(server["deleted_backups"])
        fields["last drill"] = "none" if drill is None else f"{_describe_drill(drill)}, from backup {drill['backup']}"
        parts += (fields_table(fields), _backups_table(server["backups"]), *map(printable, server["notes"]))
        if copy is not None and copy["deleted"]:
            deleted = {backup["uuid"] for backup in server["backups"] if backup["deleted"]}
            for uuid in (uuid for uuid in server.get("disks", [copy["uuid"]]) if uuid in deleted):
                parts.append(f"`zonegw data undelete {uuid}` in {copy['zones'][0]} restores the deleted backup.")
    print_result(arguments, {"servers": servers}, *parts)
    return DONE if all(server["state"] in ("safe", *EXEMPT) for server in servers) else AT_RISK


def _forget(arguments: argparse.Namespace) -> int:
    if arguments.runs:
        return _forget_runs(arguments)
    by_options = arguments.zones or arguments.states or arguments.older_than is not None
    is_ambiguous = arguments.servers and by_options
    if is_ambiguous or not (arguments.servers or by_options or arguments.project):
        raise WrongUsage("name servers by their IDs, or choose them with --zone, --project, --state or --older-than")
    servers = call_registry(arguments, lambda client: _select_servers(client, arguments))
    spared = []
    if not (arguments.servers or arguments.lose_last_copies):
        spared = list(filter(_has_last_copy, servers))
        servers = [server for server in servers if not _has_last_copy(server)]
    endangered = list(filter(_has_last_copy, servers))
    if arguments.servers and arguments.lose_last_copies:
        arguments.yes = True
    confirm(arguments, *_describe_losses([] if arguments.servers else servers, endangered))
    forgotten = call_registry(arguments, lambda client: _forget_all(client, servers))
    lines = [f"Servers forgotten: {forgotten}. Their images stay until they are deleted."]
    if endangered:
        lines.append(f"Last copies that are removed after their rule's --keep, or at once: {len(endangered)}.")
    if spared:
        names = printable(first_names([server["server"] for server in spared]))
        lines.append(f"Not forgotten, because of a last copy: {names}. Name them, or add --lose-last-copies.")
    print_result(arguments, {"servers": servers, "forgotten": forgotten, "spared": spared}, *lines)
    return AT_RISK if spared else DONE


def _has_last_copy(server: ServerReport) -> bool:
    return any(copy and copy["deleted"] for copy in server.get("backups", [server["copy"]]))


def _describe_losses(selected: list[ServerReport], endangered: list[ServerReport]) -> Iterator[PlainTable | str]:
    """Yield tables and lines on the servers that filters have `selected`, and on those that would lose a last copy."""
    if selected:
        yield servers_table(selected[:_LOSSES_SHOWN_MAX])
        yield f"This forgets {counted(len(selected), 'server')}. The report then ignores their present backups."
    if endangered:
        yield servers_table(endangered[:_LOSSES_SHOWN_MAX])
        yield (
            f"{counted(len(endangered), 'server')} would lose a last copy, perhaps the only data. To keep it, first "
            "run `zonegw data undelete UUID` in its zone."
        )


def _forget_runs(arguments: argparse.Namespace) -> int:
    chooses_servers = arguments.servers or arguments.project or arguments.states or arguments.older_than is not None
    if chooses_servers or not arguments.zones:
        raise WrongUsage(
            "--runs needs --zone, and forgets no server: leave out IDs, --project, --state and --older-than"
        )

    async def forget(client: Client) -> list[str]:
        known = await client.zones()
        zones = [zone_named(zone, known) for zone in arguments.zones]
        await client.servers(zones=zones, limit=1)  # it refuses unknown zones
        for zone in zones:
            await client.forget_servers([], runs_of=zone)
        return zones

    zones = call_registry(arguments, forget)
    line = f"No further backup run is expected in {', '.join(zones)}, until one ends there. No server was forgotten."
    return print_result(arguments, {"servers": [], "forgotten": 0, "runs_of": zones}, line)


async def _select_servers(client: Client, arguments: argparse.Namespace) -> list[ServerReport]:
    if arguments.servers:
        project = await _selected_project(client, arguments.project)
        return [server for name in arguments.servers for server in await client.server(name, project=project)]
    servers = (await collect(client, None, **_filters(arguments)))["servers"]
    until_us = time.time_ns() // 1000 - (arguments.older_than or 0) * 1_000_000
    return [server for server in servers if not arguments.older_than or _was_last_backed_up_before(server, until_us)]


def _was_last_backed_up_before(server: ServerReport, time_us: int) -> bool:
    last = server["newest"] or next(iter(server.get("backups", ())), server["copy"])
    return last is not None and last["created_at"] < time_us


async def _forget_all(client: Client, servers: list[ServerReport]) -> int:
    named: list[ServerRef] = [{"server": server["server"], "project": server["project"]} for server in servers]
    forgotten = 0
    for start in range(0, len(named), SERVERS_MAX):
        forgotten += await client.forget_servers(named[start : start + SERVERS_MAX])
    return forgotten
