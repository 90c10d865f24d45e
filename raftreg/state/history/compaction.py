"""The command that compacts the changefeed."""

from raftreg.state.context import Context
from raftreg.state.encoding.tables import change_key
from raftreg.state.history import image_history
from raftreg.state.limits import COMPACT_BYTES_MAX, COMPACT_ROWS_MAX
from raftreg.state.schema import ChangesCompacted, CompactChanges


def compact_changes(ctx: Context, command: CompactChanges) -> ChangesCompacted:
    """Remove changefeed records below `floor`, a bounded number of rows and bytes per command.

    The user actions in these records move to the histories of their images.
    """
    keeper = image_history.HistoryWriter(ctx)
    wanted = min(command["floor"], ctx.head.revision + 1)
    floor = ctx.head.floor
    end = min(wanted, ctx.head.floor + COMPACT_ROWS_MAX)
    removed_bytes = 0
    while floor < end and removed_bytes < COMPACT_BYTES_MAX:
        key = change_key(floor)
        if (change := ctx.get(key)) is not None:
            removed_bytes += len(change) + keeper.keep(change)
        ctx.delete(key)
        ctx.head.changes -= 1
        floor += 1
    ctx.head.floor = floor
    keeper.close()
    if "history_keep_s" in command:
        image_history.expire(ctx, command["history_keep_s"])
    return {"floor": floor, "more": floor < wanted, "revision": ctx.head.revision}
