"""Describes parked writes for an operator's decision: both values with their authors, and what a discard or a retry
would lose.

`zonegw parked` and the console print these documents as they are, so both show the same.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from hashlib import blake2b
from typing import Any, TypedDict

from raftreg.service.human_values import first_names, size_in_words
from zonegw.database import overlay
from zonegw.records import AuthorRow, Image, Location, ParkedRow
from zonegw.sync.conflicts import COPY, DATA, IMAGE, Change, Comparison, Split, protecting_attribute

LINES_MAX = 100
"""The most writes, or losses of one kind, that a review lists. Further ones are counted."""
# Enough for any name. `zonegw parked show --json` has whole values.
_VALUE_CHARS_MAX = 1000

MayRead = Callable[[str], bool]
"""A function that returns whether the caller may read the property with this name."""


class ShownChange(TypedDict):
    """A parked write's value beside the registry's, in words. `author` has set `theirs`; it is None if the
    write was made after that.
    """

    attribute: str
    ours: str
    theirs: str
    is_conflict: bool
    author: str | None


class ShownWrite(TypedDict):
    position: int
    author: str
    changes: list[ShownChange]


class Decision(TypedDict):
    """What a discard or a retry would do: its `losses`, which need a confirmation, and `notes` on its other effects.

    `digest` changes when the losses do.
    """

    losses: list[str]
    notes: list[str]
    digest: str


@dataclass(frozen=True, slots=True)
class Discard:
    """The plan for discarding a chain's head. `unowned` are the data that then belong to no image, and `staged_bytes`
    the size of the staged data that are deleted with the image.
    """

    split: Split
    unowned: list[Location]
    staged_bytes: int | None

    @property
    def sends_delete(self) -> bool:
        return any(row["write"]["command"]["op"] == "delete_image" for row in self.split.sent)

    @property
    def deletes_data(self) -> bool:
        return bool(self.unowned) or self.staged_bytes is not None or self.sends_delete


@dataclass(frozen=True, slots=True)
class Reviewer:
    """The describer of one chain of parked writes. `authors` are those of the registry's versions of the image."""

    comparison: Comparison
    authors: Mapping[int | None, AuthorRow]
    may_read: MayRead

    def subject(self) -> Image | None:
        """Return the image that the writes were made for, never another with its UUID; None if it is unknown."""
        command = self.comparison.head["write"]["command"]
        return overlay.initial(command) if command["op"] == "create_image" else self.comparison.image

    def write(self, row: ParkedRow) -> ShownWrite:
        """Describe a write of the chain."""
        return {
            "position": row["write"]["position"],
            "author": _author_of(row),
            "changes": [self._shown(change) for change in self.comparison.changes(row)],
        }

    def _shown(self, change: Change) -> ShownChange:
        return {
            "attribute": change.attribute,
            "ours": self._ours(change),
            "theirs": self._theirs(change),
            "is_conflict": change.is_conflict,
            "author": self._their_author(change) if change.is_newer else None,
        }

    def _ours(self, change: Change) -> str:
        if change.ours is None and change.attribute != "name":
            return "deleted" if change.attribute == IMAGE else "removed"
        return self._words(change.attribute, change.ours)

    def _theirs(self, change: Change) -> str:
        comparison = self.comparison
        if change.theirs is not None or comparison.image is not None:
            return self._words(change.attribute, change.theirs)
        if comparison.head["write"]["command"]["op"] == "create_image":
            return "another image with this UUID, deleted or not held by this zone" if change.is_newer else "none"
        if comparison.namesake is not None:
            return "none: another image has the UUID"
        return "the image is deleted" if comparison.is_deleted else "unknown: this zone doesn't hold the image"

    def _their_author(self, change: Change) -> str:
        is_gone = self.comparison.image is None and change.theirs is None
        author = self.authors.get(None) if is_gone else self.authors.get(change.version or 0)
        if author is None:
            return f"unknown to this zone: see `raftreg image history {self.comparison.head['write']['uuid']}`"
        return _author_in_words(author["actor"], author["time_us"], "at")

    def _words(self, attribute: str, value: Any) -> str:
        """Format the value of an attribute. Users' strings are quoted."""
        kind, _, name = attribute.partition(".")
        if kind == "properties" and not self.may_read(name):
            return "(hidden)"
        if value is None:
            return "none"
        if kind == IMAGE:
            return _image_in_words(value)
        if kind in (DATA, COPY):
            return _data_in_words(value)
        if kind == "members":
            words = ["member", value.get("status"), "may share" if value.get("can_share") else None]
            return ", ".join(filter(None, words))
        text = json.dumps(value, ensure_ascii=False, default=str)
        return text if len(text) <= _VALUE_CHARS_MAX else f"{text[:_VALUE_CHARS_MAX]}…"

    def summarize(self, changes: Iterable[Change]) -> str:
        """Say in one line what a write with these changes sets."""
        return "; ".join(f"{change.attribute}: {self._ours(change)}" for change in changes)

    def discard(self, plan: Discard) -> Decision:
        """Describe what discarding the chain's head loses, and what it keeps."""
        split = plan.split
        writes = []
        lost_changes = []
        for row in split.dropped:
            if lost := [change for change in self.comparison.changes(row) if not change.is_same]:
                writes.append(f"Write {_position(row)} by {_author_of(row)} is dropped: {self.summarize(lost)}")
                lost_changes += lost
        uploads = {change.ours["key"] for change in lost_changes if change.attribute == DATA}
        data = [
            f"{'The uploaded image data are' if location['key'] in uploads else 'A copy of the image data is'} "
            f"deleted: {_data_in_words(location)}"
            for location in plan.unowned
        ]
        if plan.staged_bytes is not None:
            data.append(f"The staged image data are deleted: {size_in_words(plan.staged_bytes)}")
        if plan.sends_delete and self.comparison.image is not None:
            data.append(f"A later write deletes the image with its data: {_image_in_words(self.comparison.image)}")
        notes = []
        if not data:
            notes.append("No image data are deleted.")
        elif uploads.intersection(location["key"] for location in plan.unowned):
            notes.append("No image has these data, so this is their only copy. `zonegw queue export` saves them.")
        if split.sent:
            notes.append(f"Kept and sent to the registry: {_positions_in_words(split.sent)}.")
        if split.held:
            notes.append(f"Kept and left parked, for a decision of their own: {_positions_in_words(split.held)}.")
        lost_ids = [[_position(row) for row in split.dropped], data]
        return {"losses": [*_bounded(writes), *_bounded(data)], "notes": notes, "digest": _digest(lost_ids)}

    def retry(self, chain: list[ParkedRow], pending: set[str]) -> Decision:
        """Describe what retrying the chain loses: the values of other clients that it replaces, or the image.

        Newer writes of this zone, which are still pending, set the attributes `pending`.
        """
        final = self._final_changes(chain)
        replaced = list(_replaced(final.values()))
        losses = [self._replacement(change) for change in replaced]
        for name in sorted(final.keys() & pending - {IMAGE, COPY}):
            replaced.append(final[name])
            losses.append(f"{name}: the value of a newer, pending write is replaced by {self._ours(final[name])}")
        if deletion := self.deletion(chain):
            replaced.append(final[IMAGE])
            losses += deletion
        digest = _digest([(change.attribute, change.version) for change in replaced])
        return {"losses": _bounded(losses), "notes": [], "digest": digest}

    def deletion(self, chain: list[ParkedRow]) -> list[str]:
        """Describe the image that retrying the chain deletes; the list is empty if it deletes none."""
        image = self.comparison.image
        if image is None or chain[-1]["write"]["command"]["op"] != "delete_image":
            return []
        guard = protecting_attribute(image)
        if guard is not None and guard not in self._final_changes(chain):  # the registry refuses the delete
            return []
        return [f"The image is deleted with its data: {_image_in_words(image)}"]

    def replacements(self, chain: list[ParkedRow]) -> list[str]:
        """Describe the values of other clients that retrying the chain replaces."""
        return [self._replacement(change) for change in _replaced(self._final_changes(chain).values())]

    def _final_changes(self, chain: list[ParkedRow]) -> dict[str, Change]:
        """Return the chain's last change of each attribute; nothing if the registry lacks the image."""
        if self.comparison.image is None:
            return {}
        final: dict[str, Change] = {}
        for row in chain:
            for change in self.comparison.changes(row):
                earlier = final.get(change.attribute)
                is_newer = change.is_newer or (earlier is not None and earlier.is_newer)
                final[change.attribute] = replace(change, is_newer=is_newer)
        return final

    def _replacement(self, change: Change) -> str:
        return (
            f"{change.attribute}: {self._theirs(change)} is replaced by {self._words(change.attribute, change.ours)}. "
            f"Its author: {self._their_author(change)}"
        )


