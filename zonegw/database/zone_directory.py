"""Reads the stored directory of registered zones, which `zonegw.sync.zones` keeps current."""

from zonegw.database import schema
from zonegw.database.store import Txn

# A cache of the last decoded row, because decoding 5,000 zones takes milliseconds.
_decoded: dict[bytes | None, dict[str, list[str]]] = {}


def known_zones(txn: Txn) -> dict[str, list[str]]:
    """Return the stored gateway URLs by zone. The result is cached and shared: don't modify it."""
    data = txn.get(schema.ZONES)
    for last, zones in list(_decoded.items()):
        if last == data:
            return zones
    zones = txn.row(schema.ZONES) or {}
    _decoded.clear()
    _decoded[data] = zones
    return zones
