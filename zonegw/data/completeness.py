"""Detects truncated retries: uploads that lack the beginning of the client's file.

Nova, Cinder and keystoneauth retry a failed upload without rewinding the file, so the retry sends only the remainder.
The size or checksum of the whole file would expose that, but Nova and Cinder send neither. So two rules apply: an
attempt after a failed one must prove that it starts at the beginning of the file, and the data must have a plausible
size for the image. The backup of a volume states its size in a property.

Nova and Cinder retry three times after 503 or a broken connection. openstacksdk retries five times after 503, and some
versions also after a broken connection. These clients and `glance` also retry once after 401.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from uuid import UUID

from raftreg.model import server_disks
from zonegw.config.limits import GIB
from zonegw.data.inspection import SECTOR_BYTES
from zonegw.errors import BadRequest, Conflict, DataDiscarded
from zonegw.records import Image, UploadAttempt

# The part of a first attempt that later ones are compared with. An upload holds so much for its inspection anyway.
HEAD_BYTES = 64 << 10
EMPTY = "it has no data"
_SEND_SIZE = "with the file's size in the header X-OpenStack-Image-Size, as `glance` does from version 4.10 on"


class MaybeARest(Conflict):
    """An upload is refused because it may be a retry that lacks the beginning of the client's file.

    The status is 409, because clients don't retry that.
    """

    def __init__(self) -> None:
        super().__init__(
            "An earlier upload to this image failed, and these data may be a truncated retry, so they were discarded. "
            f"Create a new image, or send a complete file {_SEND_SIZE}"
        )


def is_snapshot(image: Image) -> bool:
    """Return whether the image is Nova's snapshot or backup of a server. That includes images of shelved servers."""
    return image["properties"].get("image_type") in ("backup", "snapshot")


def is_wrongly_empty(image: Image, size: int | None) -> bool:
    """Return whether the data are empty although the image isn't the snapshot of a volume-backed server.

    Such a snapshot is rightly empty, because it only refers to snapshots in Cinder.
    """
    return size == 0 and "block_device_mapping" not in image["properties"]


def impossible_disk(image: Image, size: int, find: Callable[[str], Image | None]) -> str | None:
    """Return the reason why a raw snapshot of a server can't have `size` bytes, or None if the size is plausible.

    Nova raises `min_disk` to the flavor's disk size, which is a whole number of GiB. If that size is 0, the server's
    disk is as large as its base image, which `find` looks up by UUID. A volume's backup can have any size that it
    states.
    """
    if not size or not is_snapshot(image) or (image["disk_format"], image["container_format"]) != ("raw", "bare"):
        return None
    if size == server_disks.size_in(image["properties"]):
        return None
    if size % SECTOR_BYTES:
        return f"{size} bytes are not a whole number of sectors"
    least = image["min_disk"]
    if not least or (size % GIB == 0 and size >= least * GIB):
        return None
    with suppress(ValueError):
        base = find(str(UUID(image["properties"].get("base_image_ref", ""))))
        if base is not None and 0 <= size - (base["virtual_size"] or base["size"] or 0) < SECTOR_BYTES:
            return None
    return f"it has {size} bytes, but the size of its server's disk is a whole number of GiB, and at least {least} GiB"


def incomplete(why: str) -> BadRequest:
    return BadRequest(
        f"The image can't be complete: {why}. A client may have repeated a failed upload without rewinding its file; "
        f"nothing was kept. Send the whole file, {_SEND_SIZE}"
    )


def check_stated_size(image: Image, size: int | None) -> None:
    """Raise BadRequest if the image's properties state a data size other than `size`."""
    if (stated := server_disks.size_in(image["properties"])) not in (None, size):
        refusal = DataDiscarded if image["properties"].get(server_disks.DISK_CHECKED) == "true" else BadRequest
        raise refusal(
            f"The data have {size} bytes, but the image's property {server_disks.DISK_BYTES} states {stated}. A client "
            "may have repeated a failed upload without rewinding its file. Send the whole disk, or create an image "
            "with another name for other data"
        )


def check_not_shorter(earlier: UploadAttempt, size: int | None) -> None:
    """Raise Conflict if an upload of `size` bytes may lack the part of the file that the attempt `earlier` has read.

    That is so if the upload is shorter than that failed attempt, or if that attempt's length is unknown. `size` is None
    while it is not known yet.
    """
    if earlier.size is None or (size is not None and size < earlier.size):
        raise MaybeARest


@dataclass(slots=True)
class _Head:
    """A buffer for the first bytes of an upload's body. `has_ended` means that it holds the whole body."""

    data: bytes = b""
    has_ended: bool = False

    async def read(self, pieces: AsyncIterator[bytes], size: int) -> None:
        while len(self.data) < size and not self.has_ended:
            piece = await anext(pieces, None)
            self.data += piece or b""
            self.has_ended = piece is None

    async def with_rest(self, pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        if self.data:
            yield self.data
        self.data = b""
        async for piece in pieces:
            yield piece


async def record_head(
    body: AsyncIterator[bytes], key: str, note: Callable[[UploadAttempt], Awaitable[None]]
) -> AsyncIterator[bytes]:
    """Fingerprint the start of a first upload attempt, pass the result to `note`, and return the complete body.

    Retries are compared with the fingerprint, so it is recorded even if reading the body fails. A start that repeats
    itself, such as zeros, gives no fingerprint. For a body shorter than `HEAD_BYTES`, its size is recorded instead.
    """
    pieces = aiter(body)
    head = _Head()
    try:
        await head.read(pieces, HEAD_BYTES)
    finally:
        first = head.data[:HEAD_BYTES]
        if head.has_ended:
            await note(UploadAttempt(key, size=len(head.data)))
        elif len(first) >= SECTOR_BYTES and first.find(first[: len(first) // 2], 1) < 0:  # not zeros, for example
            await note(UploadAttempt(key, head_bytes=len(first), head=sha256(first).hexdigest()))
    return head.with_rest(pieces)


async def check_same_head(earlier: UploadAttempt, body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the body of a retried upload, and raise Conflict unless it starts like the failed attempt `earlier`.

    Those first bytes must not occur again later either: if a file's blocks repeat, a truncated retry can start like the
    file.
    """
    pieces = aiter(body)
    head = _Head()
    await head.read(pieces, earlier.head_bytes)
    first = head.data[: earlier.head_bytes]
    if sha256(first).hexdigest() != earlier.head:
        raise MaybeARest
    window = bytearray()
    start = 1
    async for piece in head.with_rest(pieces):
        window += piece
        if len(window) >= 4 * HEAD_BYTES:
            if window.find(first, start) >= 0:
                raise MaybeARest
            window = window[1 - len(first) :]
            start = 0
        yield piece
    if window.find(first, start) >= 0:
        raise MaybeARest
