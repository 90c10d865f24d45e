"""Groups operations by image, and reads UUID and number from image documents of the registry and the Images API."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from chaos.checker.history import Operation
from chaos.checker.results import Image


@dataclass
class ImageHistory:
    """All operations on one image, by kind, in the order of invocation."""

    uuid: str
    by_kind: dict[str, list[Operation]] = field(default_factory=lambda: defaultdict(list))

    def acknowledged(self, kind: str) -> list[Operation]:
        return [operation for operation in self.by_kind.get(kind, ()) if operation.acknowledged]

    def possible(self, kind: str) -> list[Operation]:
        return [operation for operation in self.by_kind.get(kind, ()) if operation.possible]

    @property
    def created(self) -> bool:
        return bool(self.acknowledged("create"))

    @property
    def must_exist(self) -> bool:
        """Whether the image must exist: its create was acknowledged, and no delete can have succeeded."""
        return self.created and not self.possible("delete")


def histories(operations: Iterable[Operation]) -> dict[str, ImageHistory]:
    """Return the history of every image, by UUID."""
    by_uuid: dict[str, ImageHistory] = {}
    for operation in operations:
        if uuid := operation.value("uuid"):
            by_uuid.setdefault(uuid, ImageHistory(uuid)).by_kind[operation.kind].append(operation)
    return by_uuid


def rows(images: Iterable[Image]) -> dict[str, Image]:
    """Return the images, keyed by UUID."""
    return {uuid_of(image): image for image in images}


def uuid_of(image: Image) -> str:
    """Return the UUID in an image document of the registry or of the Images API."""
    return str(image["uuid"] if "uuid" in image else image["id"])


def number_of(image: Image) -> int | None:
    """Return the image number in a document of the registry or of the Images API; None if it has none yet."""
    number = image["number"] if "number" in image else image.get("os_glance_v1_id")
    return None if number is None else int(number)
