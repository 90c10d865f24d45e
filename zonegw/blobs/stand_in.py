"""Decides whether tenants see an earlier build of an image under its former name (it *stands in*), and why.

`decide` is a pure function. Clients' reads, the status and the zone's report to the registry all use its verdict.
"""

import re
from typing import NamedTuple

from raftreg.model.public_images import BEFORE_DATA, Verdict, architecture
from zonegw.records import FormerName, Image

# The suffixes that tools append when they swap two builds' names: a date or version, "old" or "new". Other words mark
# another image, or an end of life.
_BUILD_SUFFIX = re.compile(r"[ ._(-]+(v?[0-9][^ ]*|old|new)\)?", re.IGNORECASE)


class Former(NamedTuple):
    """An earlier build of a public image that has lost its name, or shares it with a newer build. `image` is None if
    the registry may not have the build any more.

    `is_allowed`: its owner still lets all tenants of this zone download it, and no operator has withdrawn it.
    `is_held`: the zone has its data. `is_awaited`: tenants are to get this build until the new build's data have
    arrived, instead of fetching those on demand.
    """

    row: FormerName
    image: Image | None
    is_allowed: bool
    is_held: bool
    is_awaited: bool

    @property
    def is_usable(self) -> bool:
        return self.is_allowed and self.is_held


class Rival(NamedTuple):
    """A possible successor of an earlier build: a listed public image whose name equals or starts with that build's
    former name.

    `is_held` means that the zone has its data.
    """

    image: Image
    is_held: bool


class Decision(NamedTuple):
    """The verdict on whether an earlier build is served in place of a new one.

    `successor` is the active build that has the name, or is about to get it. `replaces` has the UUIDs that tenants'
    lists omit while the earlier build is served.
    """

    verdict: Verdict
    successor: Image | None = None
    replaces: tuple[str, ...] = ()


def predecessor(formers: list[Former]) -> Former:
    """Choose the earlier build to serve in place of a new one: the latest that is usable here, or else the latest."""
    return next((former for former in formers if former.is_usable), formers[0])


def decide(formers: list[Former], rivals: list[Rival], zone: str) -> Decision:
    """Decide whether the tenants of `zone` see an earlier build under its former name, in place of the new build.

    `formers` are the earlier builds with the same name, owner and architecture. `rivals` are the images that now have
    the name, possibly with a suffix. Both the formers and the rivals with the exact name must be ordered latest first.
    """
    former = predecessor(formers)
    holders = [rival for rival in rivals if rival.image["name"] == former.row["name"] and _is_build(former, rival)]
    active = [holder for holder in holders if holder.image["status"] == "active"]
    successor = active[0].image if active else None
    if former.image is None:
        return Decision("state_unknown", successor)
    if not former.is_allowed:
        return Decision("withdrawn", successor)
    if not former.is_held:
        return Decision("not_held", successor)
    if active and not active[0].is_held:
        missing = tuple(holder.image["uuid"] for holder in active if not holder.is_held)
        return Decision("stands_in" if former.is_awaited else "on_demand", successor, missing)
    if holders and holders[0].image["status"] in BEFORE_DATA and holders[0].image["home_zone"] != zone:
        return Decision("uploading")
    if active:
        return Decision("arrived", successor)
    if former.is_awaited and _is_just_renamed(formers[0]):
        partner = _swap_partner(formers[0], rivals, zone)
        return Decision("swap" if partner else "no_successor", partner)
    return Decision("no_successor")


def _swap_partner(former: Former, rivals: list[Rival], zone: str) -> Image | None:
    """Return the build that seems about to get the name that `former` has lost, or None.

    That is the newest active build from another zone that has the name plus a suffix such as a date or "new".
    """
    name = former.row["name"]
    partners = []
    for rival in rivals:
        image = rival.image
        if image["name"] == name and (_is_build(former, rival) or image["owner"] != former.row["owner"]):
            return None
        is_other = image["uuid"] != former.row["uuid"] and image["home_zone"] != zone
        if _is_build(former, rival) and is_other and image["status"] == "active" and _has_build_suffix(image, name):
            partners.append(image)
    return max(partners, key=lambda image: image["created_at"], default=None)


def _is_build(former: Former, rival: Rival) -> bool:
    """Return whether `rival` has the same owner as the former build and, if that is known, the same architecture."""
    if rival.image["owner"] != former.row["owner"]:
        return False
    return former.image is None or architecture(rival.image) == architecture(former.image)


def _is_just_renamed(former: Former) -> bool:
    """Return whether the build has just been renamed with a suffix such as "old", and is still public and listed.

    That is the first half of swapping names with a new build.
    """
    row = former.row
    image = former.image
    if image is None or image["visibility"] != "public" or image["os_hidden"]:
        return False
    return row["is_recent"] and _has_build_suffix(image, row["name"])


def _has_build_suffix(image: Image, name: str) -> bool:
    """Return whether the image is named as a build of `name`, as "Debian 12 (20260101)" is of "Debian 12"."""
    own_name = image["name"] or ""
    return own_name.startswith(name) and _BUILD_SUFFIX.fullmatch(own_name, len(name)) is not None
