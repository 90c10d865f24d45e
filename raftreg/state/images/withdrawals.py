"""The two rules by which withdrawn access stays withdrawn after a restore (`zonegw.database.access_caps`).

A zone that knows of a lost withdrawal sends it as an update with `withdraws_from`. Such an update, and any write that
a zone sends again, has `resent`: its revision in the lost history. So other zones can tell it from a later decision.
"""

from __future__ import annotations

from raftreg.state.context import Refused
from raftreg.state.schema import Image, UpdateImage
from raftreg.state.validators.image_rules import MEMBER_PREFIX, VISIBILITIES

_ACCESS = ("owner", "visibility", "status")


def check_withdrawal(command: UpdateImage, before: Image) -> None:
    """Refuse a withdrawal that was decided on another version of the image, or that does more than withdraw access."""
    if command["withdraws_from"] != before["version"]:
        message = f"the image has changed after version {command['withdraws_from']}; now it is at {before['version']}"
        raise Refused("conflict", message, attributes=[], version=before["version"], image=before)
    wanted = command.get("set") or {}
    members = command.get("set_members") or {}
    visibility = wanted.get("visibility", before["visibility"])
    is_withdrawal = (
        wanted.keys() <= {*_ACCESS}
        and wanted.get("status", "deactivated") == "deactivated"
        and VISIBILITIES.index(visibility) <= VISIBILITIES.index(before["visibility"])
        and all(project in before["members"] and change == {"can_share": False} for project, change in members.items())
        and not any(command.get(name) for name in ("unset", "add_locations", "remove_locations", "undeleted"))
    )
    if not is_withdrawal:
        raise Refused("invalid", "an update with withdraws_from can only withdraw access to the image")


def record_resent(command: UpdateImage, before: Image, image: Image, changed: list[str]) -> None:
    """Update the image's `resent` for the access that an update has changed. Of members, only additions count."""
    if "resent" not in command and "resent" not in image:
        return
    revisions = dict(image.get("resent", {}))
    added = [MEMBER_PREFIX + project for project in image["members"] if project not in before["members"]]
    for name in (*(name for name in _ACCESS if name in changed), *added):
        if "resent" in command:
            revisions[name] = command["resent"]
        else:
            revisions.pop(name, None)
    for project in before["members"].keys() - image["members"].keys():
        revisions.pop(MEMBER_PREFIX + project, None)
    if revisions:
        image["resent"] = revisions
    else:
        image.pop("resent", None)
