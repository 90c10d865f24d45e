"""Explains a server's recovery state to operators: the reason and the notes in the server report."""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterator
from functools import partial

from raftreg.model import recovery_points
from raftreg.model.recovery_points import holders
from raftreg.model.server_description import is_partial
from raftreg.model.server_disks import DISK_ID
from raftreg.state.copies import places
from raftreg.state.encoding.tables import View
from raftreg.state.queries import get_image
from raftreg.state.schema import Image, ServerRelative, ZoneFinding
from raftreg.state.servers.rows import Row
from raftreg.state.servers.verdicts import EXEMPT, Verdict

_is_uuid = re.compile("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}").fullmatch
_LACKS = {
    "volumes": "no backup holds some of its Cinder volumes: they are encrypted, or the run has --no-volumes",
    "vtpm": "no backup holds its vTPM state, so a disk that is sealed to the TPM would stay locked",
    "ephemeral": "no backup holds its ephemeral disk",
}
_RELATIONS = {
    "ancestor": "it was restored from {}",
    "descendant": "it was restored as {}",
    "sibling": "{} was restored from the same server",
}
_RESULTS = {
    "pending": "the backup run of {} has not finished its backup",
    "backed_up": "the run of {} found a backup that is deleted, forgotten, still queued, or in `zonegw parked list`",
    "skipped": "the backup run of {} skipped it",
    "failed": "its backup failed in the run of {}",
    "excluded": "the backup run of {} excluded it",
    "not_chosen": "the options of the backup run of {} did not choose it",
    "deleted": "it was deleted, but a restore would start it from its last copy; `raftreg server forget` ends that",
    "unknown": (
        "Nova did not know it at {}, so its backups may be its only data; `raftreg server forget` removes this line"
    ),
}


def reason(view: View, row: Row, verdict: Verdict) -> str:
    """Return a sentence that explains the server's state in the report, such as why it is `behind`."""
    _, project = verdict.server
    group = verdict.group
    newest = verdict.newest
    finding = verdict.finding
    zones = ", ".join(group.holders)
    if group.state == "deleted" and verdict.deleted_s:
        return f"it was deleted at {format_time(int(verdict.deleted_s) * 1_000_000)}; a restore leaves it out"
    if verdict.awaited:
        return f"its shared volumes are saved with server {verdict.awaited!r:.80}, which can't restore them in {zones}"
    if group.state in ("volumes", "vtpm"):
        if newest and recovery_points.is_of_volumes(newest):
            return (
                "this is a snapshot whose data are only in Cinder: back its server up with `zonegw server "
                "backup`, and remove this line with `raftreg server forget`"
            )
        return _explain_lack(verdict, group.state)
    if _has_only_refusal(verdict):
        return _explain_refusal(verdict)
    if finding and group.state in ("no_backup", "backup_failed", *EXEMPT):
        return _result(finding)
    assert newest is not None, "a server without a backup has a finding"
    if group.state == "safe":
        return f"its newest backup is in {zones}"
    if group.state == "owner_unknown":
        return f"its project can't log in to {zones}; `zonegw status` there says why"
    if group.state == "drill_failed":
        return "it failed its last drill"
    if group.state == "no_rule":
        by_admin = f"; an administrator made it, so it belongs to project {newest['owner']}"
        return "no rule covers its newest backup" + ("" if newest["owner"] == project else by_admin)
    if row.is_last(newest):
        return f"its backups are deleted, and their successor is unfinished, or in `zonegw parked list` of {group.zone}"
    disks = [image for image in verdict.latest if not row.is_last(image)]
    count = recovery_points.disk_of(newest)[1]
    if len(disks) < count:
        return f"its newest backup has only {len(disks)} of {count} disks"
    worst = min(disks, key=lambda image: (image["status"] == "active", len(holders(image))))
    return _why_behind(view, worst) + (f" (disk {disks.index(worst) + 1} of {count})" if count > 1 else "")


def _explain_lack(verdict: Verdict, lack: str) -> str:
    if lack == "volumes" and verdict.newest and is_partial(verdict.newest["properties"]):
        return "its newest backup lacks a disk that could not be saved, so a restore may go back to an older backup"
    return _LACKS[lack]


