"""What an image says of the server that it is a backup of.

Nova names the server in properties, which users can edit. So an image that has data keeps its server, and a user can't
add backups to another project's. The field `backup_of` is stored only where that differs from the properties.
"""

from __future__ import annotations

from raftreg.state.schema import Actor, Image

LEVEL = 5
"""The feature level from which the state has servers."""
SERVER_CHARS_MAX = 255

Server = tuple[str, str | None]
"""ID and project."""


def server_of(image: Image | None) -> Server | None:
    if image is None:
        return None
    if "backup_of" in image:
        return image["backup_of"]["server"], image["backup_of"]["project"]
    return _claimed(image)


def _claimed(image: Image) -> Server | None:
    """A snapshot counts if a rule covers it. That of a volume-backed server names no server, and stands for one."""
    if image["status"] not in ("active", "deactivated"):
        return None
    properties = image["properties"]
    server, kind = properties.get("instance_uuid"), properties.get("image_type")
    if is_of_volumes(image):
        server = server or image["uuid"]
    elif kind != "backup" and not (kind == "snapshot" and "replication" in image):
        return None
    if not server or len(server) > SERVER_CHARS_MAX:
        return None
    # Nova shares an administrator's backup with the server's project.
    project = properties.get("owner_id")
    return server, project if project in image["members"] else image["owner"]


def stamp(before: Image | None, image: Image, actor: Actor | None) -> None:
    """Set or remove `backup_of` of an image that is about to be stored in place of `before`."""
    claimed, found = _claimed(image), server_of(before)
    if before is not None and found is not None:
        found = found[0], image["owner"] if found[1] == before["owner"] else found[1]
    elif claimed is not None:
        found = claimed[0], _project(image, claimed[1], actor or {})
    image.pop("backup_of", None)
    if found is not None and found != claimed:
        image["backup_of"] = {"server": found[0], "project": found[1]}


def _project(image: Image, claimed: str | None, actor: Actor) -> str | None:
    if actor.get("project") and not actor.get("admin") and "admin" not in (actor.get("roles") or ()):
        return image["owner"]
    named = image["properties"].get("owner_id")
    if named in (None, "", image["owner"]) or image["visibility"] != "shared" or len(image["members"]) > 1:
        return claimed
    return next(iter(image["members"]), (named or "")[:SERVER_CHARS_MAX])  # `owner_id` is the ID in the zone's Keystone


def is_of_volumes(image: Image) -> bool:
    """Whether the image only refers to snapshots in Cinder."""
    return not image["size"] and "block_device_mapping" in image["properties"]


def order(image: Image) -> tuple[int, int]:
    """Sorts backups as Nova's rotation does, the oldest first."""
    return image["created_at"], image["number"]


def zone_of(image: Image) -> str | None:
    """Return the zone in which the backup was made. It may be retired."""
    origin = image["replication"].get("origin") if "replication" in image else None
    zone = origin or image.get("lost_with") or image["home_zone"]
    return zone or next((at["zone"] for at in image["locations"]), None)


def holders(image: Image) -> list[str]:
    """Return the zones that can read a disk from the image. An empty one has none."""
    zones = {at["zone"] for at in image["locations"] if at["zone"] and at["status"] == "active"}
    return sorted(zones) if image["size"] else []


def keepers(image: Image) -> list[str]:
    """Return the holders whose copy a rule protects. A copy that a user has asked for ends with its image."""
    return [zone for zone in holders(image) if "replication" in image and zone in image["replication"]["zones"]]
