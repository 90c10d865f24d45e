"""Compares parked writes with the registry's image, and decides which later writes outlive a discarded one.

A *chain* is a parked write, its *head*, with the later writes to the image that were parked because of it. All
functions here only read.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, cast

from raftreg.model import holds
from raftreg.state.validators.image_rules import MEMBER_PREFIX, PROPERTY_PREFIX, VISIBILITIES
from zonegw.database import overlay
from zonegw.records import Command, Image, Location, ParkedRow, UpdateImage

IMAGE = "image"
"""The attribute of a `Change` that creates or deletes the image."""
DATA = "data"
"""The attribute of a `Change` that uploads the image's data."""
COPY = "copy"
"""The attribute of a `Change` that adds, changes or removes a further copy of the data."""
# What an upload sets. The formats can also change alone, so they are compared separately.
_OF_THE_DATA = ("status", "size", "virtual_size", "checksum", "os_hash_algo", "os_hash_value")
_FIRST_VERSION = 1


@dataclass(frozen=True, slots=True)
class Change:
    """One value that a parked write sets (`ours`), beside the registry's (`theirs`). None means that there is no value.

    `version` is the version of the image that set `theirs`, if that is known. `is_newer` means that the write's author
    had not seen `theirs`.
    """

    attribute: str
    ours: Any
    theirs: Any
    version: int | None
    is_same: bool
    is_newer: bool

    @property
    def is_conflict(self) -> bool:
        return self.is_newer and not self.is_same


@dataclass(frozen=True, slots=True)
class Comparison:
    """The comparer of one chain's writes with the registry, as far as the catalogue of the epoch `epoch` knows it.

    `image` is the registry's version of the chain's image. It is None if the image is unknown or deleted, or if its
    UUID belongs to another image. `namesake` is that other image, if the zone has it.
    """

    head: ParkedRow
    epoch: int
    image: Image | None
    namesake: Image | None
    is_deleted: bool

    def changes(self, row: ParkedRow) -> list[Change]:
        """Return what the parked write `row` would change."""
        command = row["write"]["command"]
        if command["op"] == "create_image":
            is_taken = self.namesake is not None or row["reason"]["code"] == "uuid_taken"
            theirs = self.image or self.namesake
            return [Change(IMAGE, overlay.initial(command), theirs, _FIRST_VERSION, self.image is not None, is_taken)]
        if command["op"] == "delete_image":
            return [self._delete()]
        return list(self._updates(row, command))

    def seen(self) -> int:
        """Return the image's version when the chain was parked."""
        reason = self.head["reason"]
        return max(reason.get("seen", _FIRST_VERSION), reason.get("version") or 0)

    def _delete(self) -> Change:
        image = self.image
        if image is None:
            return Change(IMAGE, None, None, None, self.is_deleted, is_newer=False)
        if guard := protecting_attribute(image):
            return Change(IMAGE, None, image, _version_of(image, guard), is_same=False, is_newer=True)
        return Change(IMAGE, None, image, image["version"], is_same=False, is_newer=image["version"] > self.seen())

    def _updates(self, row: ParkedRow, command: UpdateImage) -> Iterator[Change]:
        values = command["set"] | dict.fromkeys(command["unset"])
        values |= {MEMBER_PREFIX + project: fields for project, fields in command.get("set_members", {}).items()}
        values |= {MEMBER_PREFIX + project: None for project in command.get("remove_members", ())}
        if is_upload(command):
            yield self._upload(command["add_locations"][0])
            changes = (self._value(row, name, ours) for name, ours in values.items() if name not in _OF_THE_DATA)
            yield from (change for change in changes if self.image is not None and not change.is_same)
            return
        yield from (self._value(row, name, ours) for name, ours in values.items())
        locations = {location["key"]: location for location in self.image["locations"]} if self.image else {}
        for ours in command["add_locations"]:
            theirs = locations.get(ours["key"])
            is_same = theirs is not None and theirs["status"] == ours["status"]
            yield Change(COPY, ours, theirs, None, is_same, self.is_deleted)
        for key in command["remove_locations"]:
            is_same = self.image is not None and key not in locations
            yield Change(COPY, None, locations.get(key), None, is_same, self.is_deleted)

    def _upload(self, ours: Location) -> Change:
        image = self.image
        if image is None or not image["locations"]:
            return Change(DATA, ours, None, None, is_same=False, is_newer=self.is_deleted)
        is_same = any(location["key"] == ours["key"] for location in image["locations"])
        return Change(DATA, ours, image["locations"][0], _version_of(image, "size"), is_same, is_newer=not is_same)

    def _value(self, row: ParkedRow, name: str, ours: Any) -> Change:
        image = self.image
        if image is None:
            return Change(name, ours, None, None, is_same=False, is_newer=self.is_deleted)
        theirs = _value_of(image, name)
        is_same = ours == theirs
        if name.startswith(MEMBER_PREFIX) and ours is not None and theirs is not None:
            is_same = ours.items() <= theirs.items()
        elif name == "tags":
            is_same = set(ours) == set(theirs)
        base = self._base(row)
        if _restricts(name, ours, theirs):  # the registry lets it win over concurrent changes
            base = max(base, self.seen())
        versions = image["attribute_versions"]
        is_newer = versions.get(name, versions.get(overlay.OTHERS, _FIRST_VERSION)) > base
        is_refused = name in row["reason"].get("attributes", ())
        return Change(name, ours, theirs, _version_of(image, name), is_same, is_newer or is_refused)

    def _base(self, row: ParkedRow) -> int:
        """Return the version of the image on which the update was made."""
        write = row["write"]
        if write.get("epoch", 0) not in (0, self.epoch):
            return _FIRST_VERSION  # versions of different epochs can't be compared
        return max(_FIRST_VERSION, cast("UpdateImage", write["command"]).get("base_version", self.seen()))


