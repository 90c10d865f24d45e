"""Folding: merges many pending updates of an image into one overlay patch, so that writes stay cheap.

A folded patch has the effect of its updates in their order. Its `writers` record which update last wrote each
attribute, location and member: when the registry has decided on an update, the parts that it wrote are removed.
`fresh_members` were removed and added again. A member that the patch adds is shown with the time of the patch's last
update as `created_at`.
"""

from collections.abc import Iterable
from typing import TypedDict, TypeGuard

from zonegw.records import MemberChange, Patch, UpdatePatch, Writers

# The number of patches that an image may have before updates are folded.
PATCHES_MAX = 16


class _Members(TypedDict):
    set_members: dict[str, MemberChange]
    remove_members: list[str]
    fresh_members: list[str]


def is_folded(patch: Patch) -> TypeGuard[UpdatePatch]:
    return "writers" in patch


def updates_in(patch: Patch) -> int:
    """Return how many writes the patch represents: 1, unless several updates were folded into it."""
    return patch.get("updates", 1)


def fold(patches: list[Patch]) -> list[int]:
    """Merge adjacent updates in `patches`, in place, until at most PATCHES_MAX are left or no more can be merged.

    Returns the queue positions of the writes that thereby lost their own patch.
    """
    folded: list[int] = []
    while len(patches) > PATCHES_MAX:
        foldable = _last_foldable(patches)
        if foldable is None:
            break
        index, older, newer = foldable
        folded += [patch["position"] for patch in (older, newer) if not is_folded(patch)]
        patches[index : index + 2] = [_merge_patches(older, newer)]
    return folded


def _last_foldable(patches: list[Patch]) -> tuple[int, UpdatePatch, UpdatePatch] | None:
    for index in range(len(patches) - 2, -1, -1):
        older = patches[index]
        newer = patches[index + 1]
        if older["kind"] == "update" and newer["kind"] == "update" and older["state"] == newer["state"] != "acked":
            return index, older, newer
    return None


def _merge_patches(older: UpdatePatch, newer: UpdatePatch) -> UpdatePatch:
    """Return one patch that has the effect of `older` followed by `newer`."""
    locations = {*newer["remove_locations"], *(location["key"] for location in newer["add_locations"])}
    kept = [location for location in older["add_locations"] if location["key"] not in locations]
    members = _merge_members(older, newer)
    before = _writers(older)
    after = _writers(newer)
    return {
        "position": newer["position"],
        "first": older.get("first", older["position"]),
        "kind": "update",
        "state": newer["state"],
        "time": newer["time"],
        "set": {name: value for name, value in older["set"].items() if name not in newer["unset"]} | newer["set"],
        "unset": sorted({*older["unset"], *newer["unset"]} - set(newer["set"])),
        "add_locations": kept + newer["add_locations"],
        "remove_locations": sorted({*older["remove_locations"], *newer["remove_locations"]}),
        "set_members": members["set_members"],
        "remove_members": members["remove_members"],
        "fresh_members": members["fresh_members"],
        "updates": updates_in(older) + updates_in(newer),
        "writers": {
            "attributes": before["attributes"] | after["attributes"],
            "locations": before["locations"] | after["locations"],
            "members": before["members"] | after["members"],
        },
    }


def _merge_members(older: UpdatePatch, newer: UpdatePatch) -> _Members:
    given = dict(older.get("set_members", {}))
    removed = set(older.get("remove_members", ()))
    fresh = set(older.get("fresh_members", ()))
    for project, fields in newer.get("set_members", {}).items():
        if project in removed or project in newer.get("fresh_members", ()):
            fresh.add(project)
            given[project] = fields
        else:
            given[project] = given.get(project, {}) | fields
        removed.discard(project)
    for project in newer.get("remove_members", ()):
        given.pop(project, None)
        fresh.discard(project)
        removed.add(project)
    return {"set_members": given, "remove_members": sorted(removed), "fresh_members": sorted(fresh)}


def _writers(patch: UpdatePatch) -> Writers:
    """Map each attribute, location and member that the patch changes to the queue position of its last update."""
    if is_folded(patch):
        return patch["writers"]
    locations = [*patch["remove_locations"], *(location["key"] for location in patch["add_locations"])]
    position = patch["position"]
    return {
        "attributes": dict.fromkeys([*patch["set"], *patch["unset"]], position),
        "locations": dict.fromkeys(locations, position),
        "members": dict.fromkeys([*patch.get("set_members", ()), *patch.get("remove_members", ())], position),
    }


def remove_oldest(patch: UpdatePatch, position: int) -> None:
    """Remove the effects of the update at `position` from a folded patch, of which it must be the oldest update."""
    writers = patch["writers"]
    patch["updates"] = updates_in(patch) - 1
    attributes = _pop_written_by(writers["attributes"], position)
    locations = _pop_written_by(writers["locations"], position)
    members = _pop_written_by(writers["members"], position)
    patch["set"] = {name: value for name, value in patch["set"].items() if name not in attributes}
    patch["set_members"] = {name: change for name, change in patch["set_members"].items() if name not in members}
    patch["unset"] = _without(attributes, patch["unset"])
    patch["remove_locations"] = _without(locations, patch["remove_locations"])
    patch["remove_members"] = _without(members, patch["remove_members"])
    patch["fresh_members"] = _without(members, patch["fresh_members"])
    patch["add_locations"] = [location for location in patch["add_locations"] if location["key"] not in locations]


def _pop_written_by(writers: dict[str, int], position: int) -> set[str]:
    """Remove from `writers`, and return, the attributes, locations or members last written by the update at
    `position`.
    """
    names = {name for name, writer in writers.items() if writer == position}
    for name in names:
        del writers[name]
    return names


def _without(gone: set[str], names: Iterable[str]) -> list[str]:
    return [name for name in names if name not in gone]
