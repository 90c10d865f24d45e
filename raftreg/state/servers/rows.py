"""The rows of servers, and those in which zones report on their copies and their backup runs."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from raftreg.service.recovery_points import Server, order
from raftreg.state.image_rows import read_image
from raftreg.state.schema import Doubts, Image, ZoneFinding
from raftreg.state.servers import kept
from raftreg.state.tables import SERVERS, View, hash16, pack, prefix_end, unpack_row

ROWS, GROUPS, BY_AGE, HOURS, DOUBTS, WORK = (SERVERS + letter for letter in (b"s", b"g", b"a", b"h", b"d", b"w"))
UNENDED, ENDED, FINDINGS, MARKS, RUNS = (SERVERS + letter for letter in (b"u", b"e", b"f", b"m", b"r"))
VERIFIED = SERVERS + b"v"
VERIFIED_LEVEL = 6
ALL = b"*"
"""The scope of all servers."""
ID_BYTES = 8
GROUP_BYTES = 6
TIME_BYTES = 5
_PROJECT_BYTES = 6
SEARCHED_MAX = 16
"""Recovery points that are searched for the successor of a copy, or for the newest that is trusted."""
NOT_COMPARED = "it has not compared its copies with the restored registry; see `zonegw status` there"
"""Each zone's problem from the beginning of an epoch until it sends its doubts."""
NO_DOUBTS: Doubts = {"problem": None, "owners": [], "kept": []}


def id_key(server: str) -> bytes:
    """Return the beginning of the keys of all servers with this ID. Each project may have one."""
    return hash16(server.encode())[:ID_BYTES]


def project_scope(project: str | None) -> bytes:
    return b"p" + hash16(pack(project))[:_PROJECT_BYTES]


def key_of(server: Server) -> bytes:
    return id_key(server[0]) + project_scope(server[1])[1:]


def in_scopes(key: bytes) -> tuple[tuple[bytes, bytes], ...]:
    """Return the scopes of a server, each with the end of its rows in the index."""
    return (ALL, key), (b"p" + key[ID_BYTES:], key[:ID_BYTES])


def key_in(scope: bytes, rest: bytes) -> bytes:
    """Return the server's key for what follows the scope in a row of the index."""
    return rest[GROUP_BYTES + TIME_BYTES :] + scope[1:]


def verified_in(view: View, zone: str) -> dict[str, int]:
    """Return, by data store, when the zone's last complete scrub began."""
    row = view.get(VERIFIED + zone.encode())
    return {} if row is None else unpack_row(row)


def last_runs(view: View) -> list[tuple[str, int]]:
    """Return the zones in which `zonegw server backup` runs, each with the time at which it last ended."""
    return [(key.removeprefix(RUNS).decode(), unpack_row(row)) for key, row in view.scan(RUNS, prefix_end(RUNS))]


def doubts_of(view: View, zone: str) -> Doubts:
    return _decoded(view.get(DOUBTS + zone.encode()))


@lru_cache(maxsize=8)
def _decoded(row: bytes | None) -> Doubts:
    return NO_DOUBTS if row is None else unpack_row(row)


class Drill(NamedTuple):
    """A server's last drill. `backup` is the bytes of a UUID."""

    time_s: int
    zone: str
    backup: bytes
    failure: str | None


@dataclass(slots=True)
class Row:
    """`backups` are numbers, the newest first; those with a copy in another zone are negative. `last` has the numbers
    of the last copies by zone. `place` is group and time in the indexes; empty for a new server."""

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
        last = {zone: numbers if numbers[1:] else numbers[0] for zone, numbers in self.last.items()}  # as at level 5
        return pack((self.backups, last, self.place, *(self.drill or ())))

    def images(self, view: View, *, copied: bool = False) -> Iterator[Image]:
        """Yield the backups, the newest first."""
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
        """Return the zone's last copies, the newest first."""
        found = (kept.last_copy(view, zone, number) for number in self.last.get(zone, ()))
        return sorted(filter(None, found), key=order, reverse=True)

    def last_copies(self, view: View) -> list[Image]:
        """Return those of all zones, the newest first. Each zone's copy has a record of its own."""
        return sorted((image for zone in self.last for image in self.last_in(view, zone)), key=order, reverse=True)


def intact(view: View, zone: str, last: list[Image]) -> list[Image]:
    """Return those of the zone's last copies that it has not reported as unreadable."""
    return [image for image in last if image["number"] not in doubts_of(view, zone)["kept"]]


def read(view: View, key: bytes) -> Row:
    if (row := view.get(ROWS + key)) is None:
        return Row(key)
    numbers, last, place, *drill = unpack_row(row)
    last = {zone: [held] if isinstance(held, int) else held for zone, held in last.items()}
    finding = view.get(FINDINGS + key)
    return Row(key, numbers, last, place, Drill(*drill) if drill else None, unpack_row(finding) if finding else None)
