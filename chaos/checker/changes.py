"""The parts of changefeed messages that the checker compares."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NotRequired, TypedDict

# A new registry is in its first epoch. In a chaos run, only a restore begins another one.
FIRST_EPOCH = 1


class ImageChange(TypedDict):
    """One change of an image in the changefeed.

    Only the reference feed that is read after the run has `owner`, `public` (whether every tenant sees the image),
    `name` and `access` (the fields of `access_model.Access`). A delete has neither of the last two.
    """

    revision: int
    uuid: str
    version: int
    owner: NotRequired[str | None]
    public: NotRequired[bool]
    name: NotRequired[str | None]
    access: NotRequired[dict[str, Any]]


def change_of(message: Mapping[str, Any]) -> ImageChange:
    """Extract the revision, the image's UUID and its version from a changefeed message about an image."""
    return {"revision": revision_of(message["cursor"]), "uuid": message["uuid"], "version": message["version"]}


def owner_and_visibility(message: Mapping[str, Any]) -> tuple[str | None, bool] | None:
    """Return the owner of a changefeed message's image, and whether every tenant sees the image.

    Returns None if the message contains no image.
    """
    image = message.get("image")
    return None if image is None else (image["owner"], image["visibility"] in ("public", "community"))


def access_of(image: Mapping[str, Any]) -> dict[str, Any]:
    """Extract the fields of `access_model.Access` from an image of the registry."""
    members = {project: member["status"] for project, member in image["members"].items()}
    return {"owner": image["owner"], "visibility": image["visibility"], "members": members, "status": image["status"]}


def revision_of(cursor: str) -> int:
    """Return the revision in a cursor of the form EPOCH.REVISION."""
    return int(cursor.partition(".")[2])
