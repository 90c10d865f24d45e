"""Applies the commands that concern Nova servers: the results of backup runs and drills, the zones' reports on their
copies and storage, and an operator's removal of servers from the report.
"""

from __future__ import annotations

from raftreg.model import owner_pages
from raftreg.model.findings import Finding
from raftreg.model.recovery_points import server_of
from raftreg.state import zone_rights
from raftreg.state.context import Context, Refused
from raftreg.state.copies import places, replication
from raftreg.state.encoding.indexes import value_prefixes
from raftreg.state.encoding.tables import pack
from raftreg.state.limits import STORES_MAX
from raftreg.state.queries import get_image, get_zone
from raftreg.state.schema import (
    Doubts,
    DoubtsSet,
    DrillRecorded,
    ForgetServers,
    RecordDrill,
    ReportServers,
    ServersForgotten,
    SetDoubts,
    SetPlaces,
    ZoneFinding,
)
from raftreg.state.servers import (
    missing_owners,
    retained_copies,
    rows,
    standing,
    verdicts,
)
from raftreg.state.servers.changes import (
    reevaluate_all,
    refresh_last_copy,
    release_last_copies,
    save_server,
    set_scrub_times,
)
from raftreg.state.servers.rows import WORK, Drill
from raftreg.state.zones.registration import require_zone

_UNLISTED = "its project is not on the list of its restricted zone; add it with `raftreg zone restrict`"


def forget_servers(ctx: Context, command: ForgetServers) -> ServersForgotten:
    """Remove servers from the recovery report until their next backup, or until a backup run reports them again.

    The retention period of their last copies starts.
    """
    forgotten = 0
    if "runs_of" in command:
        ctx.delete(rows.RUNS + command["runs_of"].encode())
    for named in command["servers"]:
        row = rows.read(ctx.view, rows.key_of((named["server"], named["project"])))
        if row.place:
            forgotten += 1
        row.backups = []
        row.finding = None
        ctx.delete(rows.UNENDED + row.key)
        release_last_copies(ctx, row, list(row.last))
        save_server(ctx, row)
    return {"forgotten": forgotten, "revision": ctx.head.revision}


def report_servers(ctx: Context, command: ReportServers) -> DoubtsSet:
    """Store the results of a zone's backup run for some servers. Ignore servers whose backups are from another zone."""
    zone = command["zone"]
    changed = False
    require_zone(ctx, zone)
    sender = zone_rights.restricted_sender(ctx, command)
    for reported in command["findings"]:
        if sender and reported["project"] not in sender.projects:
            _record_unlisted_failure(ctx, sender.name, reported)
            continue  # a refusal would also hold up the findings of the zone's own projects
        row = rows.read(ctx.view, rows.key_of((reported["server"], reported["project"])))
        finding: ZoneFinding = {**reported, "zone": zone}
        if finding == row.finding:
            continue
        if row.has_data and verdicts.evaluate(ctx.view, row).group.zone != zone:
            continue
        row.finding = finding
        changed = True
        ctx.put(rows.FINDINGS + row.key, pack(finding))
        save_server(ctx, row)
    if "last_run" in command:
        ctx.put(rows.RUNS + zone.encode(), pack(min(command["last_run"], ctx.time_us)))
    return {"changed": changed, "revision": ctx.head.revision}


def _record_unlisted_failure(ctx: Context, zone: str, reported: Finding) -> None:
    """Record that a restricted zone has made no backup of its server whose project is outside its list.

    The zone may be stolen, so its finding must only ever put a known server of that zone at risk. Only the time is
    taken from it, and the command's result doesn't reveal whether the server exists.
    """
    if reported["result"] not in ("failed", "skipped"):
        return
    row = rows.read(ctx.view, rows.key_of((reported["server"], reported["project"])))
    if not row.has_data:
        return
    verdict = verdicts.evaluate(ctx.view, row)
    if verdict.group.zone != zone or verdict.group.state == "deleted":
        return
    previous = verdict.finding
    finding: ZoneFinding = {
        "server": reported["server"],
        "project": reported["project"],
        "name": previous["name"] if previous else "",
        "result": "failed",
        "reason": _UNLISTED,
        "lacks": previous["lacks"] if previous else [],
        "time": min(reported["time"], ctx.time_us),
        "zone": zone,
    }
    # A failure from before the newest backup would replace a later failure, and make the server safe again.
    if verdict._replace(finding=finding).was_missed:
        row.finding = finding
        ctx.put(rows.FINDINGS + row.key, pack(finding))
        save_server(ctx, row)


