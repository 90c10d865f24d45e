"""A cache of the decoded zones in a peer's state. It is updated from change records, to avoid rereading all rows."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping

import zstandard

from raftreg.protocol import wire
from raftreg.state import queries
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Zone

# Beyond that, reading the zones themselves is quicker.
_CHANGES_BYTES_MAX = 1 << 20
_DIGEST_BYTES = 32


class ZoneTable:
    """Caches the decoded zone rows, and the zone *directory* for gateways: each zone's gateways, its restriction, and
    whether it is retired.
    """

    def __init__(self, view: Callable[[], View]) -> None:
        self._view = view
        self._revision = 0
        self._rows: dict[str, Zone] = {}
        self._entries: dict[str, bytes] = {}
        self._sum = 0
        self._compressed: bytes | None = None

    def rows(self) -> Mapping[str, Zone]:
        """Return all zones by name, in no order. The progress of a zone's retirement may be outdated. Use the rows
        before the next await, and don't change them.
        """
        view = self._view()
        revision = queries.revision(view)
        if revision != self._revision:
            for zone in self._changed(view, revision):
                self._put(zone)
            self._revision = revision
        return self._rows

    def digest(self) -> str:
        """Return a digest of the content of `directory`. It is the same at all
        peers with the same revision, and leases don't change it.
        """
        self.rows()
        return f"{self._sum % 256**_DIGEST_BYTES:x}"

    def directory(self) -> bytes:
        """Return the zone directory as Zstandard-compressed msgpack: {"zones": [{"zone", "version", "gateways",
        "retired", "restriction"}]}. `version` is any version at which the zone had this content.
        """
        self.rows()
        if self._compressed is None:
            page = wire.encode_page("zones", list(self._entries.values()), {}, as_msgpack=True)
            self._compressed = zstandard.compress(page, 1)
        return self._compressed

    def _changed(self, view: View, revision: int) -> list[Zone]:
        """Return the zones that changed since the cached revision, or all zones if the change records are too many or
        missing.

        Zones are never removed, and each change of a zone has a record, except for the progress of a retirement.
        """
        count = revision - self._revision
        if 0 < count <= len(self._rows) // 2 and self._revision + 1 >= queries.compaction_floor(view):
            changes = queries.changes_since(view, self._revision, count, _CHANGES_BYTES_MAX)
            if len(changes) == count:
                return [change["zone"] for change in changes if change["kind"] == "zone"]
        return list(queries.zones(view).values())

    def _put(self, zone: Zone) -> None:
        name = zone["zone"]
        old = self._rows.get(name)
        self._rows[name] = zone
        if old is None or (old["version"] != zone["version"] and _entry(old) != _entry(zone)):
            self._sum += _hash(zone) - (0 if old is None else _hash(old))
            self._entries[name] = wire.pack(_entry(zone) | {"version": zone["version"]})
            self._compressed = None


def _entry(zone: Zone) -> dict[str, object]:
    entry: dict[str, object] = {"zone": zone["zone"], "gateways": zone["gateways"]}
    if "retired" in zone:
        entry["retired"] = True
    if "restriction" in zone:
        entry["restriction"] = zone["restriction"]
    return entry


def _hash(zone: Zone) -> int:
    return int.from_bytes(hashlib.blake2b(wire.pack(_entry(zone)), digest_size=_DIGEST_BYTES).digest(), "big")
