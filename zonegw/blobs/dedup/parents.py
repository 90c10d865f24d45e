"""Chooses the *parents* of a new image: the stored images whose chunks it may reuse.

They are the project's own, or can be downloaded by every project. So neither the time nor the cost of an upload reveals
anything about the data of another project. Each volume counts as a server of its own (`server_disks.lineage`).
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

from raftreg.model import server_disks
from zonegw.blobs.dedup import samples
from zonegw.blobs.dedup.layout import Description
from zonegw.blobs.ledger import manifests, owners, series
from zonegw.database import schema
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.store import Txn
from zonegw.records import Image
from zonegw.stores.interface import is_key

# How many parents to choose. Two of the same server, since its latest image may be of another kind: a snapshot between
# backups, or another disk format.
_OF_SERVER = 2
_OF_PROJECT = 3
# The most entries of a series to examine. Some of its images may be unfinished, or another project's by now.
_SEARCHED_MAX = 32
# A week's backups of a thousand servers. Their samples take up to 20 MiB of a temporary table.
_RELATIVES_MAX = 8192
_RELATIVES_AT_ONCE = 128
# The most builds to examine for each sample. The latest may be deactivated, or have lost its data.
_OF_SAMPLE = 4


def entries_of(manifest: Description) -> list[str]:
    """Return the manifest's entries for the index `ledger.series`: one for its project, and one for its server if it
    has one. A manifest without a project gets none.
    """
    if manifest.owner is None:
        return []
    names = {series.name(manifest.store, manifest.owner, server) for server in (None, manifest.server)}
    return [series.entry(name, manifest.created_us or 0, manifest.image, manifest.id) for name in sorted(names)]


def is_unsampled_build(txn: Txn, store: str, key: str) -> bool:
    """Return whether the manifest is of a build (an image without a server) whose sampled digests are not indexed yet.

    Such a manifest has only its project's index entry; an indexed build has at least one more, for its name.
    """
    row = manifests.get(txn, key)
    return row is not None and len(row.entries) == 1 and manifests.is_written(txn, store, key)


def index_build(txn: Txn, store: str, key: str, of_build: bytes) -> None:
    """Index a build (an image without a server) under the sampled digests `of_build`, unless it is already indexed.

    The manifest's row lists the new entries, so that they are removed with it.
    """
    if is_unsampled_build(txn, store, key) and (row := manifests.get(txn, key)):
        entries = [series.with_sample(sample, row.entries[0]) for sample in samples.split(of_build)]
        series.add(txn, entries)
        manifests.change(txn, key, entries=row.entries + entries)


def family_of(manifest: Description) -> str:
    """Return the ID of the manifest's family: the backups of one server's disk, or the copies of one image.

    `ledger.pack_references` records for each family which packs it uses.
    """
    return series.name(manifest.store, manifest.owner, manifest.server or manifest.image)


def parents_of(read: Txn, zone: str, store: str, image: Mapping[str, Any]) -> list[str]:
    """Return the keys of the manifests in `store` whose chunks the new `image` should try to reuse.

    These are its server's preceding (or else following) images, plus its base image if the first of them has another
    base or has lost data. Without such images, they are its base image and the project's neighbouring images. An image
    without a server also gets one with a similar name, and an interrupted copy gets its checkpoint.
    """
    owner = image.get("owner")
    properties = image.get("properties") or {}

    def nearest(count: int, in_series: str) -> list[tuple[str, str]]:
        """Return (UUID, key) of `count` reusable images in a series, or fewer: the latest ones before the new image,
        then the earliest ones after it.

        Images with lost data are included but not counted, because they may have no chunks left.
        """
        chosen = []
        for candidate in islice(series.around(read, in_series, image["created_at"]), _SEARCHED_MAX):
            if may_build_on(read, zone, store, owner, *candidate):
                chosen.append(candidate)
                if not _is_lost(read, owner, *candidate):
                    count -= 1
                if not count:
                    break
        return chosen

    base_ref = properties.get("base_image_ref") or ""
    base: list[str] = []
    with suppress(ValueError):  # no UUID
        base = _stored(read, zone, store, owner, base_ref)
    server = server_disks.lineage(properties)
    near = nearest(_OF_SERVER, series.name(store, owner, server)) if server else []
    if near:
        last = _usable(read, near[0][0], owner)
        has_same_base = last is not None and last["properties"].get("base_image_ref") == base_ref
        if has_same_base and not _is_lost(read, owner, *near[0]):
            base = []
    else:
        of_project = series.name(store, owner, None)
        near = nearest(_OF_PROJECT, of_project)
        if not server and (name := image.get("name")):
            near += nearest(1, series.with_sample(samples.of_name(name), of_project))
    keys = base + [key for _, key in near]
    if checkpoint := manifests.checkpoint(read, store, image["uuid"]):
        keys.append(checkpoint.key)
    return list(dict.fromkeys(keys))


def relatives_of(
    rows: Callable[[], Txn], store: str, owner: str | None, server: str
) -> Iterator[list[tuple[str, bytes]]]:
    """Yield batches of the project's latest stored images, from which a new `server` may have been restored.

    Each is an index entry with its sampled chunk digests. Yields nothing if the server already has a stored image.
    """
    if series.latest(rows(), series.name(store, owner, server), None, 1):
        return
    before = None
    for _ in range(_RELATIVES_MAX // _RELATIVES_AT_ONCE):
        if not (entries := series.latest(rows(), series.name(store, owner, None), before, _RELATIVES_AT_ONCE)):
            return
        before = entries[-1][0]
        yield entries


def latest_build(
    rows: Callable[[], Txn], zone: str, store: str, owner: str | None, digests: Iterable[bytes], tried: Container[str]
) -> tuple[str, str] | None:
    """Find the project's latest reusable image without a server (*build*) that has a sampled chunk among `digests`.

    Return its UUID and data key, or None. The keys in `tried` are skipped.
    """
    read = rows()
    of_project = series.name(store, owner, None)
    by_creation = {
        entry.partition(".")[2]
        for sample in set(samples.eligible(digests))
        for entry, _ in series.latest(read, series.with_sample(sample, of_project), None, _OF_SAMPLE)
    }
    for uuid, key in map(series.image_of, sorted(by_creation, reverse=True)[:_SEARCHED_MAX]):
        if key not in tried and may_build_on(read, zone, store, owner, uuid, key):
            return uuid, key
    return None


def may_build_on(read: Txn, zone: str, store: str, project: str | None, uuid: str, key: str) -> bool:
    """Return whether a new image of `project` may reuse the chunks of the stored image with this UUID and key."""
    return key in _stored(read, zone, store, project, owners.owner(read, key) or uuid)


def _is_lost(read: Txn, project: str | None, uuid: str, key: str) -> bool:
    image = _usable(read, uuid, project)
    return image is not None and any(
        (location["key"], location["status"]) == (key, "pending") for location in image["locations"]
    )


def _stored(read: Txn, zone: str, store: str, project: str | None, uuid: str) -> list[str]:
    if (other := _usable(read, uuid, project)) is None:
        return []
    here = (location for location in other["locations"] if location["zone"] == zone and is_key(location["key"]))
    owned = (location["key"] for location in here if owners.owns(read, other, location))
    return [key for key in owned if manifests.is_written(read, store, key)]


def _usable(read: Txn, uuid: str, project: str | None) -> Image | None:
    """Return the image `uuid` if `project` may reuse its chunks; otherwise None.

    The project's own images in the trash count too, because rotation may delete a backup before the next is copied.
    """
    image = Catalogue().get(read, uuid)
    if image is None:
        trashed = read.row(schema.GRAVES, key_of(uuid))
        image = None if trashed is None else trashed["image"]
    elif image["status"] != "active":
        return None
    elif image["visibility"] in ("public", "community"):
        return image
    return image if image is not None and project is not None and image["owner"] == project else None