def is_upload(command: Command) -> bool:
    """Return whether the command gives an image its data, as opposed to a further copy."""
    return (
        command["op"] == "update_image" and bool(command["add_locations"]) and command["set"].get("status") == "active"
    )


def protecting_attribute(image: Image) -> str | None:
    """Return the attribute because of which the registry refuses to delete the image, if any."""
    if image["protected"]:
        return "protected"
    return next((PROPERTY_PREFIX + holds.PREFIX + holder for holder in holds.holds_in(image["properties"])), None)


def _value_of(image: Image, name: str) -> Any:
    if name.startswith(PROPERTY_PREFIX):
        return image["properties"].get(name.removeprefix(PROPERTY_PREFIX))
    if name.startswith(MEMBER_PREFIX):
        return image["members"].get(name.removeprefix(MEMBER_PREFIX))
    return image.get(name)


def _version_of(image: Image, name: str) -> int | None:
    """Return the version of the image that last changed the attribute; None if the registry has forgotten it."""
    versions = image["attribute_versions"]
    return versions.get(name, None if overlay.OTHERS in versions else _FIRST_VERSION)


def _restricts(name: str, ours: Any, theirs: Any) -> bool:
    """Return whether replacing the attribute's value `theirs` by `ours` takes access to the image away."""
    if name == "visibility":
        return theirs in VISIBILITIES and ours in VISIBILITIES[: VISIBILITIES.index(theirs)]
    if name.startswith(MEMBER_PREFIX):
        return ours is None and theirs is not None
    return name == "status" and ours == "deactivated"


# Discarding.


@dataclass(slots=True)
class Split:
    """What discarding a chain's head does to its writes: they are `dropped`, `sent` again, or `held`, which means that
    they stay parked for a decision of their own.
    """

    dropped: list[ParkedRow] = field(default_factory=list)
    sent: list[ParkedRow] = field(default_factory=list)
    held: list[ParkedRow] = field(default_factory=list)


