"""The image properties with which a rollback or restore holds the backups that it needs. All functions are pure.

A *hold* prevents the deletion of a backup in every zone, and changes by tenants. Its *holder* names the operation, so
several operations can hold one backup. Only operators can set these properties, through the gateway's route for holds.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

PREFIX = "os_glance_hold_"
"""The prefix of a hold's property. The holder follows it.

The value is the time at which the hold began. A space and the holder's record of its progress may follow.
"""
HOLDER_FORM = re.compile(r"[\w.-]{1,128}", re.ASCII)
QUOTA_EXEMPT = "os_glance_quota_exempt"
"""The property of a backup that a rollback has saved or restored. It outlasts the hold.

Such backups stay beyond the retention policy, so they don't count against their project's quota at the registry.
"""
ROLLBACK_RESULT = "os_glance_rollback_result"
"""The property of a saved state that says what its rollback has replaced it with. It outlasts the hold."""


def holds_in(properties: Mapping[str, Any]) -> dict[str, str]:
    """Return the time at which each of an image's holds began, by holder."""
    names = (name for name in properties if name.startswith(PREFIX))
    return {name.removeprefix(PREFIX): str(properties[name]).partition(" ")[0] for name in names}


def progress_in(properties: Mapping[str, str], holder: str) -> str:
    """Return what the holder has recorded of its progress in an image's hold, or an empty string."""
    return properties.get(PREFIX + holder, "").partition(" ")[2]


def refusal(image: Mapping[str, Any]) -> str | None:
    """Return the message for a client that tries to delete or change a held image, or None if the image has no hold."""
    holders = holds_in(image["properties"])
    if not holders:
        return None
    return (
        f"image {image['uuid']} is held by {min(holders)}, which needs it: try again when that has finished. "
        "An operator can release an abandoned hold with `zonegw server holds`"
    )


def changes_only_holds(command: Mapping[str, Any]) -> bool:
    """Return whether a command only places or releases holds."""
    if command["op"] != "update_image":
        return False
    if any(command.get(part) for part in ("add_locations", "remove_locations", "set_members", "remove_members")):
        return False
    names = [*command.get("set", ()), *command.get("unset", ())]
    own = f"properties.{PREFIX}", f"properties.{QUOTA_EXEMPT}"
    return bool(names) and all(name.startswith(own) for name in names)
