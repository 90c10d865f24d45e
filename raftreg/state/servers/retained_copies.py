"""Records of retained copies: replicas of deleted images, each listed until its zone confirms that the data are gone.

The row has the whole image, so that a zone which has lost its database can undelete it. Its first byte shows whether it
is a *last copy*, which no newer, complete recovery point has replaced in that zone. The retention period of a last copy
has not started.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator

from raftreg.state.context import Context
from raftreg.state.encoding.image_rows import compact_row, unpack_image
from raftreg.state.encoding.tables import SERVERS, View, prefix_end, u64
from raftreg.state.schema import Image

KEPT = SERVERS + b"k"
_LAST = b"l"
_DELAYED = b"d"
_PAGE_BYTES_MAX = 1 << 20


def prefix(zone: str) -> bytes:
    return KEPT + zone.encode() + b"\x00"


def put(ctx: Context, zone: str, image: Image, *, is_last: bool) -> None:
    in_zone: Image = {**image, "locations": [copy for copy in image["locations"] if copy["zone"] == zone]}
    ctx.put(prefix(zone) + u64(image["number"]), (_LAST if is_last else _DELAYED) + compact_row(in_zone))


def release(ctx: Context, zone: str, number: int) -> None:
    """Turn a last copy into an ordinary retained copy, so that its retention period can start."""
    key = prefix(zone) + u64(number)
    if (row := ctx.get(key)) is not None:
        ctx.replace(key, row, _DELAYED + row[1:])


def remove(ctx: Context, zone: str, number: int) -> None:
    ctx.delete(prefix(zone) + u64(number))


def is_last(view: View, zone: str, number: int) -> bool:
    return (view.get(prefix(zone) + u64(number)) or b"").startswith(_LAST)


def get(view: View, zone: str, number: int) -> Image | None:
    row = view.get(prefix(zone) + u64(number))
    return None if row is None else unpack_image(row[1:])


def last_copy(view: View, zone: str, number: int) -> Image | None:
    row = view.get(prefix(zone) + u64(number)) or b""
    return unpack_image(row[1:]) if row.startswith(_LAST) else None


def find_last(view: View, numbers: list[int]) -> Iterator[tuple[str, int]]:
    """Yield the zone and image number of each last copy of the images `numbers`, which must be sorted.

    This visits each zone that has retained copies, and skips the rows between the numbers.
    """
    start = KEPT
    while found := next(view.scan(start, prefix_end(KEPT)), None):
        key, row = found
        zone, _, packed_number = key.removeprefix(KEPT).partition(b"\x00")
        number = int.from_bytes(packed_number, "big")
        following = bisect_right(numbers, number)
        if following and numbers[following - 1] == number and row.startswith(_LAST):
            yield zone.decode(), number
        of_zone = key.removesuffix(packed_number)
        start = of_zone + u64(numbers[following]) if following < len(numbers) else prefix_end(of_zone)


def last_keys(view: View) -> list[bytes]:
    """Return the row keys of all last copies. This reads the records of all retained copies."""
    return [key for key, row in view.scan(KEPT, prefix_end(KEPT)) if row.startswith(_LAST)]


def page(view: View, zone: str, after: int, rows_max: int) -> tuple[list[Image], int | None]:
    """Return a page of a zone's retained copies by image number, and the next `after`, or None at the end."""
    images: list[Image] = []
    size = 0
    for _, row in view.scan(prefix(zone) + u64(after + 1), prefix_end(prefix(zone))):
        if len(images) == rows_max or size >= _PAGE_BYTES_MAX:
            return images, images[-1]["number"]
        images.append(unpack_image(row[1:]))
        size += len(row)
    return images, None
