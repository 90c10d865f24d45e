"""A reference model of the registry, built from its log: each image at each revision, and the applied requests.

It reads each entry once, when the first peer applies it. Names and deletions come from the commands themselves.
Numbers, versions and revisions come from the product's results, and are checked against the image's previous state.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from raftreg.state.encoding.tables import unpack

_UNKNOWN = "?"


class Defect(Exception):
    """A log entry or a response contradicts the reference model."""


class ImageState(NamedTuple):
    """An image after the change in a log entry. `name` is None once it is deleted."""

    entry: int
    revision: int
    version: int
    number: int
    name: str | None


class Model:
    """The reference model of the registry's images and applied requests, built from the entries that peers apply."""

    def __init__(self) -> None:
        self._images: dict[str, list[ImageState]] = {}
        self._applied: dict[tuple[Any, ...], int] = {}
        self._revisions: list[tuple[int, int]] = [(0, 0)]  # (log index, revision after it), both increasing

    def learn(self, index: int, payload: bytes, results: Sequence[Any]) -> None:
        """Update the model with a log entry and its results. Raises Defect if they contradict earlier entries."""
        _, _, commands = unpack(payload)
        for command, result in zip(commands, results, strict=True):
            if "ok" not in result or result["ok"].get("replayed"):
                continue
            if (request := request_of(command)) is not None:
                self._record_once(request, index)
            ok = result["ok"]
            if command["op"] == "session_operation":
                command = unpack(command["payload"])
                inner = ok["result"]
                if "ok" not in inner:
                    continue
                ok = inner["ok"]
            if "uuid" in ok:
                self._change(index, command, ok)
            if ok.get("revision", 0) > self._revisions[-1][1]:
                self._revisions.append((index, ok["revision"]))

    def _record_once(self, request: tuple[Any, ...], index: int) -> None:
        if request in self._applied:
            raise Defect(f"request {request} was applied twice: by the entries {self._applied[request]} and {index}")
        self._applied[request] = index

    def _change(self, index: int, command: dict[str, Any], ok: dict[str, Any]) -> None:
        states = self._images.setdefault(ok["uuid"], [])
        before = states[-1] if states else None
        name = before.name if before is not None else _UNKNOWN
        if command["op"] == "delete_image":
            name = None
        else:
            name = (command.get("attributes") or command.get("set") or {}).get("name", name)
        now = ImageState(index, ok["revision"], ok["version"], ok["number"], name)
        if before is not None:
            is_next_version = now.version == before.version + 1 and now.number == before.number
            if not is_next_version or now.revision <= before.revision:
                raise Defect(f"image {ok['uuid']} was {before}, and {command['op']} wrongly made it {now}")
        states.append(now)

    def check_read(self, uuid: str, revision: int, image: Any) -> None:
        """Check that a read returned the `image` (None: not found) that the model has at `revision`. Raises Defect."""
        states = self._images.get(uuid, ())
        known = next((state for state in reversed(states) if state.revision <= revision), None)
        seen = None if image is None else (image["version"], image["number"], image.get("name"))
        if seen != (None if known is None else known[2:]):
            raise Defect(f"image {uuid} was read as {seen} at revision {revision}, but the log gives {known}")

    def copy(self) -> Model:
        copied = Model()
        copied._images = {uuid: list(states) for uuid, states in self._images.items()}
        copied._applied = dict(self._applied)
        copied._revisions = list(self._revisions)
        return copied

    def has_applied(self, request: tuple[Any, ...]) -> bool:
        return request in self._applied

    def rewind(self, index: int) -> int:
        """Discard the entries after `index`, which a new epoch lacks, and return the last remaining revision."""
        kept = {uuid: [state for state in states if state.entry <= index] for uuid, states in self._images.items()}
        self._images = {uuid: states for uuid, states in kept.items() if states}
        self._applied = {request: entry for request, entry in self._applied.items() if entry <= index}
        self._revisions = [(entry, revision) for entry, revision in self._revisions if entry <= index]
        return self._revisions[-1][1]


def request_of(command: dict[str, Any]) -> tuple[Any, ...] | None:
    """Return the identity of a command's request: session and sequence, or caller and idempotency key; else None."""
    if command["op"] == "session_operation":
        return command["session"], command["sequence"]
    if command.get("key") is not None:
        return (*sorted((command.get("actor") or {}).items()), command["key"])
    return None
