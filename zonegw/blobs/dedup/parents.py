"""Parents: the stored images in which the chunks of a new one are looked for.

They are the project's own, or can be downloaded by every project. So neither the time nor the cost of an upload reveals
anything about the data of another project. Each volume counts as a server of its own (`server_disks.lineage`).
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

from raftreg.service import server_disks
from zonegw.blobs.dedup import samples
from zonegw.blobs.dedup.layout import Description
from zonegw.blobs.ledger import manifests, owners, series
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.store import Txn
from zonegw.records import Image, TrashRow
from zonegw.stores.interface import is_key

# Two of a server, since the last may be of another kind: a snapshot between backups, or another disk format.
_OF_SERVER = 2
_OF_PROJECT = 3
# Of a series. Some of its images may be unfinished, or another project's by now.
_SEARCHED_MAX = 32
# A week's backups of a thousand servers. Their samples take up to 20 MiB of a temporary table.
_RELATIVES_MAX = 8192
_RELATIVES_AT_ONCE = 128
# Of the builds with one sample. The latest may be deactivated, or have lost its data.
_OF_SAMPLE = 4


def entries_of(manifest: Description) -> list[str]:
    """Its entries in the series of its project and of its server."""
    if manifest.owner is None:
        return []
    names = {series.name(manifest.store, manifest.owner, server) for server in (None, manifest.server)}
    return [series.entry(name, manifest.created_us or 0, manifest.image, manifest.id) for name in sorted(names)]


def is_unsampled_build(txn: Txn, store: str, key: str) -> bool:
    """Whether the manifest is only in its project's series. A sampled build has at least the sample for its name."""
    row = manifests.get(txn, key)
    return row is not None and len(row.entries) == 1 and manifests.is_written(txn, store, key)


def index_build(txn: Txn, store: str, key: str, of_build: bytes) -> None:
    """Add an unsampled build to the series of its samples. Its row lists the entries, so any release removes them."""
    if is_unsampled_build(txn, store, key) and (row := manifests.get(txn, key)):
        entries = [series.with_sample(sample, row.entries[0]) for sample in samples.split(of_build)]
        series.add(txn, entries)
        manifests.change(txn, key, entries=row.entries + entries)


def family_of(manifest: Description) -> str:
    """See `ledger.users`."""
    return series.name(manifest.store, manifest.owner, manifest.server or manifest.image)


def parents_of(read: Txn, zone: str, store: str, image: Mapping[str, Any]) -> list[str]:
    """The keys of the server's nearest images in the store, and of its base image if it was rebuilt since; else of its
    base image and the project's nearest. A build also has the nearest build that was stored under its name, and an
    interrupted copy has its checkpoint."""
    owner = image.get("owner")
    properties = image.get("properties") or {}

    def nearest(count: int, in_series: str) -> list[tuple[str, str]]:
        """Images with lost data don't count: some of their chunks may be left, or none."""
        chosen = []
        for found in islice(series.around(read, in_series, image["created_at"]), _SEARCHED_MAX):
            if may_build_on(read, zone, store, owner, *found):
                chosen.append(found)
                if not (count := count - (not _is_lost(read, owner, *found))):
                    break
        return chosen

    base_ref = properties.get("base_image_ref") or ""
    base: list[str] = []
    with suppress(ValueError):  # no UUID
        base = _stored(read, zone, store, owner, base_ref)
    if (server := server_disks.lineage(properties)) and (
        near := nearest(_OF_SERVER, series.name(store, owner, server))
    ):
        last = _usable(read, near[0][0], owner)
        if (
            last is not None
            and last["properties"].get("base_image_ref") == base_ref
            and not _is_lost(read, owner, *near[0])
        ):
            base = []
    else:
        near = nearest(_OF_PROJECT, of_project := series.name(store, owner, None))
        if not server and (name := image.get("name")):
            near += nearest(1, series.with_sample(samples.of_name(name), of_project))
    begun = manifests.checkpoint(read, store, image["uuid"])
    return list(dict.fromkeys(base + [key for _, key in near] + ([begun.key] if begun else [])))


def relatives_of(
    rows: Callable[[], Txn], store: str, owner: str | None, server: str
) -> Iterator[list[tuple[str, bytes]]]:
    """For the first image of a server: the project's latest entries with their samples, some at a time. The server may
    have been restored from one of them."""
    if series.latest(rows(), series.name(store, owner, server), None, 1):
        return
    before = None
    for _ in range(_RELATIVES_MAX // _RELATIVES_AT_ONCE):
        if not (found := series.latest(rows(), series.name(store, owner, None), before, _RELATIVES_AT_ONCE)):
            return
        before = found[-1][0]
        yield found


def latest_build(
    rows: Callable[[], Txn], zone: str, store: str, owner: str | None, digests: Iterable[bytes], tried: Container[str]
) -> tuple[str, str] | None:
    """UUID and key of the project's latest build that has a sample among these chunks, except for the `tried` keys."""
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
    """Whether an image of the project may have the one of this entry as a parent."""
    return key in _stored(read, zone, store, project, owners.owner(read, key) or uuid)


def _is_lost(read: Txn, project: str | None, uuid: str, key: str) -> bool:
    image = _usable(read, uuid, project)
    return image is not None and any((at["key"], at["status"]) == (key, "pending") for at in image["locations"])


def _stored(read: Txn, zone: str, store: str, project: str | None, uuid: str) -> list[str]:
    if (other := _usable(read, uuid, project)) is None:
        return []
    here = (at for at in other["locations"] if at["zone"] == zone and is_key(at["key"]))
    owned = (at["key"] for at in here if owners.owns(read, other, at))
    return [key for key in owned if manifests.is_written(read, store, key)]


def _usable(read: Txn, uuid: str, project: str | None) -> Image | None:
    """The image, if the project may build on it. Its own count while their data are kept after a delete: rotation may
    delete a backup before the next one is copied."""
    image = Catalogue().get(read, uuid)
    if image is None:
        trashed: TrashRow | None = read.row("graves", key_of(uuid))
        image = None if trashed is None else trashed["image"]
    elif image["status"] != "active":
        return None
    elif image["visibility"] in ("public", "community"):
        return image
    return image if image is not None and project is not None and image["owner"] == project else None
