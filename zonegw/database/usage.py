"""Usage by project: number and size of the images that readers see, updated in the transaction that changes an image.

A quota check reads one row. An image with several copies counts its size for each, but not for those that
replication rules have added.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import blake2b

from zonegw.database import replicas
from zonegw.database.store import Txn
from zonegw.records import Image

# Set once all images are counted.
_COUNTED = b"usage.kept"


@dataclass(frozen=True, slots=True)
class Usage:
    """Sums over the images of one project."""

    images: int = 0
    size_bytes: int = 0


def of(txn: Txn, project: str | None) -> Usage:
    row = None if project is None else txn.row("usage", _key(project))
    return Usage() if row is None else Usage(row[0], int(row[1]))


def has_most(txn: Txn, project: str) -> bool:
    """Whether a project has more than half of all images, by number or by size. Reads a row for each project."""
    own, rows = of(txn, project), [txn.decode("usage", key, data) for key, data in txn.scan("usage")]
    images, size_bytes = sum(int(row[0]) for row in rows), sum(int(row[1]) for row in rows)
    return 2 * own.images > images or 2 * own.size_bytes > size_bytes


def update(txn: Txn, before: Image | None, after: Image | None) -> None:
    """Readers see `after` in place of `before`."""
    old, new = _share(before), _share(after)
    if old != new:
        _add(txn, *old, sign=-1)
        _add(txn, *new, sign=1)


def begin(txn: Txn, images: Iterable[Image]) -> None:
    """Count all `images` of a store in which that was not done yet, or must be done again."""
    if txn.get("meta", _COUNTED) is None:
        for key, _ in list(txn.scan("usage")):
            txn.delete("usage", key)
        for image in images:
            _add(txn, *_share(image), sign=1)
        txn.put("meta", _COUNTED, b"")


def doubt(txn: Txn) -> None:
    """The sums may be wrong: have the next `begin` count again."""
    txn.delete("meta", _COUNTED)


def _share(image: Image | None) -> tuple[str | None, int, int]:
    """Owner of the image, and what it adds to the sums."""
    if image is None or image["owner"] is None:
        return None, 0, 0
    copies = len(image["locations"])
    if copies > 1:
        copies = max(1, copies - len(replicas.of(image).keys() & {at["zone"] for at in image["locations"]}))
    return image["owner"], 1, (image["size"] or 0) * copies


def _add(txn: Txn, project: str | None, images: int, size_bytes: int, *, sign: int) -> None:
    if project is None:
        return
    used = of(txn, project)
    total = used.size_bytes + sign * size_bytes
    # Sizes that a gateway has made up can sum to more than a packed integer holds.
    row = [used.images + sign * images, total if total < 1 << 64 else str(total)]
    if row[0]:
        txn.put_row("usage", _key(project), row)
    else:
        txn.delete("usage", _key(project))


def _key(project: str) -> bytes:
    return blake2b(project.encode(), digest_size=16).digest()
