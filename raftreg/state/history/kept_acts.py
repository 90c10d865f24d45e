"""Stores the events (*acts*) of an image's history after compaction has removed their records from the changefeed.

A short history is stored inside the image's own row. That costs almost no disk space, since
LMDB leaves pages half empty when it splits them. Any other history has a separate row in `tables.HISTORIES`, until the
image's delete is compacted too (`raftreg.state.history.image_history`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftreg.state.context import Context
from raftreg.state.encoding.image_rows import HISTORY_BYTES_MAX, history_in, origin_in, with_history
from raftreg.state.encoding.tables import View, history_key, image_key, pack, unpack
from raftreg.state.encoding.words import decode_string, encode_string

Acts = Sequence[Sequence[Any]]
"""The stored events of an image's history, each a sequence with the fields of `image_history.StoredAct`."""


def read(view: View, number: int) -> tuple[Acts, int]:
    """Return the stored history of an image, and the size in bytes of the row that `write` would replace."""
    row = view.get(image_key(number))
    history_row = view.get(history_key(number))
    if history_row is not None:
        return unpack(history_row), len(history_row)
    if row is not None:
        return in_row(row), len(row)
    return [], 0


def write(ctx: Context, number: int, acts: Acts) -> None:
    """Replace the stored history of an image. A history that has outgrown the image's row keeps a row of its own."""
    key = image_key(number)
    has_own_row = ctx.get(history_key(number)) is not None
    row = None if has_own_row else ctx.get(key)
    if row is not None:
        history = _packed_for(row, acts)
        ctx.replace(key, row, with_history(row, history))
        if history:
            return
    ctx.put(history_key(number), pack(acts))


def move_out(ctx: Context, number: int, row: bytes) -> None:
    """Copy the history out of an image's row, which is being deleted or replaced, into a row of its own."""
    if acts := in_row(row):
        ctx.insert(history_key(number), pack(acts))


def carry_over(ctx: Context, number: int, old: bytes, new: bytes) -> bytes:
    """Return an image's `new` row with the history of its `old` row. A history that no longer fits gets its own row."""
    if not (history := history_in(old)):
        return new
    if origin_in(old) != origin_in(new):
        history = _packed_for(new, in_row(old))
        if not history:
            move_out(ctx, number, old)
    return with_history(new, history)


def _delta_base(row: bytes) -> tuple[int, int, tuple[Any, ...]]:
    """Return the revision, time and other fields of an imaginary event before an image's first one.

    Each history event in an image's row is stored as its difference from the previous event.
    """
    time, user, project, zone = origin_in(row)
    return 0, time, (user, project, zone, None, 0, None)


def _packed_for(row: bytes, acts: Acts) -> bytes:
    """Encode history events for storage inside an image's row. Return empty bytes if they don't fit.

    Revision and time are stored as differences from the previous event. Trailing fields that equal the previous event's
    are omitted.
    """
    encoded = []
    last_revision, last_time, last = _delta_base(row)
    for revision, time, act, detail, user, project, zone, certificate, request, more, until in acts:
        trailing = (encode_string(user), encode_string(project), zone, certificate, more, until)
        count = 0 if trailing == last else len(trailing)
        while count and trailing[count - 1] == last[count - 1]:
            count -= 1
        leading = (
            revision - last_revision,
            time - last_time,
            encode_string(act),
            encode_string(detail),
            encode_string(request),
        )
        encoded.append(leading + trailing[:count])
        last_revision = revision
        last_time = time
        last = trailing
    packed = pack(encoded)
    return packed if len(packed) <= HISTORY_BYTES_MAX else b""


def in_row(row: bytes) -> Acts:
    """Decode the history events that are stored inside an image's row."""
    if not (packed := history_in(row)):
        return []
    acts = []
    revision, time, last = _delta_base(row)
    for revisions, passed, act, detail, request, *rest in unpack(packed):
        revision += revisions
        time += passed
        last = (*rest, *last[len(rest) :])
        user, project, zone, certificate, more, until = last
        actor_fields = (decode_string(user), decode_string(project), zone, certificate, decode_string(request))
        acts.append([revision, time, decode_string(act), decode_string(detail), *actor_fields, more, until])
    return acts
