"""The command that raises the feature level, and runs the new level's migration.

A feature level is a set of row formats, commands, fields and limits that all members of a cluster support. It rises by
one when every member supports the next (`raftreg.peer.levels`). Until then, a newer release behaves like its
predecessor, and a downgrade is possible.

A migration takes several steps. From the first step on, apply writes rows in the format of the next level, and releases
without support for it can't read the state (`Head.format`). Each step converts some older rows. With the last step, the
level is in force, and its commands are accepted.
"""

from __future__ import annotations

from collections.abc import Callable

from raftreg.state.context import Context, Refused
from raftreg.state.encoding import tables
from raftreg.state.encoding.tables import MIGRATION, UnknownLevel, pack
from raftreg.state.limits import MIGRATION_ROWS_MAX
from raftreg.state.schema import LevelRaised, RaiseLevel

Migration = Callable[[Context, bytes, int], bytes | None]
"""A function that takes one step of a migration: it converts a bounded number of rows from a position on.

The first position is empty. The function returns the next position, or None at the end.
"""

MIGRATIONS: dict[int, Migration] = {}
"""The functions that convert existing rows for a feature level, by that level. Not every level needs one."""


def raise_level(ctx: Context, command: RaiseLevel) -> LevelRaised:
    """Take one step of the migration to the next feature level. The last step puts that level into force."""
    wanted = command["level"]
    head = ctx.head
    if wanted <= head.level:
        return {"level": head.level, "more": False, "revision": head.revision}
    if wanted > head.level + 1:
        raise Refused(
            "level_skipped", f"level {head.level} is in force; the next one is {head.level + 1}, not {wanted}"
        )
    if wanted > tables.FEATURE_LEVEL:
        raise UnknownLevel(
            f"the entry raises the feature level to {wanted}, this release supports {tables.FEATURE_LEVEL}: start a "
            f"release that supports feature level {wanted}"
        )
    migration = MIGRATIONS.get(wanted)
    position = None if migration is None else migration(ctx, ctx.row(MIGRATION) or b"", MIGRATION_ROWS_MAX)
    if position is not None:
        head.raising = 1
        ctx.put(MIGRATION, pack(position))
        return {"level": head.level, "more": True, "revision": head.revision}
    ctx.delete(MIGRATION)
    head.level = wanted
    head.raising = 0
    revision = ctx.next_revision()
    ctx.record("level", command, {"level": wanted})
    return {"level": wanted, "more": False, "revision": revision}
