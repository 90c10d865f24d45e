"""Measures the tables, files and memory of the decade's cloud. It finds them by itself, so new ones are covered."""

import gc
import re
import sys
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Literal, NamedTuple

from ops.soak.decade.cloud import HOME, REGISTRY, REMOTE, Cloud
from raftreg.state.copies.places import PLACES
from raftreg.state.encoding import tables
from zonegw.database import schema

Unit = Literal["rows", "bytes", "files", "file bytes", "entries", "objects", "blocks", "calls"]

_PRODUCT = ("raftreg.", "zonegw.")
_CONTAINERS = (dict, list, set, frozenset, deque, bytearray)
# A data store spreads its files over 256 such directories, which it creates at their first use.
_FAN_OUT = re.compile("[0-9a-f]{2}")
# These prefixes of the registry hold several tables, which the next character tells apart.
_DIVIDED = (tables.REPLICATION, tables.SERVERS)
_REGISTRY_NAMES = {prefix: name for name, prefix in vars(tables).items() if isinstance(prefix, bytes)}
_REGISTRY_NAMES[PLACES] = "PLACES"
_GATEWAY_NAMES = {table: name for name, table in vars(schema).items() if any(table is known for known in schema.ALL)}


class Quantity(NamedTuple):
    """Something whose size is measured: a table, directory, container or job of a process."""

    process: str
    name: str
    unit: Unit


Sizes = Counter[Quantity]


def measure_tables(cloud: Cloud) -> Sizes:
    """Return the rows and bytes of each table of the registry, and of the gateways that last."""
    sizes = Sizes()
    for key, value in cloud.peer.reads.view().scan(b"\x00", b"\xff"):
        _add_row(sizes, REGISTRY, _registry_table(key), key, value)
    for zone in (HOME, REMOTE):
        read = cloud.gateways[zone].store.committed()
        for table, name in _GATEWAY_NAMES.items():
            for key, value in read.scan(table):
                _add_row(sizes, zone, name, key, value)
    return sizes


def _registry_table(key: bytes) -> str:
    prefix = key[:2] if key.startswith(_DIVIDED) else key[:1]
    return _REGISTRY_NAMES.get(prefix, f"prefix {prefix.decode()}")


def _add_row(sizes: Sizes, process: str, table: str, key: bytes, value: bytes) -> None:
    sizes[Quantity(process, f"table {table}", "rows")] += 1
    sizes[Quantity(process, f"table {table}", "bytes")] += len(key) + len(value)


def measure_files(cloud: Cloud) -> Sizes:
    """Return the number and the bytes of the files below each top-level entry of each process's directories."""
    sizes = Sizes()
    roots = {REGISTRY: cloud.authority / REGISTRY} | {zone: cloud.directory / zone for zone in (HOME, REMOTE)}
    for process, root in roots.items():
        for path in root.rglob("*"):
            if path.is_dir() and _FAN_OUT.fullmatch(path.name):
                continue
            name = f"path {_area_of(path.relative_to(root))}"
            try:
                size = path.stat().st_size if path.is_file() else 0
            except FileNotFoundError:
                continue
            sizes[Quantity(process, name, "files")] += 1
            sizes[Quantity(process, name, "file bytes")] += size
    return sizes


def _area_of(path: Path) -> Path:
    """Return the first part of a relative path; for the data directory, which has many purposes, the first two."""
    return Path(*path.parts[: 2 if path.parts[0] == "data" else 1])


def measure_memory() -> Sizes:
    """Return this process's allocated blocks, the objects of each class of the product, and the entries of each
    container that is an attribute of such an object or of a module.
    """
    gc.collect()
    sizes = Sizes({Quantity("memory", "all", "blocks"): sys.getallocatedblocks()})
    for instance in gc.get_objects():
        kind = type(instance)
        if str(kind.__module__).startswith(_PRODUCT):
            name = f"{kind.__module__}.{kind.__qualname__}"
            sizes[Quantity("memory", name, "objects")] += 1
            _add_containers(sizes, name, _attributes(instance))
    for name, module in list(sys.modules.items()):
        if name.startswith(_PRODUCT):
            _add_containers(sizes, name, vars(module).items())
    return sizes


def _attributes(instance: object) -> Iterator[tuple[str, object]]:
    yield from getattr(instance, "__dict__", {}).items()
    for kind in type(instance).__mro__:
        for name in vars(kind).get("__slots__", ()):
            yield name, getattr(instance, name, None)


def _add_containers(sizes: Sizes, owner: str, attributes: Iterable[tuple[str, object]]) -> None:
    for name, value in attributes:
        is_ring_buffer = isinstance(value, deque) and value.maxlen is not None
        if isinstance(value, _CONTAINERS) and not is_ring_buffer and not name.startswith("__"):
            sizes[Quantity("memory", f"{owner}.{name}", "entries")] += len(value)
