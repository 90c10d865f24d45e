"""Overlay: the writes of this zone that the registry has not confirmed, as functions that read or modify one image's
overlay row in memory.

A reader sees the newer, by version, of the catalogue's image and the image in the registry's last acknowledgement
(ack), with the patches of pending writes applied in queue order. An acked write is not applied a second time: the image
that the ack returned replaces its patch. The row is deleted once the catalogue has reached the revision `acked`.

Many updates are folded into one patch (`folding`).
"""

from typing import Any, cast

from zonegw.database import folding
from zonegw.records import (
    Command,
    CreateIdentity,
    CreateImage,
    CreatePatch,
    Image,
    Member,
    OverlayRow,
    Patch,
    PatchState,
    UpdateImage,
    UpdatePatch,
)

# How many versions of an image are remembered as produced by this zone, until the catalogue has caught up. Of older
# versions only the last consecutive range is kept. The rest count as another client's, which at worst causes a false
# conflict.
OWN_VERSIONS_MAX = 256
# In `attribute_versions`: the highest version of all attributes that are not listed.
OTHERS = "*"
# `acked` of a delete that another client made first, while its revision is not known.
UNTIL_THE_FEED_HAS_IT = 2**63 - 1


def empty() -> OverlayRow:
    return {"base": None, "acked": 0, "deleted": False, "patches": [], "own_versions": [], "own_before": []}


def initial(create: CreateImage) -> Image:
    """Return the image that `create` produces, as this zone shows it until the registry has applied the create."""
    attributes = create["attributes"]
    image: Image = {
        "name": attributes["name"],
        "disk_format": attributes["disk_format"],
        "container_format": attributes["container_format"],
        "visibility": attributes["visibility"],
        "owner": attributes["owner"],
        "min_disk": attributes["min_disk"],
        "min_ram": attributes["min_ram"],
        "protected": attributes["protected"],
        "os_hidden": attributes["os_hidden"],
        "number": create.get("number"),
        "uuid": create["uuid"],
        "version": 0,
        "revision": 0,
        "home_zone": create["home_zone"],
        "status": "queued",
        "size": None,
        "virtual_size": None,
        "checksum": None,
        "os_hash_algo": None,
        "os_hash_value": None,
        "created_at": create["created_at"],
        "updated_at": create["created_at"],
        "tags": create["tags"],
        "properties": create["properties"],
        "locations": [],
        "members": {},
        "attribute_versions": {},
    }
    if "listed_in" in create:
        image["listed_in"] = create["listed_in"]
    if "nonce" in create:
        image["nonce"] = create["nonce"]
    return image


def patch_of(position: int, time_us: int, command: Command, state: PatchState = "pending") -> Patch:
    """Return the overlay patch that shows readers the effect of a queued command."""
    if command["op"] == "create_image":
        return {"state": state, "time": time_us, "position": position, "kind": "create", "image": initial(command)}
    if command["op"] == "delete_image":
        return {"state": state, "time": time_us, "position": position, "kind": "delete"}
    patch: UpdatePatch = {
        "state": state,
        "time": time_us,
        "position": position,
        "kind": "update",
        "set": command["set"],
        "unset": command["unset"],
        "add_locations": command["add_locations"],
        "remove_locations": command["remove_locations"],
    }
    if "set_members" in command:
        patch["set_members"] = command["set_members"]
    if "remove_members" in command:
        patch["remove_members"] = command["remove_members"]
    return patch


def newest(catalogued: Image | None, acked: Image | None) -> Image | None:
    """Return whichever of the two images has the higher version, ignoring None. A tie goes to `catalogued`."""
    if catalogued is None or acked is None:
        return catalogued or acked
    return catalogued if catalogued["version"] >= acked["version"] else acked


def effective(catalogued: Image | None, row: OverlayRow | None) -> Image | None:
    """Return the image as this zone's tenants see it, with the row's patches applied; None if it doesn't exist.

    An image whose create is parked has "parked": True.
    """
    if row is None:
        return catalogued
    image = None if row["deleted"] else newest(catalogued, row["base"])
    create = pending_create(row)
    if create and image is not None and not same_create(create["image"], image):
        return image  # another zone's image with the same UUID: the registry's image is shown
    for patch in row["patches"]:
        if patch["kind"] == "create":
            # The feed may deliver the created image before the ack, if the response was lost: later patches still
            # apply.
            image = image or patch["image"] | {"parked": patch["state"] == "parked"}
        elif patch["kind"] == "delete":
            return None
        elif image is not None:
            image = patched(image, patch)
    return image


