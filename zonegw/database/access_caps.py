"""Access caps: the access to an image that this zone last knew, which a restore of the registry must not widen.

When the registry begins a new epoch, the zone stores a cap for each image whose last known change may be lost. Clients
get the narrower of the registry's image and its cap, until a later decision overrides the cap. For example:

    revision 10: public     the backup is made
    revision 12: private    this zone sees it, and the restore loses it
    revision 11: public     a lost write that its zone sends again; the cap holds, because it is from revision 12
    new write:   public     a decision in the new epoch; it overrides the cap

An image that leaves the catalogue can't be looked at after a restore. So it gets a *dormant* cap at once.
`zonegw.images.lost_withdrawals` tells the registry what the caps withhold, and removes old caps.
"""

import math
from collections.abc import Callable
from typing import get_args

from zonegw.database import overlay, schema
from zonegw.database.store import Txn
from zonegw.database.table import UuidKey
from zonegw.records import Access, AccessCap, Image, Member, NewEpoch, UpdateImage, Visibility

_NARROWEST_FIRST = get_args(Visibility)
_MEMBER_PREFIX = "members."


def cap_of(image: Image, revision: int) -> AccessCap:
    """Return a dormant cap with the access that `image` grants, as known at `revision`."""
    return {
        "revision": revision,
        "owner": image["owner"],
        "visibility": image["visibility"],
        "is_deactivated": image["status"] == "deactivated",
        "members": {project: member["can_share"] for project, member in image["members"].items()},
        "overridden": [],
    }


def record_deleted(txn: Txn, key: UuidKey, image: Image, revision: int) -> None:
    """Keep a deleted image private if a restore revives it. `image` is its last version."""
    if _may_have_been_shared(image):
        txn.put_row(schema.ACCESS_CAPS, key, cap_of(image | {"visibility": "private", "members": {}}, revision))


def record_hidden(txn: Txn, key: UuidKey, image: Image, revision: int, shows: Callable[[Access], bool]) -> None:
    """Keep an image from this zone's projects, which have lost their access at `revision`.

    `image` is the last version that they could see. `shows` returns whether they see an image.
    """
    if not _may_have_been_shared(image) or txn.get(schema.ACCESS_CAPS, key) is not None:
        return
    others = {
        project: member
        for project, member in image["members"].items()
        if not shows({"owner": None, "visibility": "shared", "members": {project: member}})
    }
    # The zone has not learnt the image's present owner.
    hidden: Image = image | {"owner": None, "visibility": "shared", "members": others}
    txn.put_row(schema.ACCESS_CAPS, key, cap_of(hidden, revision))


def _may_have_been_shared(image: Image) -> bool:
    """Return whether a backup of the registry may have a version of the image that another project can see."""
    if image["visibility"] in ("public", "community") or image["members"] or "epoch_version" in image:
        return True
    names = image["attribute_versions"]
    return any(name in ("owner", "visibility", overlay.OTHERS) or name.startswith(_MEMBER_PREFIX) for name in names)


def record_arrival(txn: Txn, key: UuidKey, image: Image) -> bool:
    """Drop the dormant cap of an image that is back in the catalogue. Return whether a cap withholds access to it."""
    if (cap := txn.row(schema.ACCESS_CAPS, key)) is None:
        return False
    if "epoch" not in cap:
        txn.delete(schema.ACCESS_CAPS, key)
    return applied(txn, key, image) is not image


def record_own_update(txn: Txn, key: UuidKey, update: UpdateImage) -> None:
    """Let a client's update in this zone override the image's cap at once, before the registry has applied it."""
    given = update.get("set_members", {})
    names: list[str] = [name for name in ("owner", "visibility", "status") if name in update["set"]]
    names += [_MEMBER_PREFIX + project for project, change in given.items() if change.keys() != {"status"}]
    if names and (cap := txn.row(schema.ACCESS_CAPS, key)) is not None:
        cap["overridden"] = sorted({*cap["overridden"], *names})
        txn.put_row(schema.ACCESS_CAPS, key, cap)


def applied(txn: Txn, key: UuidKey, image: Image) -> Image:
    """Return a copy of the image without the access that its cap withholds; `image` itself if there is none."""
    cap = txn.row(schema.ACCESS_CAPS, key)
    if cap is None or "epoch" not in cap:
        return image
    position = txn.row(schema.FEED_POSITION)
    # Until the catalogue is in the cap's epoch, the image may be from the lost one, whose versions prove nothing.
    epoch = cap["epoch"] if position is not None and position[0] == cap["epoch"]["epoch"] else None
    capped = image | {"members": _members(image, cap, epoch)}
    if cap["owner"] is not None and not _is_overridden(image, cap, epoch, "owner"):
        capped["owner"] = cap["owner"]
        capped.pop("ownerless", None)
    if not _is_overridden(image, cap, epoch, "visibility"):
        capped["visibility"] = min(image["visibility"], cap["visibility"], key=_NARROWEST_FIRST.index)
    if cap["is_deactivated"] and image["status"] == "active" and not _is_overridden(image, cap, epoch, "status"):
        capped["status"] = "deactivated"
    return image if capped == image else capped


def _is_overridden(image: Image, cap: AccessCap, epoch: NewEpoch | None, name: str) -> bool:
    """Return whether the attribute `name` was set by a later write than any that the cap includes."""
    if name in cap["overridden"]:
        return True
    if epoch is None or image["revision"] <= epoch["revision"]:
        return False
    if name in image.get("resent", {}):
        return image["resent"][name] > cap["revision"]
    versions = image["attribute_versions"]
    return versions.get(name, versions.get(overlay.OTHERS, 0)) > overlay.version_before(image, epoch["revision"])


def _members(image: Image, cap: AccessCap, epoch: NewEpoch | None) -> dict[str, Member]:
    """Return the members that the cap allows.

    Their times decide instead of their versions, since a member makes a version by accepting a share.
    """
    began_us = math.inf if epoch is None else epoch["began_us"]
    members = {}
    for project, member in image["members"].items():
        name = _MEMBER_PREFIX + project
        is_new = member["created_at"] > began_us and image.get("resent", {}).get(name, math.inf) > cap["revision"]
        if is_new or name in cap["overridden"]:
            members[project] = member
        elif project in cap["members"]:
            may_share = cap["members"][project] or member["updated_at"] > began_us
            members[project] = member | {"can_share": member["can_share"] and may_share}
    return members