def split_chain(comparison: Comparison, chain: list[ParkedRow], pending: set[str]) -> Split:
    """Decide what discarding the head does to each write of `chain`. Pending writes set the attributes `pending`.

    A later write is dropped only if it builds on a dropped write, or sets nothing but values over which the head has
    conflicted. It is held if sending it could replace a newer value, or expose what a dropped write has restricted.
    """
    head, *later = chain
    is_create = head["write"]["command"]["op"] == "create_image"
    if comparison.image is None:
        if is_create or comparison.is_deleted or comparison.namesake or head["behind"] is not None:
            return Split(dropped=chain)
        return Split(dropped=[head], held=later)  # the UUID may belong to any image
    split = Split(dropped=[head])
    dropped = _Unapplied()
    held = _Unapplied()
    head_changes = comparison.changes(head)
    dropped.add(head_changes)
    conceded = {change.attribute for change in head_changes if change.is_newer}
    overtaken = set(pending)
    for row in later:
        command = row["write"]["command"]
        changes = comparison.changes(row)
        is_conceded = all(change.is_newer and change.attribute in conceded for change in changes)
        names = written_by(command)
        if is_conceded or dropped.is_needed_by(command, changes):
            split.dropped.append(row)
            dropped.add(changes)
        elif (
            any(change.is_conflict for change in changes)
            or not names.isdisjoint(overtaken)
            or (overtaken and IMAGE in names | overtaken)
            or held.is_needed_by(command, changes)
            or dropped.is_exposed_by(command)
            or held.is_exposed_by(command)
        ):
            split.held.append(row)
            held.add(changes)
            overtaken |= names  # an attribute's writes keep their order
        else:
            split.sent.append(row)
    return split


def written_by(command: Command) -> set[str]:
    """Return the names of the attributes that a command writes."""
    if command["op"] != "update_image":
        return {IMAGE}
    names = {*overlay.written_attributes(command), *(MEMBER_PREFIX + p for p in command.get("remove_members", ()))}
    return names | {COPY} if command["add_locations"] or command["remove_locations"] else names


class _Unapplied:
    """The changes of a chain's earlier writes that the registry lacks, and that won't be sent to it now."""

    def __init__(self) -> None:
        self._attributes: set[str] = set()
        self._keys: set[str] = set()
        self._has_restriction = False

    def add(self, changes: list[Change]) -> None:
        for change in changes:
            if change.is_same:
                continue
            self._attributes.add(change.attribute)
            if change.attribute == COPY and change.ours is not None and change.theirs is None:
                self._keys.add(change.ours["key"])
            if change.attribute == "owner" or _restricts(change.attribute, change.ours, change.theirs):
                self._has_restriction = True

    def is_needed_by(self, command: Command, changes: list[Change]) -> bool:
        """Return whether a later write, with these `changes`, builds on one of the unapplied changes."""
        if command["op"] != "update_image":
            return "protected" in self._attributes and any(change.is_conflict for change in changes)
        # The gateway's own writes record what it has found in the data.
        if DATA in self._attributes and command["actor"].get("user") == "zonegw":
            return True
        return any(self._is_base_of(change) for change in changes)

    def _is_base_of(self, change: Change) -> bool:
        name = change.attribute
        if DATA in self._attributes and name in (COPY, *_OF_THE_DATA):
            return True
        if name == COPY:  # a copy may have been removed only because another was added
            return bool(self._keys) and (change.ours is None or change.ours["key"] in self._keys)
        if name.startswith(MEMBER_PREFIX):  # a change of the member's status would add the member
            return name in self._attributes and change.ours is not None and change.theirs is None
        return name == "tags" and name in self._attributes  # the write has the whole list

    def is_exposed_by(self, command: Command) -> bool:
        """Return whether a later write adds data or members to an image that an unapplied change has restricted."""
        return self._has_restriction and (is_upload(command) or bool(command.get("set_members")))
