"""Sums the sizes of the backups that deleted servers have left, so that the report needs to read no server for that.

Sizes are stored as decimal strings, since their sums may exceed 64 bits.
"""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from raftreg.model.recovery_points import holders, zone_of
from raftreg.state.context import Context
from raftreg.state.encoding.tables import SERVERS, View, pack, prefix_end, unpack_row
from raftreg.state.servers import rows
from raftreg.state.servers.rows import Row
from raftreg.state.servers.verdicts import Verdict

_OF_SERVER = SERVERS + b"b"
_TOTALS = SERVERS + b"t"


class Space(NamedTuple):
    """A number of backup images, their size in bytes, and the size of their copies in other zones."""

    images: int = 0
    size: int = 0
    copies_size: int = 0

    def plus(self, other: Space, sign: int = 1) -> Space:
        return Space(*(own + sign * added for own, added in zip(self, other, strict=True)))


class _Share(NamedTuple):
    """What one deleted server adds to the totals of its group."""

    group: bytes
    space: Space


def _measure(view: View, row: Row, verdict: Verdict | None) -> _Share | None:
    if verdict is None or verdict.group.state != "deleted" or not row.backups:
        return None
    space = Space()
    for image in row.images(view):
        size = image["size"] or 0
        other_zones = {*holders(image)} - {zone_of(image)}
        space = space.plus(Space(1, size, size * len(other_zones)))
    return _Share(verdict.group.key, space)


def _stored_share(view: View, key: bytes) -> _Share | None:
    if (packed := view.get(_OF_SERVER + key)) is None:
        return None
    group, *space = unpack_row(packed)
    return _Share(group, Space(*map(int, space)))


def of_server(view: View, key: bytes) -> Space:
    """Return the space of a deleted server's backups. It is zero for any other server."""
    share = _stored_share(view, key)
    return share.space if share else Space()


def of_group(view: View, scope: bytes, group: bytes) -> Space:
    """Return the space of the backups of a group's deleted servers in a scope. `group` is the group's key."""
    packed = view.get(_TOTALS + scope + group)
    return Space() if packed is None else Space(*map(int, unpack_row(packed)))


def update(ctx: Context, row: Row, verdict: Verdict | None) -> None:
    """Bring a server's part of the totals up to date. `verdict` is None if the server leaves the report."""
    old = _stored_share(ctx.view, row.key)
    new = _measure(ctx.view, row, verdict)
    if new == old:
        return
    if old:
        _add(ctx, row.key, old, -1)
        ctx.delete(_OF_SERVER + row.key)
    if new:
        _add(ctx, row.key, new, 1)
        ctx.put(_OF_SERVER + row.key, pack([new.group, *map(str, new.space)]))


def _add(ctx: Context, key: bytes, share: _Share, sign: int) -> None:
    for scope, _ in rows.in_scopes(key):
        total = of_group(ctx.view, scope, share.group).plus(share.space, sign)
        if total.images:
            ctx.put(_TOTALS + scope + share.group, pack([*map(str, total)]))
        else:
            ctx.delete(_TOTALS + scope + share.group)


def check_server(view: View, row: Row, verdict: Verdict) -> None:
    """Assert that a server's part of the totals matches its backups."""
    assert _stored_share(view, row.key) == _measure(view, row, verdict), "a deleted server's backups are summed wrongly"


def check_totals(view: View, servers: set[bytes]) -> None:
    """Assert that only `servers` have a part in the totals, and that the totals are the sums of those parts."""
    keys = {key.removeprefix(_OF_SERVER) for key, _ in view.scan(_OF_SERVER, prefix_end(_OF_SERVER))}
    assert keys <= servers, "a removed server has left the size of its backups"
    expected: dict[bytes, Space] = defaultdict(Space)
    for key in keys:
        if share := _stored_share(view, key):
            for scope, _ in rows.in_scopes(key):
                total_key = _TOTALS + scope + share.group
                expected[total_key] = expected[total_key].plus(share.space)
    stored = {key: Space(*map(int, unpack_row(packed))) for key, packed in view.scan(_TOTALS, prefix_end(_TOTALS))}
    assert stored == expected, "the totals of deleted servers' backups are wrong"