def record_drill(ctx: Context, command: RecordDrill) -> DrillRecorded:
    """Record the result of a drill (a trial restore) as the latest one of the backup's server.

    The result stays as long as the server is in the report.
    """
    require_zone(ctx, command["zone"])
    uuid = command["backup"]
    image = get_image(ctx.view, {"uuid": uuid})
    server = None if image is None or "deleted" in image else server_of(image)
    if server is None:
        number = standing.find(ctx.view, {"uuid": uuid})[0]
        server = server_of(retained_copies.get(ctx.view, command["zone"], number or 0))
    row = None if server is None else rows.read(ctx.view, rows.key_of(server))
    if server is None or row is None or not row.place:
        raise Refused("server_not_found", f"image {uuid} is deleted, or is no backup of a server in the report")
    if (sender := zone_rights.restricted_sender(ctx, command)) and server[1] not in sender.projects:
        raise Refused("forbidden", sender.refusal("record drills of other projects' servers"))
    row.drill = Drill(
        ctx.time_us // 1_000_000, command["zone"], bytes.fromhex(uuid.replace("-", "")), command["failure"]
    )
    save_server(ctx, row)
    return {"server": server[0], "revision": ctx.head.revision}


def set_doubts(ctx: Context, command: SetDoubts) -> DoubtsSet:
    """Replace a zone's health report on its copies. The catalogue doesn't change, so this takes no revision.

    Of a report in several pages, only the last page changes more than the missing owners. So a problem of the zone
    doesn't end before the registry has all of them.
    """
    zone = command["zone"]
    covered = command.get("owners_range")
    if get_zone(ctx.view, zone) is None:
        raise Refused("zone_not_found", f"zone {zone} is not registered", zone=zone)
    old = rows.health_report_of(ctx.view, zone)
    is_last = covered is None or covered["end"] == owner_pages.END
    new: Doubts = command["doubts"] if is_last else old
    if covered:
        others = [owner for owner in old["owners"] if not owner_pages.contains(covered, owner_pages.position_of(owner))]
        new = {**new, "owners": others}
    difference = missing_owners.compare(ctx.view, zone, command["doubts"]["owners"], covered)
    missing_owners.store(ctx, zone, difference)
    if new == rows.NO_DOUBTS:
        ctx.delete(rows.DOUBTS + zone.encode())
    else:
        ctx.put(rows.DOUBTS + zone.encode(), pack(new))
    for project in sorted({*old["owners"]} ^ {*new["owners"]}):
        ctx.put(WORK + rows.project_scope(project), b"")
    for number in sorted({*old["kept"]} ^ {*new["kept"]}):
        refresh_last_copy(ctx, zone, number)
    has_new_times = is_last and set_scrub_times(ctx, zone, command.get("verified", {}))
    result: DoubtsSet = {"changed": new != old or has_new_times or any(difference), "revision": ctx.head.revision}
    if difference.has_more:
        result["more"] = True
    return result


def set_places(ctx: Context, command: SetPlaces) -> DoubtsSet:
    """Record the IDs of the pool, bucket, container or directories of each data store of a zone.

    They reveal which copies share their storage. So after a change, the replication rules may be applied again, and it
    may be recomputed whether servers can be restored.
    """
    zone = command["zone"]
    view = ctx.view
    require_zone(ctx, zone)
    old = places.places_of(view, zone)
    new = places.merge_reported(old, command["places"], STORES_MAX)
    if new != old:
        ctx.put(places.PLACES + zone.encode(), pack(new))
        has_data = any(view.first_key(prefix).startswith(prefix) for prefix in value_prefixes(view, "data_zone", zone))
        is_relevant = has_data or any(places.sharers(view, zone, (*old.values(), *new.values())))
        if is_relevant:
            reevaluate_all(ctx)
        if is_relevant and replication.rules_of(view):
            replication.begin_pass(ctx)
    return {"changed": new != old, "revision": ctx.head.revision}


# -- work in steps ------------------------------------------------------------------------------------------------
