"""Decides whether an image is accepted as a server's backup, and records the decision in its field `backup_of`.

The properties that name the server can't be trusted, since users can edit them. So an accepted backup never moves to
another server, and a tenant can neither add backups to another project's server nor declare a server deleted.
`raftreg.model.recovery_points` reads the result.
"""

from __future__ import annotations

from typing import cast

from raftreg.model import recovery_points, server_description, server_disks
from raftreg.model.recovery_points import ORDER, SERVER_CHARS_MAX, Server
from raftreg.model.server_description import DELETED
from raftreg.state.context import Context
from raftreg.state.schema import Actor, BackupOf, Image
from raftreg.state.servers import reuploads, rows

# With this many properties, Glance's default limit, a backup has no room for ORDER.
_PROPERTIES_MAX = 128


def keep_order(ctx: Context, image: Image, sent_us: int) -> None:
    """Set a new backup's property ORDER if it would otherwise sort before an earlier backup of its server.

    That can happen when the zone's time `sent_us` is in the future, so that the image gets the registry's time instead.
    """
    properties = image["properties"]
    if not recovery_points.names_server(image) or ORDER in properties:
        return
    row = rows.read(ctx.view, rows.key_of((properties["instance_uuid"], image["owner"])))
    newest = next(row.images(ctx.view), None)
    after_us = 0 if newest is None else recovery_points.order(newest)[0]
    if image["created_at"] < after_us < sent_us and len(properties) < _PROPERTIES_MAX:
        image["properties"] = properties | {ORDER: str(after_us + 1)}


def set_backup_of(ctx: Context, before: Image | None, image: Image, actor: Actor) -> None:
    """Decide which server an image is a backup of, and set or remove its `backup_of` before it replaces `before`."""
    claimed = recovery_points.claimed_server(image)
    image.pop("backup_of", None)
    if (accepted := _accepted_before(before, image)) is None:
        if claimed is None:
            return
        before = None
        accepted = _accept(ctx, image, claimed, actor)
    if accepted["server"]:
        _note_deletion(accepted, before, image, actor)
    if claimed is None or accepted != {"server": claimed[0], "project": claimed[1]}:
        image["backup_of"] = accepted


def _accepted_before(before: Image | None, image: Image) -> BackupOf | None:
    if before is None:
        return None
    server = recovery_points.server_of(before)
    if server is None:
        return before.get("backup_of")
    project = image["owner"] if server[1] == before["owner"] else server[1]
    return cast(BackupOf, {**before.get("backup_of", {}), "server": server[0], "project": project})


def _accept(ctx: Context, image: Image, claimed: Server, actor: Actor) -> BackupOf:
    accepted: BackupOf = {"server": claimed[0], "project": _project(image, claimed[1], actor)}
    position = recovery_points.claimed_position(image["properties"], image["created_at"])
    accepted = cast(BackupOf, {**accepted, **position})
    if "imported" in image:
        return accepted
    is_temporary = server_disks.TEMPORARY.items() <= image["properties"].items()
    is_stray_volume = "point" not in accepted and server_disks.size_in(image["properties"]) is not None
    # The nightly run reports the server itself, so a snapshot of its volumes need not stand for it.
    has_runs = recovery_points.is_of_volumes(image) and ctx.get(rows.RUNS + (image["home_zone"] or "").encode())
    if is_temporary or is_stray_volume or has_runs or reuploads.is_reupload(ctx.view, image | {"backup_of": accepted}):
        return {"server": "", "project": None}
    # Nova creates such a backup as shared. A member of the owner's project could share another one during its upload.
    is_own = actor.get("project") == image["owner"] and "visibility" not in image["attribute_versions"]
    if accepted["project"] != image["owner"] and image["owner"] and is_own:
        accepted["admin"] = image["owner"]
    return accepted


def _is_tenant(actor: Actor) -> bool:
    return bool(actor.get("project")) and not actor.get("admin") and "admin" not in (actor.get("roles") or ())


def _project(image: Image, claimed: str | None, actor: Actor) -> str | None:
    if _is_tenant(actor):
        return image["owner"]
    named = image["properties"].get("owner_id")
    if named in (None, "", image["owner"]) or image["visibility"] != "shared" or len(image["members"]) > 1:
        return claimed
    return next(iter(image["members"]), (named or "")[:SERVER_CHARS_MAX])  # `owner_id` is the ID in the zone's Keystone


def _note_deletion(accepted: BackupOf, before: Image | None, image: Image, actor: Actor) -> None:
    """Make sure that only an administrator can change the note in a backup that its server was deleted.

    If the image's property differs from the last valid note, the valid note is kept in `accepted`.
    """
    accepted.pop("deleted", None)
    written = image["properties"].get(DELETED, "")
    if _is_tenant(actor) or (before is not None and written == before["properties"].get(DELETED, "")):
        note = "" if before is None else recovery_points.deletion_note(before)
        noted_s = server_description.time_in(note, accepted["server"])
        written_s = server_description.time_in(written, accepted["server"])
        if noted_s != written_s:
            accepted["deleted"] = note if noted_s else ""
