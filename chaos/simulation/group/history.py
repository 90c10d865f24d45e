"""Checks the responses of a simulated group, and the registry's final state against them.

Each write has a unique name. A create or update gives that name to the image, and adds a property of that name. So
every response, and every version in the registry, shows which writes the image has had, and which was the last.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from chaos.simulation.checker import Violation
from raftreg.state import queries
from raftreg.state.encoding.tables import View

Kind = Literal["create", "update", "delete"]
Shown = Mapping[str, Any] | None
"""An image as a gateway shows it; None: it is not found."""


@dataclass(frozen=True, slots=True)
class Known:
    """The clients' knowledge of an image: the names of the writes that they have seen, and whether it is deleted."""

    writes: frozenset[str] = frozenset()
    is_gone: bool = False


@dataclass(slots=True)
class Write:
    """One write of a client, with a unique `name`. Until it gets a response, its outcome is unknown.

    It must be ordered after everything that clients knew of the image `before` it began.
    """

    name: str
    kind: Kind
    uuid: str
    before: Known
    is_refused: bool = False


@dataclass(slots=True)
class _Image:
    writes: dict[str, Write] = field(default_factory=dict)
    known: Known = Known()
    number: int | None = None

    @property
    def may_be_deleted(self) -> bool:
        return any(write.kind == "delete" and not write.is_refused for write in self.writes.values())


class History:
    """The checker of a group's responses, which tracks what clients know of each image. Its methods raise Violation.

    After the fault `recover`, writes may be lost. Then `is_exact` is False, and only image numbers are checked.
    """

    def __init__(self) -> None:
        self.is_exact = True
        self.acknowledged = self.reads = 0
        self._images: dict[str, _Image] = {}
        self._owners: dict[int, str] = {}
        self._count = 0

    @property
    def uuids(self) -> list[str]:
        return list(self._images)

    def known(self, uuid: str) -> Known:
        return self._images[uuid].known

    # -- responses ------------------------------------------------------------------------------------------------

    def begin(self, kind: Kind, uuid: str) -> Write:
        self._count += 1
        image = self._images.setdefault(uuid, _Image())
        write = Write(f"w{self._count}", kind, uuid, image.known)
        image.writes[write.name] = write
        return write

    def acknowledge(self, gateway: str, write: Write, shown: Shown) -> None:
        """Record and check the acknowledgement of a write. `shown` is the image in the response; None for a delete."""
        self.acknowledged += 1
        image = self._images[write.uuid]
        before = write.before
        if self.is_exact and before.is_gone:
            raise Violation(f"{gateway} acknowledged {write.name} of image {write.uuid}, which was deleted before")
        if shown is None:
            image.known = Known(image.known.writes, is_gone=True)
        else:
            self._see(gateway, write.uuid, Known(before.writes | {write.name}), shown)

    def refuse(self, gateway: str, write: Write, *, is_not_found: bool) -> None:
        """Record that a write was definitely refused, and check that no client has seen its effect."""
        write.is_refused = True
        if self.is_exact and write.name in self.known(write.uuid).writes:
            raise Violation(f"{gateway} refused {write.name} of image {write.uuid}, which was shown before")
        if is_not_found:
            self._see(gateway, write.uuid, write.before, None)

    def read(self, gateway: str, uuid: str, before: Known, shown: Shown) -> None:
        """Record a read's result, and check it against what clients knew `before` the read began."""
        self.reads += 1
        self._see(gateway, uuid, before, shown)

    def _see(self, where: str, uuid: str, before: Known, shown: Shown) -> None:
        image = self._images[uuid]
        if shown is not None and shown["number"] is not None:
            self._claim(where, uuid, shown["number"])
        if self.is_exact and shown is not None:
            self._check_present(where, uuid, before, shown)
        elif self.is_exact and before.writes:
            self._check_deleted(where, uuid)
        if shown is not None:
            image.known = Known(image.known.writes.union(shown["properties"]), image.known.is_gone)
        elif before.writes:
            image.known = Known(image.known.writes, is_gone=True)

    def _claim(self, where: str, uuid: str, number: int) -> None:
        image = self._images[uuid]
        if self._owners.setdefault(number, uuid) != uuid:
            raise Violation(f"{where} shows number {number} for image {uuid}; it was shown for {self._owners[number]}")
        if self.is_exact and image.number not in (None, number):
            raise Violation(f"{where} shows image {uuid} as number {number}; it was shown as {image.number}")
        image.number = number

    def _check_deleted(self, where: str, uuid: str) -> None:
        if not self._images[uuid].may_be_deleted:
            raise Violation(f"{where} lacks image {uuid}, which was acknowledged or shown, and never deleted")

    def _check_present(self, where: str, uuid: str, before: Known, shown: Mapping[str, Any]) -> None:
        writes = self._images[uuid].writes
        names = set(shown["properties"])
        if before.is_gone:
            raise Violation(f"{where} has image {uuid}, whose deletion was acknowledged or shown")
        if missing := before.writes - names:
            raise Violation(
                f"{where} lacks the writes {sorted(missing)} of image {uuid}, which were acknowledged or shown"
            )
        for name in sorted(names):
            if writes[name].is_refused:
                raise Violation(f"{where} has the write {name} of image {uuid}, which was refused")
            if shown["name"] in writes[name].before.writes or not writes[name].before.writes <= names:
                raise Violation(f"{where} has ordered the write {name} of image {uuid} before a write that it followed")

    # -- the end --------------------------------------------------------------------------------------------------

    def check_registry(self, view: View) -> None:
        """Check that the registry has every acknowledged write once and in order, and no refused write.

        An image that was deleted before it was sent never reaches the registry.
        """
        versions: dict[str, list[Any]] = {uuid: [] for uuid in self._images}
        for change in queries.changes_since(view, 0, queries.revision(view), 1 << 40):
            if change["kind"] == "image" and change["uuid"] in versions:  # the others are those of `uploads`
                self._claim("the registry", change["uuid"], change["number"])
                versions[change["uuid"]].append(change.get("image"))
        if not self.is_exact:
            return
        for uuid, registered in versions.items():
            known = self.known(uuid)
            self._check_versions(uuid, filter(None, registered))
            if registered:
                last = next(filter(None, reversed(registered)))
                self._check_present(
                    "the registry", uuid, Known(known.writes, known.is_gone and bool(registered[-1])), last
                )
            is_missing = registered[-1] is None if registered else bool(known.writes)
            if is_missing:
                self._check_deleted("the registry", uuid)

    def _check_versions(self, uuid: str, versions: Iterable[Mapping[str, Any]]) -> None:
        names: frozenset[str] = frozenset()
        for version in versions:
            if version["name"] in names or set(version["properties"]) != names | {version["name"]}:
                raise Violation(f"version {version['version']} of image {uuid} is not the result of one new write")
            names |= {version["name"]}
            self._check_present("the registry", uuid, Known(), version)
