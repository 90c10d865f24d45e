"""Records which public images recently lost their name, or now share it with a newer image of the same owner.

A row is written in the transaction of that change, so no reader sees a name move without the row.
`zonegw.blobs.predecessors` reads the rows, and `zonegw.copies.rollouts` removes them.
"""

from collections.abc import Callable, Iterator
from itertools import islice

from raftreg.model.public_images import architecture
from zonegw.database import listing, schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn
from zonegw.database.table import prefix_end
from zonegw.records import FormerName, Image

OPEN_VISIBILITIES = ("public", "community")
"""The visibilities with which every project can download an image."""
# The most rows that a query returns; image lists read them all. More exist only briefly, as after a mass delete.
_ROWS_MAX = 1024
_NAMESAKES_MAX = 32
# Enough for years of dated builds, including variants such as "Debian 12 minimal".
_SUFFIXED_MAX = 256

Find = Callable[[Txn, str], Image | None]


def key_of(uuid: str, name: str) -> bytes:
    return uuid.encode() + listing.hashed(name)


def put(txn: Txn, row: FormerName) -> None:
    txn.put_row(schema.FORMER_NAMES, key_of(row["uuid"], row["name"]), row)


def remove(txn: Txn, row: FormerName) -> None:
    txn.delete(schema.FORMER_NAMES, key_of(row["uuid"], row["name"]))


def exist(txn: Txn) -> bool:
    return any(txn.scan(schema.FORMER_NAMES))


def rows(txn: Txn, uuid: str = "") -> list[FormerName]:
    """Return the former names of the image `uuid`, or of all images by default; at most _ROWS_MAX."""
    prefix = uuid.encode()
    names = []
    for key, data in islice(txn.scan(schema.FORMER_NAMES, prefix, prefix_end(prefix) if prefix else None), _ROWS_MAX):
        with skip_bad_record("a former name"):
            names.append(txn.decode(schema.FORMER_NAMES, key, data))
    return names


def forget(txn: Txn, uuid: str) -> None:
    """Remove all former names of the image `uuid`, because it can't stand in any more."""
    for row in rows(txn, uuid):
        remove(txn, row)


def is_superseded(txn: Txn, uuid: str) -> bool:
    return txn.get(schema.SUPERSEDED, uuid.encode()) is not None


def note_superseded(txn: Txn, uuid: str) -> None:
    """Record that another image has taken this image's former name.

    The mark stays until this image is renamed again, changes its owner, or enters or leaves the public list.
    """
    txn.put_row(schema.SUPERSEDED, uuid.encode(), True)


def may_stand_in(image: Image) -> bool:
    """Return whether the image can be served in place of a newer build: it is active, and public or community."""
    return image["status"] == "active" and image["visibility"] in OPEN_VISIBILITIES


def namesakes(txn: Txn, find: Find, name: str) -> Iterator[Image]:
    """Yield up to _NAMESAKES_MAX public images that this zone lists as `name`, hidden ones too; the newest first."""
    return (image for image in _by_name(txn, find, listing.text_value(name)) if image["name"] == name)


def with_suffix(txn: Txn, find: Find, name: str) -> Iterator[Image]:
    """Yield up to _SUFFIXED_MAX public images named `name` plus a suffix, such as dated builds that may take over
    `name`.
    """
    similar = _by_name(txn, find, listing.text_value(name)[:-1], _SUFFIXED_MAX)
    return (image for image in similar if image["name"] != name and (image["name"] or "").startswith(name))


def _builds_like(txn: Txn, find: Find, image: Image) -> Iterator[Image]:
    """Yield the public images with this image's owner, name and architecture, hidden ones too; the newest first."""
    for other in namesakes(txn, find, image["name"] or ""):
        if other["owner"] == image["owner"] and architecture(other) == architecture(image):
            yield other


def _by_name(txn: Txn, find: Find, value: bytes, limit: int = _NAMESAKES_MAX) -> Iterator[Image]:
    entries = listing.walk(txn, [listing.PUBLIC], "name", reverse=True, value=value)
    return filter(None, (find(txn, uuid) for _, uuid in islice(entries, limit)))


def track_change(txn: Txn, before: Image | None, after: Image | None, find: Find, zone: str | None) -> None:
    """Update the former-name rows after readers' view of an image changed from `before` to `after`."""
    lost = _offered_as(before, zone)
    gained = _offered_as(after, zone)
    # No successor is expected under a name that a new build had before its rollout, or an old build after it.
    was_superseded = False
    if before and lost != gained:
        was_superseded = txn.delete(schema.SUPERSEDED, before["uuid"].encode())
    was_provisional = lost and gained and lost[1].startswith(gained[1])
    if before is not None and after is not None and may_stand_in(before):
        if not (may_stand_in(after) and after["owner"] == before["owner"]):
            forget(txn, before["uuid"])
        elif lost and not (was_superseded or was_provisional):
            _note(txn, before["uuid"], *lost, _last_revision(txn, before, find))
    if after is not None and gained and lost != gained:
        txn.delete(schema.FORMER_NAMES, key_of(after["uuid"], gained[1]))
        with skip_bad_record("an image of the same name"):
            older = (image for image in _builds_like(txn, find, after) if image["created_at"] < after["created_at"])
            previous = next(filter(may_stand_in, older), None)
            if previous and not (
                previous["os_hidden"] and txn.get(schema.FORMER_NAMES, key_of(previous["uuid"], gained[1]))
            ):
                _note(txn, previous["uuid"], *gained, 0 if previous["os_hidden"] else previous["revision"])


def _note(txn: Txn, uuid: str, owner: str, name: str, revision: int) -> None:
    put(txn, FormerName(uuid=uuid, owner=owner, name=name, revision=revision, is_recent=True))


def _last_revision(txn: Txn, image: Image, find: Find) -> int:
    """Return the last revision at which the image's name resolved to this image; 0 if that is unknown.

    This is the image's own revision, unless a newer image that isn't hidden shares the name.
    """
    with skip_bad_record("an image of the same name"):
        newer = (other for other in _builds_like(txn, find, image) if other["created_at"] > image["created_at"])
        if any(not other["os_hidden"] for other in newer):
            return next((row["revision"] for row in rows(txn, image["uuid"]) if row["name"] == image["name"]), 0)
    return image["revision"]


def _offered_as(image: Image | None, zone: str | None) -> tuple[str, str] | None:
    """Return the image's (owner, name) if tenants can find it by name in this zone's public list, else None."""
    if image is None or image["visibility"] != "public" or image["os_hidden"] or not listing.is_listed(image, zone):
        return None
    return (image["owner"], image["name"]) if image["owner"] and image["name"] else None
