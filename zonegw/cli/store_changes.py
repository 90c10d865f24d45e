"""The part of `zonegw config check` that finds image data which a change of [[stores]] would make unavailable.

It only reads, and the gateway may be running. A store whose address is unchanged is never accessed: a gateway must
be able to start while a store is down, and to recover a lost disk.
"""

import asyncio
import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from raftreg.service import mistakes
from zonegw.blobs import addresses, keys, mounts
from zonegw.blobs.addresses import DIRECTORY, History, format_address
from zonegw.blobs.ledger import owners
from zonegw.config.gateway import Config, load
from zonegw.database import local_store, schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Txn, pack, uuid_text
from zonegw.errors import ConfigError, GatewayError
from zonegw.group.reading import UNREADABLE, zone_rows
from zonegw.records import Image, StoreAddress
from zonegw.stores.filesystem import flat_directories, path_in
from zonegw.stores.interface import Listing, is_key, is_own
from zonegw.stores.opening import open_data_store

# How many objects are sampled in Ceph, Swift or S3. Each takes one or two requests.
_SAMPLE_MAX = 50


@dataclass(frozen=True, slots=True)
class _Change:
    """A data store whose address (such as its directory, bucket or pool) the new configuration may change.

    `old` is None if the previous address is unknown, and `new` is None if the store is removed. `data` lists the keys
    that images have there. `identity` is the recorded ID of the store's directory.
    """

    name: str
    old: StoreAddress | None
    new: StoreAddress | None
    data: list[str]
    identity: str | None


@dataclass(frozen=True, slots=True)
class _SearchResult:
    """The result of searching for a store's image data at its new address. `is_used` means that the address holds image
    data, even if not the expected ones.
    """

    present: int = 0
    missing: list[str] = field(default_factory=list)
    is_used: bool = False
    error: str | None = None


def problems(config: Config, file: Path) -> list[str]:
    """Return an error message for each data store whose data would become unavailable with this configuration.
    Uncertain cases are only warned of.
    """
    for name in config.abandoned_stores:
        mistakes.warn(f"abandoned_stores: store {name} is not checked; remove its name once the gateway has started")
    try:
        history, changes = _read(config, _installed(file))
    except UNREADABLE as error:
        mistakes.warn(f"data_dir: the stores are not checked, because the database can't be read: {error}")
        return []
    searches = {change.name: _search(config, change) for change in changes}
    # Uploads may have gone to a wrongly configured store. They must not prevent a return to the right one.
    is_undo = history.before == addresses.configured(config) and any(search.is_used for search in searches.values())
    refusals = []
    for change in changes:
        search = searches[change.name]
        if problem := _directory_problem(change, search):
            is_refused = bool(change.data) and not _awaits_new_disk(change)
        elif problem := _data_problem(config, change, search):
            is_unproven = history.last is None and bool(search.present or (search.error and change.old is None))
            is_refused = not (is_undo or is_unproven or _is_known_directory(change))
        else:
            continue
        if is_refused:
            way_out = f'To give the data up, set abandoned_stores = ["{change.name}"] (docs/guide/stores.md)'
            refusals.append(f"stores[{change.name}]: {problem}. {way_out}")
        else:
            mistakes.warn(f"stores[{change.name}]: {problem}")
    return refusals


def _directory_problem(change: _Change, search: _SearchResult) -> str | None:
    """Describe why a filesystem store's new directory is wrong (files were left behind, or its ID differs), or return
    None.

    A wrong directory never gets uploads (see `mounts`), so reverting a mistaken change can't cause these problems.
    """
    old = change.old
    new = change.new
    if new is None or new[0] != DIRECTORY:
        return None
    left = sum(_has_file(old, key) for key in search.missing) if old and old[0] == DIRECTORY else 0
    if old and left:
        return (
            f"the data of {_images(left)} are in {format_address(old)}, but not in {format_address(new)}. "
            "Correct the entry, or move all files there"
        )
    if change.identity not in (None, mounts.identity_in(Path(new[1]))):
        return (
            f"{new[1]} is not the directory that this store has used before. Correct the entry, or mount its file "
            f"system; if the directory is right, write {change.identity} to {mounts.IDENTITY_FILE} there"
        )
    return None


def _data_problem(config: Config, change: _Change, search: _SearchResult) -> str | None:
    if not change.data:
        return None
    held = f"the store has the data of {_images(len(change.data))}"
    if change.old:
        held += f" in {format_address(change.old)}"
    if change.new is None:
        return f"{held}, but this configuration lacks it. Put its entry back, under this name"
    if search.error:
        return (
            f"{held}, and {format_address(change.new)} can't be read: {search.error}. Correct the entry, or try again"
        )
    if not search.missing or (config.group and _is_known_directory(change)):  # other gateways have the rest
        return None
    return (
        f"{held}, but {format_address(change.new)} lacks {len(search.missing)} "
        f"of the {len(search.missing) + search.present} objects that were checked. "
        "Correct the entry, or copy the data there"
    )


