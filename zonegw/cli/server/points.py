"""`zonegw server points`: lists the recovery points of one server."""

from __future__ import annotations

import argparse
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from raftreg.model.recovery_points import RecoveryPoint, recovery_points
from raftreg.model.server_description import is_partial
from raftreg.model.server_disks import DISK_ID, was_quiesced
from raftreg.service.printing import PlainTable, printable
from zonegw.cli.connection import Commands, show
from zonegw.cli.server.arguments import add_one, add_verb, log_in, options_for_one
from zonegw.cli.server.report import format_age

if TYPE_CHECKING:
    from zonegw.servers.adapters.cloud import Cloud
    from zonegw.servers.model.backups import Backup


@dataclass(frozen=True)
class _Row:
    """A recovery point's line in the output. `at` and `point` are its values for these options.

    `zones` have a copy of all its `images`, and `holds` are the operations that keep it from being deleted.
    """

    at: str
    point: str
    age_s: int
    type: str
    state: str
    server: str
    zones: list[str]
    quiesced: bool | None
    images: list[str]
    holds: list[str]
    volumes: list[dict[str, str | int | None]]


def add_command(verbs: Commands) -> None:
    add = add_verb(verbs, "points", "list one server's recovery points, with those from before it was restored", _list)
    add_one(add, "server")
    add("--volume", action="store_true", help="list the backups of the volume with this name or ID instead")


def _list(arguments: argparse.Namespace) -> int:
    from zonegw.servers.restore.lookup import find_server_history

    cloud = log_in(arguments)
    if arguments.volume:
        return _list_of_volume(arguments, cloud)
    history, _ = find_server_history(cloud, options_for_one(arguments, cloud))
    points = sorted(recovery_points(history.backups), key=lambda point: -point.taken_s)
    rows = [_describe(point, cloud.now_s()) for point in points]
    columns = ["--at", "--point", "state", "type", "age", "copies"]
    if any(row.volumes for row in rows):
        columns.append("volumes")
    table = PlainTable(*columns)
    names: dict[object, str] = {}
    for row in rows:
        saved: dict[object, str] = {
            volume["id"]: str(volume["name"] or volume["id"]) for volume in row.volumes if volume["backup"]
        }
        names = saved | names
        states = [row.state]
        if row.server != history.server:
            states.append("inherited")
        if row.holds:
            states.append("held")
        cells = [row.at, row.point, ", ".join(states), row.type, format_age(row.age_s), ", ".join(row.zones)]
        cells.append(", ".join(saved.values()))
        table.add_row(*cells[: len(columns)])
    project = cloud.keystone.project_name(history.project)
    lines = [f"volume {name}: {volume_id}" for volume_id, name in names.items() if name != volume_id]
    noun = "the deleted server" if history.deleted_s() else "server"
    lines.append(f"recovery points of {noun} {history.server} in project {project}: {len(rows)}")
    document = {"server": history.server, "project": project, "points": list(map(asdict, rows))}
    return show(arguments, document, table, *map(printable, lines))


def _list_of_volume(arguments: argparse.Namespace, cloud: Cloud) -> int:
    from zonegw.servers.model.backups import format_at
    from zonegw.servers.restore.lookup import find_volume_history

    history = find_volume_history(cloud, options_for_one(arguments, cloud), arguments.name)
    table = PlainTable("--at", "--point", "type", "copies", "server")
    rows = []
    for backup in history.backups:
        at = format_at(backup.taken_s)
        server = None if backup.server in history.ids else backup.server
        table.add_row(
            at, backup.id, backup.kind, ", ".join(backup.copies), (backup.name() or server) if server else "none"
        )
        rows.append(
            {
                "at": at,
                "point": backup.id,
                "type": backup.kind,
                "zones": backup.copies,
                "server": server,
                "images": [backup.id],
            }
        )
    summary = printable(f"backups of {history.volume.title}: {len(rows)}")
    return show(arguments, {"volume": history.volume.id, "points": rows}, table, summary)


def _describe(point: RecoveryPoint[Backup], now_s: float) -> _Row:
    from zonegw.servers.model.backups import format_at
    from zonegw.servers.model.details import record_in

    root = point.root
    images = {backup.properties.get(DISK_ID): backup.id for backup in point.backups}
    standalone = [record for backup in point.backups if (record := record_in(backup.properties))]
    description = root.description()
    state: str
    if point.flaw:
        state = "only volumes" if standalone else point.flaw
    elif any(backup.kept for backup in point.backups):
        state = "retained"
    elif is_partial(root.properties) or (description and description.has_data_elsewhere()):
        state = "partial"
    else:
        state = "complete" if description else "root disk"
    return _Row(
        at=format_at(point.taken_s),
        point=root.id,
        age_s=max(0, int(now_s - point.taken_s)),
        type=root.kind,
        state=state,
        server=root.server,
        zones=sorted(set.intersection(*(set(backup.copies) for backup in point.backups))),
        quiesced=was_quiesced(root.properties, root.created_s),
        images=[backup.id for backup in point.backups],
        holds=sorted({holder for backup in point.backups for holder in backup.holds}),
        volumes=[volume.row(images.get(volume.disk_id)) for volume in root.volumes() or standalone],
    )
