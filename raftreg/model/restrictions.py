"""What a zone may read and change if an operator has restricted it to a list of projects. All functions are pure.

The registry, the restricted zone and the zones that serve it image data all use these rules.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NotRequired, TypedDict, cast

from raftreg.model.recovery_points import server_of

PROJECTS_MAX = 256
"""The most projects of a restricted zone. Every other zone stores the list."""

_OPEN = ("public", "community")
# The locations that a zone may have of an image that it can't change: a prefetched copy, a replica, and a replacement.
_COPIES_MAX = 3
# The fields that change when a zone registers a copy or accepts a share.
_INCIDENTAL = {"locations", "members", "version", "updated_at", "attribute_versions", "lost_with", "changed_here"}

_Image = Mapping[str, Any]


class Restriction(TypedDict):
    """An operator's latest decision on a zone's projects.

    `projects` are sorted.
    """

    projects: list[str] | None
    """The IDs of the projects that the zone is restricted to; null if the restriction was lifted."""
    epoch: int
    """The epoch in which an operator last set or lifted the restriction; 0 if no such decision is known."""
    revision: int
    """The revision at which an operator last set or lifted the restriction."""
    recovered: NotRequired[bool]
    """A gateway has narrowed the list again after a restore."""
    narrowed: NotRequired[int]
    """The revision of the latest decision that may have removed a project."""
    comparable_from: NotRequired[int]
    """The revision since which no removed project can have been added again. A zone that has the images of a list from
    then or later needs only the difference to this list.
    """


NEVER_RESTRICTED: Restriction = {"projects": None, "epoch": 0, "revision": 0}


def intersection(first: list[str] | None, second: list[str] | None) -> list[str] | None:
    """Return the projects that two sorted lists both allow. None stands for all projects."""
    if first is None:
        return second
    return first if second is None else sorted({*first} & {*second})


def decided_at(restriction: Restriction) -> tuple[int, int]:
    """Return the position of the operator's decision in the changefeed."""
    return restriction["epoch"], restriction["revision"]


def with_history(old: Restriction, new: Restriction) -> Restriction:
    """Return a zone's `new` restriction with the history from `old` that lets gateways fetch only the difference."""
    if not _is_unbroken(old, new):
        return {**new, "narrowed": new["revision"], "comparable_from": new["revision"]}
    narrowed = old.get("narrowed", old["revision"])
    comparable_from = old.get("comparable_from", old["revision"])
    kept = intersection(old["projects"], new["projects"])
    if kept != new["projects"]:
        comparable_from = narrowed
    if kept != old["projects"]:
        narrowed = new["revision"]
    return {**new, "narrowed": narrowed, "comparable_from": comparable_from}


def is_comparable(old: Restriction, new: Restriction) -> bool:
    """Return whether `new` is the later decision, and each project of both lists was on every list between them.

    Only then has the changefeed delivered all changes of these projects.
    """
    since = new.get("comparable_from")
    return since is not None and since <= old["revision"] < new["revision"] and _is_unbroken(old, new)


def _is_unbroken(old: Restriction, new: Restriction) -> bool:
    """Return whether no restore of the registry can have lost or changed a list between two decisions."""
    return old["epoch"] in (0, new["epoch"]) and "recovered" not in old and "recovered" not in new


def merge(known: Restriction, registered: Restriction) -> Restriction:
    """Return the restriction that a gateway enforces once it has read the registry's. Only a later decision widens
    it.
    """
    if decided_at(registered) > decided_at(known):
        return registered
    return {**known, "projects": intersection(known["projects"], registered["projects"])}


def projects_of(zone: Mapping[str, Any]) -> list[str] | None:
    """Return the projects to which a zone's row restricts it, or None if it is unrestricted."""
    restriction: Restriction = zone.get("restriction", NEVER_RESTRICTED)
    return restriction["projects"]