def same_create(pending: Image | CreateIdentity, registered: Image) -> bool:
    """Return whether `registered` resulted from this zone's create of `pending`, rather than merely sharing its UUID.

    Nonces decide if both have one. A create without a nonce is recognized by its number. Otherwise the home zone and
    the exact creation time must match: a gateway that was rolled back may repeat a number, and a restored registry may
    have lost the nonce.
    """
    nonce = pending.get("nonce")
    if nonce is not None and "nonce" in registered:
        return registered["nonce"] == nonce
    if nonce is None and pending["number"] is not None:
        return registered["number"] == pending["number"]
    return (registered["home_zone"], registered["created_at"]) == (pending["home_zone"], pending["created_at"])


def patched(image: Image, patch: UpdatePatch) -> Image:
    """Return a copy of `image` with the update `patch` applied."""
    image = image | {"properties": dict(image["properties"]), "updated_at": patch["time"]}
    attributes = cast("dict[str, Any]", image)  # updates name attributes by strings
    for name, value in patch["set"].items():
        if name.startswith("properties."):
            image["properties"][name.removeprefix("properties.")] = value
        else:
            attributes[name] = value
    for name in patch["unset"]:
        if name.startswith("properties."):
            image["properties"].pop(name.removeprefix("properties."), None)
        else:
            attributes[name] = None
    if image["owner"] is not None:
        image.pop("ownerless", None)
    gone = {*patch["remove_locations"], *(location["key"] for location in patch["add_locations"])}
    kept = [location for location in image["locations"] if location["key"] not in gone]
    return image | {"locations": kept + patch["add_locations"], "members": _patched_members(image["members"], patch)}


def _patched_members(members: dict[str, Member], patch: UpdatePatch) -> dict[str, Member]:
    """Return an image's members with the patch applied, as the registry will apply it.

    A new member is pending by default. For an existing member, the fields that the patch sets change.
    """
    given = patch.get("set_members")
    time = patch["time"]
    if given:
        fresh: Member = {"status": "pending", "can_share": False, "created_at": time, "updated_at": time}
        old = {project: member for project, member in members.items() if project not in patch.get("fresh_members", ())}
        members = members | {
            project: {**old.get(project, fresh), **fields, "updated_at": time} for project, fields in given.items()
        }
    if removed := patch.get("remove_members"):
        members = {project: member for project, member in members.items() if project not in removed}
    return members


def pending_create(row: OverlayRow) -> CreatePatch | None:
    """Return the patch of the image's create if the create is pending or parked, else None."""
    for patch in row["patches"]:
        if patch["kind"] == "create" and patch["state"] != "acked":
            return patch
    return None


def acknowledge(row: OverlayRow, position: int, revision: int, version: int | None, image: Image | None) -> None:
    """Record in the row that the registry applied the write at `position` as `revision`, producing `version`.

    `image` is the image in the registry's response, if any. The response to a retry includes later changes too.
    """
    row["acked"] = max(row["acked"], revision, image["revision"] if image is not None else 0)
    if version is not None:
        add_own_versions(row, [version])
    patch = _patch_with(row, position)
    if patch is None:
        return
    if patch["kind"] == "delete":
        row["deleted"] = True
        row["base"] = None
        # The patch of an acked create would show the image again until the feed has delivered that create.
        row["patches"] = [other for other in row["patches"] if other["state"] != "acked"]
    elif image is not None:
        row["base"] = newest(row["base"], image)
    elif not folding.is_folded(patch):
        patch["state"] = "acked"
        patch["revision"] = revision
        return
    remove(row, position)


def add_own_versions(row: OverlayRow, versions: list[int]) -> None:
    """Record that this zone's own writes produced these image versions, so that they don't count as conflicts."""
    own = [*row["own_versions"], *versions]
    row["own_versions"] = own[-OWN_VERSIONS_MAX:]
    for version in own[:-OWN_VERSIONS_MAX]:
        run = own_run(row)
        if version not in run:
            row["own_run"] = [run.start if version == run.stop else version, version + 1]


def own_run(row: OverlayRow) -> range:
    """Return the range of consecutive image versions that this zone produced before those in `own_versions`."""
    return range(*row.get("own_run", [0]))


def park(row: OverlayRow, position: int) -> None:
    """Update the overlay row after the write at `position` was parked.

    The patch stays, marked as parked, if the image's create is parked too. Otherwise the patch is removed, and readers
    see the registry's image.
    """
    create = pending_create(row)
    if create is None or create["position"] > position:
        remove(row, position)
        return
    for patch in row["patches"]:
        if patch["position"] == position:
            patch["state"] = "parked"


def remove(row: OverlayRow, position: int) -> None:
    """Remove the write at the queue position `position` from the overlay row. If its patch merges several updates, the
    write must be the oldest of them.
    """
    patch = _patch_with(row, position)
    if patch is None:
        return
    if patch["position"] == position:
        row["patches"].remove(patch)
    elif folding.is_folded(patch):
        folding.remove_oldest(patch, position)


