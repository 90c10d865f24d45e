"""The migration to feature level 4, which converts image rows and listing indexes to a smaller (*compact*) format.

The first pass converts the images by number. Meanwhile apply keeps the old (*plain*) indexes complete, and readers use
them. The second pass deletes those indexes.

The migration's position is the key of the next image, or `L` in the second pass, followed by the number of old index
rows to delete. That number is computed from the images, not counted in the indexes: the digest doesn't cover indexes,
so a peer's corrupt index must not decide in which entry the level comes into force.
"""

from __future__ import annotations

from raftreg.state.context import Context
from raftreg.state.encoding.image_rows import compact_row, is_compact, unpack_image
from raftreg.state.encoding.index_definitions import index_keys
from raftreg.state.encoding.tables import IMAGES, LISTING, history_key, prefix_end, u64, unpack
from raftreg.state.history import kept_acts

# In units of a step's `rows_max`: an image is as much work as four rows, and eight index rows are as much as one.
_ROWS_PER_IMAGE = 4
_INDEX_ROWS_PER_ROW = 8
# Plain index rows that an image may gain after its conversion, on average, without a longer last step.
_SPARE_ROWS = 4
# A step also ends once it has read as many bytes of images and histories.
_STEP_BYTES_MAX = 512 * 1024


def migrate(ctx: Context, position: bytes, rows_max: int) -> bytes | None:
    """Take one step of converting image rows and indexes to the format of feature level 4. Return the next position, or
    None at the end.

    A small state needs only one step. See `levels.Migration`.
    """
    start = position[:-8] or IMAGES
    index_rows = int.from_bytes(position[-8:])
    if start != LISTING:
        start, more = _convert(ctx, start, rows_max)
        index_rows += more
    if start == LISTING:
        deletes_max = rows_max * _INDEX_ROWS_PER_ROW
        if index_rows <= deletes_max:
            ctx.view.delete_range(LISTING, prefix_end(LISTING))
            return None
        ctx.view.delete_range(LISTING, prefix_end(LISTING), deletes_max)
        index_rows -= deletes_max
    return start + u64(index_rows)


def _convert(ctx: Context, start: bytes, rows_max: int) -> tuple[bytes, int]:
    """Convert the next batch of images to the row format of feature level 4.

    Return the key of the next image, or LISTING after the last one, and an estimate of how many old index rows must be
    deleted for this batch.
    """
    plain = []
    next_key = LISTING
    index_rows = 0
    size = 0
    for count, (key, row) in enumerate(ctx.view.scan(start, prefix_end(IMAGES))):
        is_full = size >= _STEP_BYTES_MAX or index_rows >= rows_max * _INDEX_ROWS_PER_ROW
        if is_full or count * _ROWS_PER_IMAGE >= rows_max:
            next_key = key
            break
        image = unpack_image(row)
        acts = ctx.get(history_key(image["number"])) or b""
        index_rows += len(index_keys(image)) + _SPARE_ROWS
        size += len(row) + len(acts)
        if not is_compact(row):
            plain.append((key, image, acts))
    # LMDB frees no page for rows that shrink in place. Histories come last, and fill the space that page splits leave.
    for key, _, _ in plain:
        ctx.delete(key)
    for key, image, _ in plain:
        ctx.insert(key, compact_row(image))
        ctx.reindex(image["number"], None, image)
    for _, image, acts in plain:
        if acts:
            ctx.delete(history_key(image["number"]))
            kept_acts.write(ctx, image["number"], unpack(acts))
    return next_key, index_rows