@dataclass(frozen=True, slots=True)
class RestrictedZone:
    """The rights of the zone `name`, which is restricted to `projects`."""

    name: str
    projects: frozenset[str]

    @staticmethod
    def of(name: str, projects: list[str] | None) -> "RestrictedZone | None":
        """Return the rights of a zone with this list, or None if it has no list."""
        return None if projects is None else RestrictedZone(name, frozenset(projects))

    def may_read(self, image: _Image) -> bool:
        """Return whether the zone gets the metadata and data of an image, given as a whole or as an `Audience`."""
        if image["visibility"] in _OPEN or image["owner"] in self.projects or self.is_replica_zone(image):
            return True
        if image["visibility"] != "shared":
            return False
        return "ownerless" in image or not self.projects.isdisjoint(image["members"])

    def is_replica_zone(self, image: _Image) -> bool:
        return "replication" in image and self.name in image["replication"]["zones"]

    def may_read_metadef(self, definition: Mapping[str, Any] | None) -> bool:
        """Return whether the zone gets a namespace of metadata definitions. None stands for a missing namespace."""
        if definition is None:
            return False
        return definition.get("visibility") == "public" or definition.get("owner") in self.projects

    def controls(self, image: _Image) -> bool:
        """Return whether the zone may edit and delete an image, given as a whole or as its tombstone.

        An administrator's project can own backups of other projects' servers, which stay out of reach.
        """
        server = server_of(cast(Any, image)) if "properties" in image else None
        is_own = image["owner"] in self.projects and (server is None or server[1] in self.projects)
        return is_own and image["visibility"] not in _OPEN

    def may_copy(self, image: _Image) -> bool:
        """Return whether the zone may register a copy of the image. Without a sha512, it could supply false data."""
        return self.controls(image) or (self.may_read(image) and bool(_digests(image)))

    def refusal(self, action: str) -> str:
        """Return the message that the zone can't do `action`."""
        return (
            f"zone {self.name} is restricted to a list of projects, so it can't {action}: use another zone, or ask an "
            "operator (`raftreg zone restrict`)"
        )

    def write_refusal(self, before: _Image | None, after: _Image | None) -> str | None:
        """Return why the zone may not change an image from `before` to `after`, or None if it may.

        `before` is None for a create, and `after` for a delete. The message reveals nothing of `before`.
        """
        if before is not None and not self.controls(before):
            if after is not None and self._changes_only_own_part(before, after):
                return None
            return self.refusal("change public or community images, or those of other projects")
        if after is None:
            return None
        if after["owner"] not in self.projects:
            return self.refusal(f"create images for project {after['owner']}, or give images to it")
        if after["visibility"] in _OPEN:
            return self.refusal(f"give images the visibility {after['visibility']}")
        before = before or {"members": {}, "locations": []}
        for project, member in after["members"].items():
            if project not in self.projects and member != before["members"].get(project):
                return self.refusal(f"share images with project {project}")
        # A forged location could make a third zone copy the data of another project's deleted image.
        if any(location not in before["locations"] for location in self._elsewhere(after)):
            return self.refusal("write into the data stores of other zones")
        return None

    def _changes_only_own_part(self, before: _Image, after: _Image) -> bool:
        """Return whether a write changes only this zone's copies of the image, and its projects' member status."""
        if any(before.get(name) != after.get(name) for name in {*before, *after} - _INCIDENTAL):
            return False
        if self._elsewhere(before) != self._elsewhere(after) or self._shares(before) != self._shares(after):
            return False
        known = [_without_status(location) for location in before["locations"]]
        new = [location for location in after["locations"] if _without_status(location) not in known]
        if new and not (self.may_copy(before) and all(location.get("sha512") in _digests(before) for location in new)):
            return False
        return len(after["locations"]) <= max(len(known), len(self._elsewhere(before)) + _COPIES_MAX)

    def _elsewhere(self, image: _Image) -> list[Any]:
        return [location for location in image["locations"] if location["zone"] != self.name]

    def _shares(self, image: _Image) -> dict[str, Any]:
        """Return the image's members, without the status that this zone's projects choose for themselves."""
        members = image["members"].items()
        return {project: member["can_share"] if project in self.projects else member for project, member in members}


def _digests(image: _Image) -> set[str]:
    """Return the sha512 values that are recorded for the data of a finished image."""
    if image["status"] not in ("active", "deactivated"):
        return set()
    own = image["os_hash_value"] if image["os_hash_algo"] == "sha512" else None
    return set(filter(None, (own, *(location["sha512"] for location in image["locations"]))))


def _without_status(location: Mapping[str, Any]) -> dict[str, Any]:
    return {**location, "status": None}
