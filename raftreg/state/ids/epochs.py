"""The command that starts a new epoch. It is the first command after `raftreg recover` or `raftreg restore`.

The epoch before may have had changes that this state lacks. Therefore:
- Image numbers continue in a range that only this epoch uses, so it doesn't matter how far the epochs before got. The
  epoch's number alone doesn't identify it: the same backup can be restored twice as epoch 2. Therefore the first number
  is at an offset in the range that the command supplies (`raftreg.offline.recovery.id_offset`). With `id_floor`, an
  operator can continue in an older range instead.
- The skipped numbers are never issued here. Only a gateway that sends an image of an older epoch again may use its
  number (`raftreg.state.ids.allocator`).
- Live ID blocks stay live, and sessions stay open. When a gateway opens its session again, it goes back to the last
  operation that this state has, and sends the later ones again (`raftreg.state.zones.sessions`). Fencing the session
  would send writes to the dead-letter queue that are not lost.
- An image's first change in the epoch records the version that it had before (`epoch_version`). Higher versions
  that a gateway has seen belong to the epoch before.
"""

from __future__ import annotations

from raftreg.state.context import Context, Refused
from raftreg.state.encoding.tables import EPOCHS, View, epoch_key, pack, prefix_end, unpack
from raftreg.state.ids.allocator import skip_to
from raftreg.state.limits import EPOCH_IDS, EPOCH_IDS_SKIPPED
from raftreg.state.schema import BeginEpoch, Epoch, EpochBegun
from raftreg.state.schema.outcomes import NextEpoch
from raftreg.state.servers import changes as servers


def epoch_began_us(view: View) -> int:
    """Return when the current epoch began, in microseconds since 1970, or 0 for the first epoch."""
    newest = next(view.scan(EPOCHS, prefix_end(EPOCHS), reverse=True), None)
    return 0 if newest is None else int(unpack(newest[1])["time"])


def next_epoch(view: View, after: int) -> NextEpoch | None:
    """Return the first epoch with a higher number than `after`, or None if there is none."""
    previous = 1
    for _, packed in view.scan(EPOCHS, prefix_end(EPOCHS)):
        row: Epoch = unpack(packed)
        if row["epoch"] > after:
            return {"revision": row["revision"], "began_us": row["time"], "previous": previous}
        previous = row["epoch"]
    return None


def begin_epoch(ctx: Context, command: BeginEpoch) -> EpochBegun:
    """Begin a new epoch after a restore or recovery, and advance the allocator to the epoch's own range of image
    numbers, or at least to `id_floor` if that is given.
    """
    end = command["epoch"] * EPOCH_IDS
    first = command.get("id_floor") or end - EPOCH_IDS + 1 + command.get("id_offset", 0)
    return begin_epoch_at(ctx, command, first, end)


def begin_epoch_at(ctx: Context, command: BeginEpoch, first: int, end: int) -> EpochBegun:
    """Begin an epoch whose image numbers start at `first`, or above all that may have been issued, up to `end`."""
    current = ctx.epoch()["epoch"]
    if command["epoch"] <= current:
        raise Refused("epoch_passed", f"the state lives in epoch {current} already", epoch=current)
    unknown = ctx.head.next_id
    skip_to(ctx, min(max(unknown + EPOCH_IDS_SKIPPED, first), end))
    revision = ctx.next_revision()
    row: Epoch = {
        "epoch": command["epoch"],
        "next_id": ctx.head.next_id,
        "skipped_from": unknown,
        "revision": revision,
        "time": ctx.time_us,
    }
    ctx.insert(epoch_key(command["epoch"]), pack(row))
    ctx.enter_epoch(row)
    servers.epoch_begun(ctx)
    ctx.record("epoch", command, {"epoch": row["epoch"], "next_id": row["next_id"]})
    return {"epoch": row["epoch"], "next_id": row["next_id"], "revision": revision}
