"""`zonegw server saved-states` and `holds`: list and remove what rollbacks and restores leave behind."""

from __future__ import annotations

import argparse
import time
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.human_values import counted, first_names, listed
from raftreg.service.printing import PlainTable, printable
from zonegw.cli.connection import Commands, show
from zonegw.cli.server.arguments import add_verb, log_in, parse_expiry
from zonegw.cli.server.report import format_age
from zonegw.errors import ConfigError
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import FAILED

if TYPE_CHECKING:
    from zonegw.servers.adapters.cloud import Cloud
    from zonegw.servers.rollback.leftovers import SavedState

_DELETED = "deleted"
_DUE = "would delete"
_GIB = 1 << 30
_SERVERS_SHOWN_MAX = 3


def add_commands(verbs: Commands) -> None:
    text = "list the states that rollbacks have saved before and after their changes, or delete old ones"
    add = add_verb(verbs, "saved-states", text, _handle_saved_states)
    add("servers", nargs="*", metavar="SERVER", help="a server's name or ID; default: all servers")
    add("--project", help="only the servers of this project (name or ID)")
    text = "delete the states that are older than AGE, like 30d; their rollbacks can then no longer be undone"
    add("--expire", type=parse_expiry, metavar="AGE", help=text)
    add("--dry-run", action="store_true", help="only show what --expire would delete")
    declare_irreversible(verbs.choices["saved-states"])
    text = "list the holds with which rollbacks and restores keep backups from being deleted, or release one"
    add = add_verb(verbs, "holds", text, _handle_holds)
    add("--release", metavar="HOLD", help="release this hold; first make sure that its command no longer runs")
    declare_irreversible(verbs.choices["holds"])


@dataclass
class _StateRow:
    """A saved state's line in the output. `size` is in bytes, and `reason` explains a state that --expire has left."""

    point: str
    server: str
    name: str
    project: str
    type: str
    at: str
    age_s: int
    size: int
    images: list[str]
    state: str
    reason: str | None = None


def _handle_saved_states(arguments: argparse.Namespace) -> int:
    cloud = log_in(arguments)
    rows = []
    expired = []
    for state in _select_states(arguments, cloud):
        row = _describe_state(cloud, state)
        # The gateway's clock and this machine's must both show the age.
        local_age_s = max(0, time.time() - state.point.taken_s)
        if arguments.expire is not None and min(row.age_s, local_age_s) >= arguments.expire:
            _expire(cloud, state, row, is_dry=True)
        if row.state == _DUE:
            expired.append((state, row))
        rows.append(row)
    if expired and not arguments.dry_run:
        loss = "These states will be deleted, so that no rollback can return to them:"
        confirm(arguments, loss, _tabulate([row for _, row in expired]))
        for state, row in expired:
            _expire(cloud, state, row, is_dry=False)
    lines = [f"{row.state}: {row.point}: {row.reason}" for row in rows if row.reason]
    lines.append(f"saved states in {cloud.zone}: {sum(row.state != _DELETED for row in rows)}")
    tables = [_tabulate(rows)] if rows else []
    show(arguments, {"zone": cloud.zone, "states": list(map(asdict, rows))}, *tables, *map(printable, lines))
    return 1 if any(row.state == FAILED for row in rows) else 0


def _tabulate(rows: list[_StateRow]) -> PlainTable:
    table = PlainTable("--point", "server", "project", "type", "age", "size", "state")
    for row in rows:
        size = f"{row.size / _GIB:.1f} GiB"
        table.add_row(row.point, row.name, row.project, row.type, format_age(row.age_s), size, row.state)
    return table


def _select_states(arguments: argparse.Namespace, cloud: Cloud) -> list[SavedState]:
    """Return the saved states of the chosen project and servers. Raises ConfigError for an unclear name."""
    from zonegw.servers.rollback.leftovers import list_saved_states

    project = cloud.keystone.resolve_project(arguments.project) if arguments.project else None
    states = [state for state in list_saved_states(cloud) if project in (None, state.series.project)]
    chosen = set()
    for name in arguments.servers:
        servers = {state.series.server for state in states if name in (state.series.server, state.series.name())}
        if not servers:
            raise ConfigError(f"no server {name!r:.80} has a saved state in {cloud.zone}")
        if len(servers) > 1:
            raise ConfigError(f"{name!r:.80} may be {listed(sorted(servers))}: give an ID, or --project")
        chosen |= servers
    return [state for state in states if not chosen or state.series.server in chosen]


def _describe_state(cloud: Cloud, state: SavedState) -> _StateRow:
    from zonegw.servers.model.backups import format_at

    point = state.point
    return _StateRow(
        point=point.root.id,
        server=state.series.server,
        name=state.series.name() or state.series.server,
        project=cloud.keystone.project_name(state.series.project),
        type=point.root.kind,
        at=format_at(point.taken_s),
        age_s=max(0, int(cloud.now_s() - point.taken_s)),
        size=sum(backup.size for backup in point.backups),
        images=[backup.id for backup in point.backups],
        state=point.flaw or "complete",
    )


def _expire(cloud: Cloud, state: SavedState, row: _StateRow, *, is_dry: bool) -> None:
    """Delete a saved state unless it is still needed, and enter the result into its row."""
    from zonegw.servers.rollback.leftovers import delete_saved_state, why_needed

    try:
        row.reason = why_needed(cloud, state)
        if row.reason:
            row.state = "kept"
        elif is_dry:
            row.state = _DUE
        else:
            delete_saved_state(cloud, state)
            row.state = _DELETED
    except ServerError as error:
        row.state = FAILED
        row.reason = str(error)


def _handle_holds(arguments: argparse.Namespace) -> int:
    from zonegw.servers.restore.holds import Hold
    from zonegw.servers.rollback.leftovers import find_unfinished, list_holds

    cloud = log_in(arguments)
    holds = list_holds(cloud)
    if arguments.release:
        if arguments.release not in holds:
            raise ConfigError(f"there is no hold {arguments.release!r:.140}: `zonegw server holds` lists them")
        backups = holds[arguments.release]
        if server := find_unfinished(cloud, arguments.release, backups):
            confirm(
                arguments,
                f"The unfinished rollback of server {server.id} needs this hold, which has its progress. Without it, "
                "the server stays as it is, perhaps locked and with disks of different days. `zonegw server rollback` "
                "can finish, undo or cancel the rollback instead.",
            )
        if warnings := Hold(cloud.gateway, arguments.release, backups).release():
            raise RuntimeError(warnings[0])
        document = {"released": arguments.release, "images": [backup.id for backup in backups]}
        return show(arguments, document, f"released {counted(len(backups), 'backup')}")
    table = PlainTable("hold", "since", "servers")
    rows = []
    lines = []
    for holder, backups in holds.items():
        since = min(backup.holds[holder] for backup in backups)
        names = sorted({backup.name() or backup.server for backup in backups})
        table.add_row(holder, since, first_names(names, _SERVERS_SHOWN_MAX))
        is_unfinished = find_unfinished(cloud, holder, backups) is not None
        if is_unfinished:
            lines.append(f"{holder}: this rollback has not finished: if none runs, repeat, undo or cancel it")
        images = [backup.id for backup in backups]
        rows.append({"hold": holder, "since": since, "servers": names, "images": images, "unfinished": is_unfinished})
    lines.append(f"holds: {len(rows)}")
    tables = [table] if rows else []
    return show(arguments, {"holds": rows}, *tables, *map(printable, lines))
