"""Usage by project: number and size of the images that readers see, updated in the transaction that changes an image.

A quota check reads one row. An image with several copies counts its size for each, but not for those that replication
rules or prefetch have added. Sums that may be wrong are counted again in steps, by the task of `repair`.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice

from zonegw.database import listing, replicas, schema
from zonegw.database.store import Txn
from zonegw.database.table import prefix_end
from zonegw.records import Image

_NOT_BEGUN = ("", 0, "0")
# Images per step of a recount; a step takes a few milliseconds.
STEP_IMAGES = 128
SHARE_BYTES = 28
_NO_SHARE = bytes(SHARE_BYTES)


@dataclass(frozen=True, slots=True)
class Usage:
    """The number and total data size of one project's images, for quota checks."""

    images: int = 0
    size_bytes: int = 0


def of(txn: Txn, project: str | None) -> Usage:
    row = None if project is None else txn.row(schema.USAGE, listing.hashed(project))
    return Usage() if row is None else Usage(row[0], int(row[1]))


def has_most(txn: Txn, project: str) -> bool:
    """Return whether a project has more than half of all images, by number or by size. Reads a row for each project."""
    return _is_majority([of(txn, project)], _of_all(txn))


def any_has_most(txn: Txn) -> bool:
    """Return whether some project has more than half of all images, by number or by size."""
    projects = _of_all(txn)
    return _is_majority(projects, projects)


def _of_all(txn: Txn) -> list[Usage]:
    rows = (txn.decode(schema.USAGE, key, data) for key, data in txn.scan(schema.USAGE))
    return [Usage(int(row[0]), int(row[1])) for row in rows]


def _is_majority(candidates: list[Usage], projects: list[Usage]) -> bool:
    """Return whether one of the `candidates` is more than half of all `projects`, by number of images or by size."""
    images = sum(project.images for project in projects)
    size_bytes = sum(project.size_bytes for project in projects)
    return any(2 * own.images > images or 2 * own.size_bytes > size_bytes for own in candidates)


def update(txn: Txn, before: Image | None, after: Image | None) -> None:
    """Adjust the owners' usage after readers' view of an image changed from `before` to `after`."""
    old = _share(before)
    new = _share(after)
    if old != new:
        _add(txn, *old, sign=-1)
        _add(txn, *new, sign=1)
        _adjust_recount(txn, before, sign=-1)
        _adjust_recount(txn, after, sign=1)


def _adjust_recount(txn: Txn, image: Image | None, *, sign: int) -> None:
    """Add or subtract the image in a running recount of its owner's usage, if the recount has already passed it."""
    if image is None or image["owner"] is None:
        return
    key = listing.hashed(image["owner"])
    row = txn.row(schema.USAGE_RECOUNTS, key)
    if row is not None and image["uuid"] <= row[0]:
        images = row[1] + sign
        size_bytes = int(row[2]) + sign * _share(image)[2]
        txn.put_row(schema.USAGE_RECOUNTS, key, (row[0], images, str(size_bytes)))


def packed_share(image: Image) -> bytes:
    """Encode the image's contribution to the usage, its hashed owner and its size, in SHARE_BYTES bytes."""
    project, _, size_bytes = _share(image)
    return _NO_SHARE if project is None else listing.hashed(project) + size_bytes.to_bytes(SHARE_BYTES - 16)


def add_packed(txn: Txn, shares: Iterable[bytes]) -> None:
    """Add new images to their owners' usage, given the result of `packed_share` for each. Running recounts restart."""
    for share in shares:
        if share != _NO_SHARE:
            _add_at(txn, share[:16], 1, int.from_bytes(share[16:]))
    restart_recounts(txn)


def schedule_recount(txn: Txn, project: str | None) -> None:
    """Schedule a recount of the project's usage, because its sums may be wrong."""
    if project is not None:
        schedule_recount_hashed(txn, listing.hashed(project))


def schedule_recount_hashed(txn: Txn, key: bytes) -> None:
    txn.put_row(schema.USAGE_RECOUNTS, key, _NOT_BEGUN)


def is_recount_due(txn: Txn) -> bool:
    return _next_recount(txn) is not None


def recount_step(txn: Txn, read: Callable[[Txn, str], Image | None]) -> None:
    """Count the next images of a project whose recount is scheduled. After its last image, store the new sums."""
    if (key := _next_recount(txn)) is None:
        return
    last, images, size = txn.required_row(schema.USAGE_RECOUNTS, key)
    scopes = listing.with_unlisted([listing.OWNER + key])
    after = prefix_end(listing.text_value(last))
    uuids = [uuid for _, uuid in islice(listing.walk(txn, scopes, "id", reverse=False, after=after), STEP_IMAGES)]
    sizes = [_share(image)[2] for uuid in uuids if (image := read(txn, uuid)) is not None]
    images = images + len(sizes)
    size_bytes = int(size) + sum(sizes)
    if len(uuids) == STEP_IMAGES:
        txn.put_row(schema.USAGE_RECOUNTS, key, (uuids[-1], images, str(size_bytes)))
    else:
        txn.delete(schema.USAGE_RECOUNTS, key)
        txn.delete(schema.USAGE, key)
        _add_at(txn, key, images, size_bytes)


def _next_recount(txn: Txn) -> bytes | None:
    rows = txn.scan(schema.USAGE_RECOUNTS)
    return next((row for row, _ in rows), None)


def restart_recounts(txn: Txn) -> None:
    """Make every scheduled recount begin again, because images have changed without `update`."""
    for row, _ in list(txn.scan(schema.USAGE_RECOUNTS)):
        txn.put_row(schema.USAGE_RECOUNTS, row, _NOT_BEGUN)


def _share(image: Image | None) -> tuple[str | None, int, int]:
    """Return the image's contribution to its owner's usage: (owner, number of images, bytes).

    The bytes are the image's size times its copies, excluding those that replication or prefetch has added.
    """
    if image is None or image["owner"] is None:
        return None, 0, 0
    copies = len(image["locations"])
    if copies > 1:
        zones = [location["zone"] for location in image["locations"] if "prefetched" not in location]
        copies = max(1, len(zones) - len(replicas.of(image).keys() & zones))
    return image["owner"], 1, (image["size"] or 0) * copies


def _add(txn: Txn, project: str | None, images: int, size_bytes: int, *, sign: int) -> None:
    if project is not None:
        _add_at(txn, listing.hashed(project), sign * images, sign * size_bytes)


def _add_at(txn: Txn, key: bytes, images: int, size_bytes: int) -> None:
    used = txn.row(schema.USAGE, key) or (0, 0)
    total = int(used[1]) + size_bytes
    # False sizes from a gateway can sum to more than a MessagePack integer holds.
    row: tuple[int, int | str] = used[0] + images, total if total < 1 << 64 else str(total)
    if row[0]:
        txn.put_row(schema.USAGE, key, row)
    else:
        txn.delete(schema.USAGE, key)
