"""Remembers who has changed the images to which this zone has pending or parked writes, so that a conflict can name the
author of the registry's value.

The authors come from the changefeed. A resync has none, so an author may be unknown, but is never guessed.
"""

from collections.abc import Mapping
from contextlib import suppress

from zonegw.database import overlay, schema
from zonegw.database.catalogue_reads import key_of
from zonegw.database.store import DamagedRow, Txn, u64
from zonegw.database.table import UuidKey
from zonegw.records import AuthorRow, Image, ImageChange

_ACTOR_FIELDS = ("user", "project", "zone", "certificate", "request_id")
_FIRST_VERSION = 1


def has_parked(txn: Txn, key: UuidKey) -> bool:
    """Return whether the image with this key has parked writes."""
    return txn.count(schema.PARKED) > 0 and any(txn.scan(schema.PARKED_IMAGES, key, key + u64(2**64 - 1)))


def is_needed(txn: Txn, key: UuidKey) -> bool:
    """Return whether the image with this key has pending or parked writes, whose conflicts need its authors."""
    return overlay.is_pending(txn.row(schema.OVERLAY, key) or overlay.empty()) or has_parked(txn, key)


def record_change(txn: Txn, key: UuidKey, epoch: int, change: ImageChange, time_us: int) -> None:
    """Remember the author of a change from the changefeed."""
    image = change.get("image")
    if image is None or image["version"] == change["version"]:  # an older version stands in for a quarantined one
        record(txn, key, epoch, image, change.get("actor"), time_us)


def record(txn: Txn, key: UuidKey, epoch: int, image: Image | None, actor: object, time_us: int) -> None:
    """Remember `actor` as the author of this version of the image, or of its delete if `image` is None.

    Authors whose values were all replaced are forgotten, so `attribute_versions` bounds the size of the row.
    """
    if not isinstance(actor, Mapping):
        return
    author = AuthorRow(
        epoch=epoch,
        version=None if image is None else image["version"],
        time_us=time_us,
        actor={name: actor[name] for name in _ACTOR_FIELDS if isinstance(actor.get(name), str)},
    )
    earlier: list[AuthorRow] = []
    if image is not None:
        in_use = {_FIRST_VERSION, *image["attribute_versions"].values()} - {image["version"]}
        earlier = [row for row in _rows(txn, key, epoch) if row["version"] in in_use]
    txn.put_row(schema.AUTHORS, key, [*earlier, author])


def by_version(txn: Txn, uuid: str, epoch: int) -> dict[int | None, AuthorRow]:
    """Return the known authors of an image's versions in `epoch`. The key None stands for its delete."""
    return {row["version"]: row for row in _rows(txn, key_of(uuid), epoch)}


def _rows(txn: Txn, key: UuidKey, epoch: int) -> list[AuthorRow]:
    with suppress(DamagedRow):  # its authors are then unknown
        return [row for row in txn.row(schema.AUTHORS, key) or () if row["epoch"] == epoch]
    return []