def _replaced(changes: Iterable[Change]) -> Iterator[Change]:
    """Yield the conflicts that a retry wins. The registry never replaces an image or its data."""
    return (change for change in changes if change.is_conflict and change.attribute not in (IMAGE, DATA))


def _position(row: ParkedRow) -> int:
    return row["write"]["position"]


def _positions_in_words(rows: list[ParkedRow]) -> str:
    return f"{'write' if len(rows) == 1 else 'writes'} {first_names([str(_position(row)) for row in rows])}"


def _bounded(lines: list[str]) -> list[str]:
    more = len(lines) - LINES_MAX
    return lines if more <= 0 else [*lines[:LINES_MAX], f"And {more:,} more like these"]


def _digest(losses: object) -> str:
    return blake2b(json.dumps(losses).encode(), digest_size=16).hexdigest()


def _author_of(row: ParkedRow) -> str:
    write = row["write"]
    return _author_in_words(write["command"].get("actor") or {}, write["enqueued_us"], "queued at")


def _author_in_words(actor: Mapping[str, Any], time_us: int, when: str) -> str:
    """Say who has made a write, where and when. `when` introduces the time."""
    words = [f"user {actor['user']}"] if actor.get("user") else []
    if actor.get("project"):
        words.append(f"of project {actor['project']}")
    if actor.get("zone"):
        words.append(f"in zone {actor['zone']}")
    elif actor.get("certificate"):
        words.append(f"{'with ' if words else ''}the certificate {actor['certificate']}")
    time = datetime.fromtimestamp(time_us / 1e6, UTC).isoformat(timespec="seconds")
    return f"{' '.join(words) or 'a client of the registry'} ({when} {time})"


def _image_in_words(image: Image) -> str:
    name = "an unnamed image" if image["name"] is None else json.dumps(image["name"], ensure_ascii=False)
    words = [name if image["owner"] is None else f"{name} of project {image['owner']}"]
    if image["size"] is not None:
        words.append(size_in_words(image["size"]))
    if guard := protecting_attribute(image):
        words.append("protected" if guard == "protected" else "held by a rollback or restore")
    return ", ".join(words)


def _data_in_words(location: Location) -> str:
    size = "an unknown size" if location["size"] is None else size_in_words(location["size"])
    words = [f"{size} in store {location['store']} of zone {location['zone']}"]
    if location["md5"]:
        words.append(f"MD5 {location['md5']}")
    if location["status"] != "active":
        words.append(location["status"])
    return ", ".join(words)