def _is_known_directory(change: _Change) -> bool:
    """Return whether the store's new address, and its old address if known, are directories, and the database has
    recorded the directory's ID. Only `_directory_problem` can refuse the change of such a store.
    """
    if not (change.identity and change.new):
        return False
    old = change.old or change.new
    return old[0] == change.new[0] == DIRECTORY


def _awaits_new_disk(change: _Change) -> bool:
    """Return whether the store's directory looks like a replacement disk that is already in use.

    That is so if it has no ID yet, and a gateway has started with it although no address of it is recorded.
    """
    if change.old or change.new is None:
        return False
    directory = Path(change.new[1])
    return (directory / "incoming").exists() and mounts.identity_in(directory) is None


def _images(count: int) -> str:
    return "1 image" if count == 1 else f"{count} images"


# The database.


def _installed(file: Path) -> Config | None:
    """Load the installed configuration that `file` will replace, which is NAME.toml for a file NAME.toml.SUFFIX. Return
    None if there is no valid one.
    """
    with suppress(ConfigError), mistakes.collected():
        return load(file.with_suffix("")) if file.stem.endswith(".toml") else None
    return None


def _read(config: Config, installed: Config | None) -> tuple[History, list[_Change]]:
    """Read the history of store addresses from the gateway's database, and return it with the stores that `config` may
    change. Raises one of `UNREADABLE`.
    """
    candidates = (config.data_dir, (installed or config).data_dir)
    data_dir = next((path for path in candidates if (path / "store" / "data.mdb").exists()), None)
    if data_dir is None:
        return History(), []
    with local_store.reading(data_dir / "store") as own:
        history = addresses.history(own)
        new = addresses.configured(config)
        old = history.last or (addresses.configured(installed) if installed else {})
        if old == new:
            return history, []
        with zone_rows(data_dir, own) as rows:
            data = _keys_by_store(rows, config) if rows else {}
        names = {name for name in {*old, *new, *data} if not old or old.get(name) != new.get(name)}
        return history, [
            _Change(name, old.get(name), new.get(name), sorted(data.get(name, ())), mounts.recorded(own, name))
            for name in sorted(names - set(config.abandoned_stores))
        ]


def _keys_by_store(rows: Txn, config: Config) -> dict[str, set[str]]:
    """Return the keys of this zone's image data, by data store.

    It omits data that are known to be lost, and Glance's data in a store that `config` assigns to another zone.
    """
    left_to_others = {entry.name for entry in config.stores} - addresses.entries(config).keys()
    by_store = defaultdict(set)
    for image in _held_images(rows, config.zone):
        for location in image["locations"]:
            is_here = (
                location["zone"] == config.zone and location["status"] == "active" and keys.is_valid(location["key"])
            )
            is_left = location["store"] in left_to_others and keys.is_borrowed(location["key"])
            if is_here and not is_left and owners.owns(rows, image, location):
                by_store[location["store"]].add(location["key"])
    return by_store


def _held_images(rows: Txn, zone: str) -> Iterator[Image]:
    """Yield the images that may have data in this zone, including deleted images whose data are retained."""
    catalogue = Catalogue()
    mention = pack("zone") + pack(zone)
    for table in (schema.CATALOGUE, schema.OVERLAY):
        for key, row in rows.scan(table):
            image = catalogue.get(rows, uuid_text(key)) if mention in row else None
            if image:
                yield image
    for key, row in rows.scan(schema.GRAVES):
        trashed = rows.decode(schema.GRAVES, key, row)
        yield trashed["image"] | {"locations": trashed["locations"]}
    for key, row in rows.scan(schema.UNSEEN):
        yield rows.decode(schema.UNSEEN, key, row)["image"]


# The stores.


def _search(config: Config, change: _Change) -> _SearchResult:
    if change.new is None or not change.data:
        return _SearchResult()
    if change.new[0] == DIRECTORY:  # opening a `FilesystemStore` would remove the running uploads
        missing = [key for key in change.data if not _has_file(change.new, key)]
        return _SearchResult(len(change.data) - len(missing), missing, len(missing) < len(change.data))
    try:
        return asyncio.run(_search_remote(config, change))
    except GatewayError as error:
        return _SearchResult(error=str(error))


async def _search_remote(config: Config, change: _Change) -> _SearchResult:
    store = open_data_store(addresses.entries(config)[change.name], config.limits)
    sample = change.data[:_SAMPLE_MAX]  # keys are random
    try:
        missing = [key for key in sample if {await store.size(name) for name in _names(key)} == {None}]
        present = len(sample) - len(missing)
        is_used = bool(present) or (isinstance(store, Listing) and await _has_objects(store))
        return _SearchResult(present, missing, is_used)
    finally:
        await store.close()


async def _has_objects(store: Listing) -> bool:
    async with aclosing(store.names()) as objects:
        async for name, _, _ in objects:
            if is_own(name):
                return True
    return False


def _has_file(address: StoreAddress, key: str) -> bool:
    directories = flat_directories(*map(Path, address[1:]))
    return any(os.path.exists(path_in(directories, name)) for name in _names(key))


def _names(key: str) -> list[str]:
    return [key, f"{key}.manifest"] if is_key(key) else [keys.name_of(key)]
