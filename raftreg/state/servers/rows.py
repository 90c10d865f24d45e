"""A server's row, and what its backups and its last copies say of it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from raftreg.state import places
from raftreg.state.image_rows import read_image
from raftreg.state.schema import Doubts, Image, ServerState
from raftreg.state.servers import backups, kept
from raftreg.state.tables import SERVERS, View, hash16, pack, unpack_row

ROWS, GROUPS, BY_AGE, HOURS, DOUBTS, WORK = (SERVERS + letter for letter in (b"s", b"g", b"a", b"h", b"d", b"w"))
UNENDED = SERVERS + b"u"
VERIFIED, VERIFIED_LEVEL = SERVERS + b"v", 6
ALL = b"*"
"""The scope of all servers."""
ID_BYTES, GROUP_BYTES, TIME_BYTES = 8, 6, 5
_PROJECT_BYTES = 6
NOT_COMPARED = "it has not compared its copies with the restored registry; see `zonegw status` there"
"""Each zone's problem from the beginning of an epoch until it sends its doubts."""
NO_DOUBTS: Doubts = {"problem": None, "owners": [], "kept": []}


def id_key(server: str) -> bytes:
    """Return the beginning of the keys of all servers with this ID. Each project may have one."""
    return hash16(server.encode())[:ID_BYTES]


def project_scope(project: str | None) -> bytes:
    return b"p" + hash16(pack(project))[:_PROJECT_BYTES]


def key_of(server: backups.Server) -> bytes:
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
    """`backups` are numbers, the newest first; those with a copy in another zone are negative. `last` has the number of
    the last copy by zone. `place` is group and time in the indexes; empty for a new server."""

    key: bytes
    backups: list[int] = field(default_factory=list)
    last: dict[str, int] = field(default_factory=dict)
    place: bytes = b""
    drill: Drill | None = None

    def packed(self) -> bytes:
        return pack((self.backups, self.last, self.place, *(self.drill or ())))

    def images(self, view: View, *, copied: bool = False) -> Iterator[Image]:
        """Yield the backups, the newest first."""
        for number in self.backups:
            if number < 0 or not copied:
                image = read_image(view, abs(number))
                assert image is not None, f"backup {abs(number)} of a server is missing"
                yield image

    def last_copies(self, view: View) -> dict[str, Image]:
        return {zone: image for zone, number in self.last.items() if (image := kept.last_copy(view, zone, number))}


def read(view: View, key: bytes) -> Row:
    if (row := view.get(ROWS + key)) is None:
        return Row(key)
    numbers, last, place, *drill = unpack_row(row)
    return Row(key, numbers, last, place, Drill(*drill) if drill else None)


class Group(NamedTuple):
    """`state` is what the backups say; whether the zones are there is asked when it is reported."""

    zone: str | None
    state: ServerState
    holders: list[str]

    @property
    def key(self) -> bytes:
        return hash16(pack(tuple(self)))[:GROUP_BYTES]


class Verdict(NamedTuple):
    """`newest` is the newest backup, else the newest last copy. `copy` is the newest that another zone can read."""

    server: backups.Server
    group: Group
    newest: Image
    copy: Image | None

    @property
    def place(self) -> bytes:
        made_s = 0 if self.copy is None else self.copy["created_at"] // 1_000_000
        return self.group.key + made_s.to_bytes(TIME_BYTES, "big")


def judge(view: View, row: Row) -> Verdict:
    """The row must have a backup or a last copy."""
    last = row.last_copies(view)
    newest = next(row.images(view), None) or max(last.values(), key=backups.order)
    server, zone = backups.server_of(newest), backups.zone_of(newest)
    assert server is not None, f"image {newest['number']} is no backup"

    def elsewhere(image: Image) -> list[str]:
        separate = {at["zone"] for at in places.separate(view, image, zone)}
        return [one for one in backups.holders(image) if one != zone and one in separate]

    copies = [one for at, one in last.items() if elsewhere(one) and one["number"] not in doubts_of(view, at)["kept"]]
    copies = [one for one in copies if places.is_beyond(view, one, zone)]
    if live := next(filter(elsewhere, row.images(view, copied=True)), None):
        copies.append(live)
    copy = max(copies, key=backups.order, default=None)
    holders = sorted({at for one in copies if copy and one["number"] == copy["number"] for at in elsewhere(one)})
    usable = [at for at in holders if server[1] not in doubts_of(view, at)["owners"]]
    state: ServerState = "behind"
    if backups.is_of_volumes(newest):
        state = "volumes"
    elif row.backups and not ("replication" in newest and newest["replication"]["rules"]):
        state = "no_rule"
    elif holders and not usable:
        state = "owner_unknown"
    elif row.drill and row.drill.failure:
        state = "drill_failed"
    elif live is not None and live["number"] == newest["number"] and live is copy and live["status"] == "active":
        state = "safe" if backups.keepers(live) else "behind"
    return Verdict(server, Group(zone, state, usable or holders), newest, copy)