def _patch_with(row: OverlayRow, position: int) -> Patch | None:
    """Return the patch that contains the write at the queue position `position`, or None."""
    return next((p for p in row["patches"] if p.get("first", p["position"]) <= position <= p["position"]), None)


def insert_before_parked(row: OverlayRow, patch: Patch) -> None:
    """Insert the patch of a retried write ahead of the patches that are still parked."""
    states = [other["state"] for other in row["patches"]]
    row["patches"].insert(states.index("parked") if "parked" in states else len(states), patch)


def drop_registered_create(row: OverlayRow, registered: Image) -> None:
    """Remove a parked create and the other parked patches from the row if the registry did apply that create.

    This happens if the response and then the session were lost. Readers then see the registry's image, which can be
    changed again.
    """
    create = pending_create(row)
    if create is not None and create["state"] == "parked" and same_create(create["image"], registered):
        row["patches"] = [patch for patch in row["patches"] if patch["state"] != "parked"]


def is_pending(row: OverlayRow) -> bool:
    """Return whether the row has a write that the registry has not yet applied or refused."""
    return any(patch["state"] == "pending" for patch in row["patches"])


def drop_reached(row: OverlayRow, revision: int) -> bool:
    """Remove the acked patches that the catalogue includes at `revision`. Return whether the row can now be deleted."""
    row["patches"] = [p for p in row["patches"] if p["state"] != "acked" or p.get("revision", 0) > revision]
    return not row["patches"] and row["acked"] <= revision


def forget_acks(row: OverlayRow) -> None:
    """Remove an earlier epoch's acks from the row, since the new epoch may lack those writes.

    Pending and parked writes stay.
    """
    own = [*row["own_before"], *row["own_versions"]][-OWN_VERSIONS_MAX:]
    row |= {"base": None, "acked": 0, "deleted": False, "own_versions": [], "own_before": own}
    row.pop("own_run", None)
    row["patches"] = [patch for patch in row["patches"] if patch["state"] != "acked"]


def restore(row: OverlayRow, patch: Patch) -> None:
    """Put the patch of a write that a restored registry has lost back into the row, in queue order."""
    others = [other for other in row["patches"] if other["position"] != patch["position"]]
    row["patches"] = sorted([*others, patch], key=lambda other: other["position"])


def mark_deleted(row: OverlayRow, revision: int) -> None:
    """Record in the row that the registry deleted the image at `revision`. A delete wins over every update."""
    row["deleted"] = True
    row["base"] = None
    row["acked"] = revision


def written_attributes(update: UpdateImage) -> list[str]:
    """Return the attributes that the update writes, which the registry checks for conflicts against its base
    version.
    """
    return [*update["set"], *update["unset"], *(f"members.{project}" for project in update.get("set_members", ()))]


def version_made_by(update: UpdateImage, registered: Image) -> int | None:
    """Return the image version that `update` produced if the registry evidently applied it, else None.

    The evidence: the last version that changed any of the update's attributes changed no others, and the image has the
    update's values.
    """
    versions = registered["attribute_versions"]
    attributes = set(written_attributes(update))
    made = max((version for name, version in versions.items() if name in attributes), default=0)
    changed = {name for name, version in versions.items() if version == made}
    applied = patched(registered, cast("UpdatePatch", patch_of(0, 0, update)))
    return (
        made
        if made and changed <= attributes and _without_update_times(applied) == _without_update_times(registered)
        else None
    )


def _without_update_times(image: Image) -> Image:
    members = {project: member | {"updated_at": 0} for project, member in image["members"].items()}
    return image | {"updated_at": 0, "members": members}


def version_before(registered: Image, epoch_revision: int) -> int:
    """Return the image's version at `epoch_revision`, where the current epoch began; 1 if it was created later."""
    if registered["revision"] <= epoch_revision:
        return registered["version"]
    return registered.get("epoch_version", 1)


def base_version(
    registered: Image, own_versions: list[int], base: int, attributes: list[str], run: range = range(0)
) -> int:
    """Return the base version, for the registry's conflict check, of an update of `attributes` made on version `base`.

    If no other client has changed any of the attributes since, this is the current version. Otherwise it is `base`,
    with which the registry detects the conflict. `own_versions` and `run` are the versions that this zone produced.
    """
    changed = registered["attribute_versions"]
    for attribute in attributes:
        last = changed.get(attribute, changed.get(OTHERS, 0))
        # An attribute that is not listed may have changed in any version up to that of OTHERS; 1 is the create.
        first = last if attribute in changed else max(base, 1) + 1
        first = run.stop if first in run else first
        if last > base and any(version not in own_versions for version in range(first, last + 1)):
            return base
    return registered["version"]
