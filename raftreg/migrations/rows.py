"""Converts the rows of a state below feature level 8. The conversion adds no revision."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice

from raftreg.migrations.outdated import LEVEL, read_any_head
from raftreg.state.context import Context
from raftreg.state.copies import replication
from raftreg.state.encoding import tables
from raftreg.state.encoding.image_rows import compact_row, unpack_image
from raftreg.state.encoding.tables import IMAGES, View, history_key, pack, prefix_end, unpack, unpack_row
from raftreg.state.history import kept_acts
from raftreg.state.queries import is_row_of_retired
from raftreg.state.schema import Image, Revocation
from raftreg.state.servers import changes as servers
from raftreg.state.zones import revocations

PLAIN_INDEXES = b"L"
"""The key prefix of the listing indexes below level 4."""

_COMPACT_ROWS_LEVEL = 4
_SERVERS_LEVEL = 5
_COMPACT_ROW_START = 0xDC  # msgpack's type "array 16"; a plain row is a map
# The images whose index keys wait in memory.
_BATCH_IMAGES = 1000


def convert(view: View) -> None:
    """Convert a state to level 8, even one in which an earlier release has begun to raise the level."""
    head = read_any_head(view)
    level = head.level
    head.level = LEVEL
    head.raising = 0
    tables.write_head(view, head)
    if level < _COMPACT_ROWS_LEVEL:
        view.delete_range(PLAIN_INDEXES, prefix_end(PLAIN_INDEXES))
        for batch in _image_rows(view):
            with _writing(view) as ctx:
                _compact_images(ctx, batch)
    if level < _SERVERS_LEVEL:
        for batch in _image_rows(view):
            with _writing(view) as ctx:
                for _, row in batch:
                    servers.update_backups(ctx, None, unpack_image(row))
    with _writing(view) as ctx:
        ctx.delete(tables.MIGRATION)
        _shard_revocations(ctx)
        _count_retired_zones(ctx)
        # The leader does these two jobs in the background.
        if level < _SERVERS_LEVEL and replication.rules_of(view):
            replication.begin_pass(ctx)
        servers.reevaluate_all(ctx)


@contextmanager
def _writing(view: View) -> Iterator[Context]:
    """Yield a context whose writes update the state's digest, and leave its applied index as it is."""
    ctx = Context(view)
    yield ctx
    ctx.close(ctx.head.applied)


def _image_rows(view: View) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the keys and rows of all images in batches, between which the caller may write."""
    start = IMAGES
    while batch := list(islice(view.scan(start, prefix_end(IMAGES)), _BATCH_IMAGES)):
        yield batch
        start = batch[-1][0] + b"\x00"


def _compact_images(ctx: Context, batch: list[tuple[bytes, bytes]]) -> None:
    """Rewrite the plain rows in a batch of images, index them, and move their short histories into them."""
    plain: dict[bytes, Image] = {key: unpack_row(row) for key, row in batch if row[0] != _COMPACT_ROW_START}
    # LMDB frees no page for rows that shrink in place. Histories come last, and fill the space that page splits leave.
    for key in plain:
        ctx.delete(key)
    for key, image in plain.items():
        ctx.insert(key, compact_row(image))
        ctx.reindex(image["number"], None, image)
    for image in plain.values():
        if acts := ctx.get(history_key(image["number"])):
            ctx.delete(history_key(image["number"]))
            kept_acts.write(ctx, image["number"], unpack(acts))


def _shard_revocations(ctx: Context) -> None:
    """Move the revocations of certificates from their single row into shards."""
    stored: list[Revocation] = ctx.row(tables.REVOCATIONS) or []
    shards: defaultdict[int, list[Revocation]] = defaultdict(list)
    for revocation in stored:
        shards[revocations.shard_of(revocation["name"])].append(revocation)
    for shard, content in shards.items():
        ctx.insert(revocations.shard_key(shard), pack(content))
    if ctx.delete(tables.REVOCATIONS):
        revocations.update_tally(ctx, shards, added=len(stored))


def _count_retired_zones(ctx: Context) -> None:
    zones = ctx.view.scan(tables.ZONES, prefix_end(tables.ZONES))
    if count := sum(is_row_of_retired(row) for _, row in zones):
        ctx.put(tables.RETIRED_ZONES, pack(count))