def _has_only_refusal(verdict: Verdict) -> bool:
    """Return whether the server is `backup_failed` only because Nova would refuse its root disk."""
    return verdict.group.state == "backup_failed" and not verdict.was_missed


def _explain_refusal(verdict: Verdict) -> str:
    return (
        f"Nova would refuse to download the backup of its root disk, because {verdict.nova_refusal!s:.80}: correct "
        "that in the guest, and back it up again"
    )


def _result(finding: ZoneFinding) -> str:
    has_details = finding["reason"] and finding["result"] in ("skipped", "failed", "excluded")
    summary = _RESULTS[finding["result"]].format(format_time(finding["time"]))
    return f"{summary}: {finding['reason']}" if has_details else summary


def _why_behind(view: View, newest: Image) -> str:
    backup = recovery_points.backup_in(newest)
    if not backup.size:
        return "its newest backup is empty"
    if backup.status == "deactivated":
        return "its newest backup is deactivated"
    if not backup.copies:
        return "the data of its newest backup are lost"
    if not backup.is_trusted:
        return f"its backups belong to project {backup.owner}: make a new one, or a restore needs --admin-project"
    if "replication" not in newest:
        return "no rule covers its newest backup"
    if awaited := sorted(newest["replication"]["zones"].keys() - backup.copies):
        return f"its newest backup has not arrived in {', '.join(awaited)}"
    if shared := recovery_points.sharing_storage(newest, partial(places.places_unless_retired, view)):
        return f"the copy of its newest backup in {', '.join(shared)} lies in its own zone's storage"
    return "its newest backup has not arrived in a further zone"


def notes(view: View, verdict: Verdict) -> Iterator[str]:
    """Yield further warnings about a server for the report, such as disks that no backup holds."""
    state = verdict.group.state
    if state in EXEMPT:
        return
    if verdict.finding and verdict.was_missed and state not in ("no_backup", "backup_failed"):
        yield _result(verdict.finding)
    if verdict.nova_refusal and not _has_only_refusal(verdict):
        yield _explain_refusal(verdict)
    yield from (_explain_lack(verdict, lack) for lack in sorted(verdict.lacks - {state}))
    if not verdict.point:
        return
    root = verdict.point[0]
    if root["owner"] != verdict.server[1]:
        yield f"its copy belongs to project {root['owner']}, whose administrator has made it"
    if root["status"] == "deactivated":
        yield "an administrator must reactivate its copy, which needs its zone to be reachable or retired"
    base = root["properties"].get("base_image_ref", "")
    if _is_uuid(base):
        image = get_image(view, {"uuid": base})
        copies = image["locations"] if image and "deleted" not in image and image["size"] else []
        # A prefetched copy counts too: its zone keeps it once the original is unreachable.
        if not any(copy["status"] == "active" and copy["zone"] not in (None, verdict.group.zone) for copy in copies):
            yield f"no other zone has its base image {base}: after a restore, `server rescue` needs --image"


def describe_relative(relative: ServerRelative) -> str:
    link = _RELATIONS[relative["relation"]].format(f"server {relative['server']} in {relative['zone']}")
    if relative["runs_twice"]:
        return f"it runs twice, unless one was stopped or deleted since its last backup run: {link}"
    return link


def notes_on_other_volumes(images: list[Image], point: list[str]) -> Iterator[str]:
    """Yield a note on each volume that a server's `images`, newest first, hold only outside its recovery `point`."""
    seen = {image["properties"].get(DISK_ID) for image in images if image["uuid"] in point}
    for image in images:
        volume = image["properties"].get(DISK_ID, "")
        if _is_uuid(volume) and volume not in seen:
            seen.add(volume)
            yield (
                f"volume {volume} is not in its recovery point; its last backup with this server is {image['uuid']} "
                f"of {format_time(image['created_at'])}, in {', '.join(holders(image)) or 'no zone'}"
            )


def format_time(time_us: int) -> str:
    return datetime.datetime.fromtimestamp(time_us // 1_000_000, datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
