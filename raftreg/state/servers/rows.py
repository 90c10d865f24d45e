"""The stored rows of Nova servers, and the rows in which zones report on their copies and their backup runs."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from raftreg.model.recovery_points import Server, order
from raftreg.state.encoding.image_rows import read_image
from raftreg.state.encoding.tables import SERVERS, View, hash16, pack, prefix_end, unpack_row
from raftreg.state.schema import Doubts, Image, ZoneFinding
from raftreg.state.servers import retained_copies

# The package's docstring describes these tables.
ROWS = SERVERS + b"s"
GROUPS = SERVERS + b"g"
BY_AGE = SERVERS + b"a"
HOURS = SERVERS + b"h"
DOUBTS = SERVERS + b"d"
WORK = SERVERS + b"w"
UNENDED = SERVERS + b"u"
ENDED = SERVERS + b"e"
FINDINGS = SERVERS + b"f"
MARKS = SERVERS + b"m"
RUNS = SERVERS + b"r"
VERIFIED = SERVERS + b"v"
ALL = b"*"
"""The key part that selects all servers in indexes and totals, as opposed to one project's servers."""
ID_BYTES = 8
GROUP_BYTES = 6
TIME_BYTES = 5
_PROJECT_BYTES = 6
SEARCHED_MAX = 16
"""How many of a server's newest recovery points `Row.recent` reads. This bounds searches, such as for a backup that
replaces a last copy.
"""
NOT_COMPARED = "it has not compared its copies with the restored registry; see `zonegw status` there"
"""The problem that the server report shows for a zone after a restore of the registry, until the zone sends a new
health report.
"""
NO_DOUBTS: Doubts = {"problem": None, "owners": [], "kept": []}


def id_key(server: str) -> bytes:
    """Return the key prefix of all servers with this ID. Each project may have a server with the same ID."""
    return hash16(server.encode())[:ID_BYTES]


def project_scope(project: str | None) -> bytes:
    return b"p" + hash16(pack(project))[:_PROJECT_BYTES]


def key_of(server: Server) -> bytes:
    return id_key(server[0]) + project_scope(server[1])[1:]


def in_scopes(key: bytes) -> tuple[tuple[bytes, bytes], ...]:
    """Return the (scope, suffix) of a server's two index keys: one in the index of all servers, and one in that of its
    project.
    """
    return (ALL, key), (b"p" + key[ID_BYTES:], key[:ID_BYTES])


def key_in(scope: bytes, rest: bytes) -> bytes:
    """Recover a server's key from an index key, given as its `scope` and the `rest` that follows the scope."""
    return rest[GROUP_BYTES + TIME_BYTES :] + scope[1:]


def verified_in(view: View, zone: str) -> dict[str, int]:
    """Return, by data store, when the zone's last complete scrub began."""
    row = view.get(VERIFIED + zone.encode())
    return {} if row is None else unpack_row(row)


def last_runs(view: View) -> list[tuple[str, int]]:
    """Return the zones in which `zonegw server backup` runs, each with the time at which it last ended."""
    return [(key.removeprefix(RUNS).decode(), unpack_row(row)) for key, row in view.scan(RUNS, prefix_end(RUNS))]


def health_report_of(view: View, zone: str) -> Doubts:
    return _decoded(view.get(DOUBTS + zone.encode()))


@lru_cache(maxsize=8)
def _decoded(row: bytes | None) -> Doubts:
    return NO_DOUBTS if row is None else unpack_row(row)


class Drill(NamedTuple):
    """The result of a server's last drill (trial restore). `backup` is the restored image's UUID, as bytes."""

    time_s: int
    zone: str
    backup: bytes
    failure: str | None


@dataclass(slots=True)
class Row:
    """The registry's record of one Nova server.

    `backups` are image numbers, newest first; a number is negated if the backup has a copy in another zone. `last` has
    the numbers of the last copies by zone. `place` is the server's position in the indexes (group and time), and is
    empty for a new server.
    """

    key: bytes
    backups: list[int] = field(default_factory=list)
    last: dict[str, list[int]] = field(default_factory=dict)
    place: bytes = b""
    drill: Drill | None = None
    finding: ZoneFinding | None = None

    @property
    def has_data(self) -> bool:
        return bool(self.backups or self.last)

    @property
    def is_listed(self) -> bool:
        return self.has_data or (self.finding is not None and self.finding["result"] not in ("deleted", "unknown"))

    def is_last(self, image: Image) -> bool:
        return any(image["number"] in numbers for numbers in self.last.values())

    def packed(self) -> bytes:
        last = {zone: numbers if numbers[1:] else numbers[0] for zone, numbers in self.last.items()}
        return pack((self.backups, last, self.place, *(self.drill or ())))

    def images(self, view: View, *, copied: bool = False) -> Iterator[Image]:
        """Yield the server's backups, newest first. With `copied`, yield only those with a copy in another zone."""
        for number in self.backups:
            if number < 0 or not copied:
                image = read_image(view, abs(number))
                assert image is not None, f"backup {abs(number)} of a server is missing"
                yield image

    def recent(self, view: View, *, copied: bool = False) -> Iterator[Image]:
        """Yield the backups of the newest SEARCHED_MAX recovery points."""
        points = set()
        for image in self.images(view, copied=copied):
            points.add(image.get("backup_of", {}).get("point") or image["uuid"])
            if len(points) > SEARCHED_MAX:
                return
            yield image

    def last_in(self, view: View, zone: str) -> list[Image]:
        """Return this server's last copies (deleted backups that must still be retained) in `zone`, newest first."""
        copies = (retained_copies.last_copy(view, zone, number) for number in self.last.get(zone, ()))
        return sorted(filter(None, copies), key=order, reverse=True)

    def last_copies(self, view: View) -> list[Image]:
        """Return the server's last copies in all zones, newest first. An image occurs once for each zone that retains
        it.
        """
        return sorted((image for zone in self.last for image in self.last_in(view, zone)), key=order, reverse=True)


def intact(view: View, zone: str, last: list[Image]) -> list[Image]:
    """Return the copies in `last` that their zone has not reported as unreadable."""
    return [image for image in last if image["number"] not in health_report_of(view, zone)["kept"]]


def read(view: View, key: bytes) -> Row:
    if (row := view.get(ROWS + key)) is None:
        return Row(key)
    numbers, last, place, *drill = unpack_row(row)
    last = {zone: [held] if isinstance(held, int) else held for zone, held in last.items()}
    finding = view.get(FINDINGS + key)
    return Row(key, numbers, last, place, Drill(*drill) if drill else None, unpack_row(finding) if finding else None)
