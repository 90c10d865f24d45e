"""Detects truncated retries: uploads that lack the beginning of the client's file.

Nova, Cinder and keystoneauth retry a failed upload without rewinding the file, so the retry sends only the remainder.
The size or checksum of the whole file would expose that, but Nova and Cinder send neither. So these rules apply:

- An attempt after a failed one must prove that it starts at the beginning of the file.
- If the zone may have missed a failed attempt (`zonegw.images.interruptions`), the data must begin like a file of their
  format, or have the size of a whole disk.
- The data must have a plausible size for the image. The backup of a volume states its size in a property.

Nova and Cinder retry three times after 503 or a broken connection. openstacksdk retries five times after 503, and some
versions also after a broken connection. These clients and `glance` also retry once after 401.
"""

import re
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from uuid import UUID

from raftreg.model import server_disks
from zonegw.config.limits import GIB
from zonegw.data.inspection import PACKED, SECTOR_BYTES
from zonegw.errors import BadRequest, Conflict, DataDiscarded
from zonegw.records import Image, UploadAttempt

# The part of a first attempt that later ones are compared with. An upload holds so much for its inspection anyway.
HEAD_BYTES = 64 << 10
EMPTY = "it has no data"
_SEND_SIZE = "with the file's size in the header X-OpenStack-Image-Size, as `glance` does from version 4.10 on"
AFTER_FAILURE = "An earlier upload to this image failed"
AFTER_INTERRUPTION = (
    "A gateway of this zone has restarted or was unavailable since this image was created. An earlier upload may have "
    "failed unnoticed"
)
# How a file of each disk format begins. An ISO has its first volume descriptor after 32 KiB.
_HEADERS = {
    "qcow2": rb"QFI\xfb",
    "vmdk": rb"KDMV",
    "vhd": rb"conectix",
    "vhdx": rb"vhdxfile",
    "vdi": rb"(?s).{64}\x7f\x10\xda\xbe",
    "iso": rb"(?s).{32768}(?:\x01CD001|\x00BEA01)",
    "ploop": rb"WithoutFreeSpace|WithouFreSpacExt",
}
# An MBR has four entries (boot flag, type, first sector, number of sectors), and ends with its signature.
_MBR_ENTRY = struct.Struct("<B3xB3xII")
_MBR_ENTRIES = slice(446, 510)
_MBR_SIGNATURE = b"\x55\xaa"


class MaybeARest(Conflict):
    """An upload is refused because it may be a retry that lacks the beginning of the client's file.

    The status is 409, because clients don't retry that.
    """

    def __init__(self, cause: str = AFTER_FAILURE) -> None:
        super().__init__(
            f"{cause}, and these data may be a truncated retry, so they were discarded. "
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
    if _has_size_of_base(image, size, find):
        return None
    return f"it has {size} bytes, but the size of its server's disk is a whole number of GiB, and at least {least} GiB"


def is_whole_disk(image: Image, size: int, find: Callable[[str], Image | None]) -> bool:
    """Return whether `size` is that of a complete disk, and so not what remains after a failed attempt.

    Cinder's volumes and the disks of flavors are a whole number of GiB. `find` is as for `impossible_disk`.
    """
    if not size:
        return not is_wrongly_empty(image, size)
    if size % GIB == 0 or size == server_disks.size_in(image["properties"]):
        return True
    return is_snapshot(image) and _has_size_of_base(image, size, find)


def _has_size_of_base(image: Image, size: int, find: Callable[[str], Image | None]) -> bool:
    with suppress(ValueError):
        base = find(str(UUID(image["properties"].get("base_image_ref", ""))))
        return base is not None and 0 <= size - (base["virtual_size"] or base["size"] or 0) < SECTOR_BYTES
    return False


class Beginning:
    """Finds out whether an upload's data start like a file, rather than in the middle of one."""

    def __init__(self) -> None:
        self._head = b""

    async def watch(self, body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield the data of `body` unchanged, and remember their first bytes."""
        async for piece in body:
            if len(self._head) < HEAD_BYTES:
                self._head += piece[: HEAD_BYTES - len(self._head)]
            yield piece

    def has_header(self, disk_format: str | None, *, may_be_packed: bool) -> bool:
        """Return whether the data begin with a partition table, or with the header of `disk_format`; None means any.

        Other headers prove nothing, because the remainder of a raw disk may begin with a file that the disk contains.
        """
        headers = [header for name, header in _HEADERS.items() if disk_format in (name, None)]
        if may_be_packed:
            headers += [header for header, _, _ in PACKED]
        return _has_partition_table(self._head) or any(re.match(header, self._head) for header in headers)


def _has_partition_table(head: bytes) -> bool:
    """Return whether `head` begins with an MBR that has a partition, as disks with a GPT do too.

    The signature alone is not enough: the first sector of a FAT or NTFS partition also has it.
    """
    if not head.startswith(_MBR_SIGNATURE, _MBR_ENTRIES.stop):
        return False
    entries = list(_MBR_ENTRY.iter_unpack(head[_MBR_ENTRIES]))
    has_valid_flags = all(flag in (0, 0x80) for flag, _, _, _ in entries)
    return has_valid_flags and any(kind and first and sectors for _, kind, first, sectors in entries)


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
