"""Inspects image data during uploads and imports: their real format, the size of the virtual disk, and whether they
would make a hypervisor open other files.

It uses the inspectors of oslo.utils, as Glance, Nova and Cinder do. These rules apply unless `[inspection]` relaxes
them. With container format `bare`, the data must have the declared `disk_format`; with other container formats they
need not. Formats without a structure, like `raw`, match any data: a guest can write an ISO or a qcow2 to the start of
its disk, and a backup of that disk must be accepted. Data in a recognized format must pass its safety check, whatever
was declared (but see `UNCHECKED`). The backup of a volume must also look raw to Cinder.

For most formats the first 64 KiB decide. Formats with a footer are inspected to their end.

An inspector raises ImageFormatError for data of other formats. After any other exception the data count as unsafe. This
module also checks two cases that the inspectors miss: headers in files shorter than a sector, which QEMU fills with
zeros, and further ways in which a VMDK can refer to other files (`_vmdk_problem`).
"""

import asyncio
import re
import struct
from collections.abc import AsyncIterator, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from oslo_utils.imageutils.format_inspector import (
    ALL_FORMATS,
    CaptureRegion,
    EndCaptureRegion,
    FileInspector,
    ImageFormatError,
    SafetyCheck,
    SafetyCheckFailed,
    VHDXInspector,
)

from zonegw.config.inspection import InspectionRules
from zonegw.errors import BadRequest, Conflict
from zonegw.images.attributes import DISK_FORMATS

# Enough bytes to contain the descriptor of any VMDK. Other inspectors need far less.
HEAD_BYTES = (1 << 20) + 512
# Enough bytes to contain the header of any format. An upload buffers this much for its inspection, unless it may have a
# VMDK descriptor.
SHORT_HEAD_BYTES = 64 << 10
# The tables of a VHDX point to each other, and its inspector finds only one per piece.
VHDX_PIECE_BYTES = 4096
SIZE_MAX = (1 << 63) - 1
SECTOR_BYTES = 512
# The first line of a VMDK descriptor that is neither blank nor a comment. Comments may contain any bytes.
DESCRIPTOR = re.compile(rb"(?:[ \t]*+(?:#[^\n]*+)?\n|[ \t]*+\r\n)*+[ \t]*+version[ \t]*+=", re.IGNORECASE)
# A bounded run of the blank and comment lines before that line. There can be a million of them, and no other thread
# runs during a match.
_SKIPPED_LINES = re.compile(rb"(?:[ \t]*+(?:#[^\n]*+|\r)?\n){1,1000}")
# Where QEMU looks for the parent of a VMDK with a header.
EMBEDDED_DESCRIPTOR = slice(SECTOR_BYTES, 21 * SECTOR_BYTES)

# Formats that inspectors may also find in data of a format: a bootable ISO has a partition table, and a VHD of fixed
# size is a raw disk with a footer.
WITHIN: Mapping[str, Collection[str]] = {"iso": ("gpt",), "vhd": ALL_FORMATS}
# Disk formats without a structure: the size of the virtual disk is the size of the data.
PLAIN = ("raw", "ami", "ari", "aki")
# Disk formats that match any data.
ANY_DATA = (*PLAIN, "ploop")
# Cinder creates no volume from a raw image in which it finds one of these.
_NOT_RAW_FOR_CINDER = {"qcow2", "qed", "vdi", "vhd", "vhdx", "vmdk"}
NAMES = {"gpt": "raw with a partition table", "luks": "raw and encrypted (LUKS)"}
# The safety checks of these inspectors concern no danger: an unusual partition table, a version of LUKS.
UNCHECKED = ("gpt", "luks")
UNREADABLE = "their header can't be read; they are corrupt or manipulated"
# What a failed safety check means, and what to do.
REASONS = {
    "backing_file": "they name a backing file; flatten them with `qemu-img convert -O qcow2`",
    "data_file": "they keep their data in another file; include them with `qemu-img convert -O qcow2`",
    "unknown_features": "they use unknown features of qcow2; rewrite them with `qemu-img convert`",
    "descriptor": "their descriptor is not one of a VMDK in a single file; make one with `qemu-img convert -O vmdk`",
    "footer": "header and footer do not agree; rewrite them with `qemu-img convert -O vmdk`",
    "banned": "this format is not supported; convert them with `qemu-img convert -O qcow2`",
}
# How packed files begin, what they are, and the command that unpacks them.
PACKED = (
    (rb"\x1f\x8b\x08", "compressed with gzip", "gunzip"),
    (rb"\xfd7zXZ\x00", "compressed with xz", "unxz"),
    (rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", "compressed with zstd", "unzstd"),
    (rb"BZh[1-9]", "compressed with bzip2", "bunzip2"),
    (rb"\x04\x22\x4d\x18", "compressed with lz4", "unlz4"),
    (rb"\x5d\x00\x00", "compressed with lzma", "unlzma"),
    (rb"PK\x03\x04", "a compressed zip archive", "unzip"),
    (rb"7z\xbc\xaf\x27\x1c", "a compressed 7z archive", "7z x"),
    (rb"(?s).{257}ustar", "a tar archive", "tar xf"),
)
# Inspectors are Python code. More threads would not be faster, and each would compete with the event loop for the GIL.
_worker = ThreadPoolExecutor(1, thread_name_prefix="inspection")


class Vhdx(VHDXInspector):
    """A VHDX inspector that searches each of the file's tables only once.

    If a table lacks a needed entry, the inspector of oslo.utils searches it again after every piece of data, which
    takes a second for 1 MiB.
    """

    def _find_meta_region(self) -> CaptureRegion:
        if (found := super()._find_meta_region()) is None:
            raise ImageFormatError("the VHDX has no metadata region")
        return found

    def _find_meta_entry(self, desired_guid: str) -> CaptureRegion | None:
        found = super()._find_meta_entry(desired_guid)
        table = self.region("metadata").data
        if found is None and len(table) >= 32 and len(table) >= 32 * (1 + struct.unpack("<H", table[10:12])[0]):
            raise ImageFormatError("the VHDX's metadata table lacks a required entry")
        return found


class FixedVhd(FileInspector):
    """An inspector for a VHD of fixed size, which only its footer identifies."""

    NAME = "vhd"

    def _initialize(self) -> None:
        self.new_region("footer", EndCaptureRegion(512))
        self.add_safety_check(SafetyCheck.null())

    @property
    def format_match(self) -> bool:
        return self.complete and bytes(self.region("footer").data).startswith(b"conectix")

    @property
    def virtual_size(self) -> int:
        size: int = struct.unpack(">Q", self.region("footer").data[48:56])[0]
        return size


class Inspection:
    """Checks the format and safety of one image's data, and finds their virtual size, while they stream by."""

    def __init__(self, rules: InspectionRules, image: Mapping[str, Any], *, is_volume: bool = False) -> None:
        self.formats = image["disk_format"], image["container_format"]
        self._format = str(image["disk_format"])
        self._bare = image["container_format"] == "bare"
        self._strict = self._bare and not rules.allow_mismatch and self._format not in ANY_DATA
        self._strict &= image["disk_format"] in (None, *DISK_FORMATS, *ALL_FORMATS)  # not a format of the site's own
        self._is_volume = is_volume
        self._inspectors = [] if self._format in rules.off and not is_volume else _inspectors(self._format)
        self._open = list(self._inspectors)
        self._broken: set[FileInspector] = set()
        self._problem: str | None = None
        self._first_sector = b""
        self._virtual_size: int | None = None
        # The formats that the data have, once that is decided.
        self.found: set[str] = set()
        # Whether the data must have the header of their format, and were refused.
        self.has_refused_header = False

    @property
    def decided(self) -> bool:
        """Whether the inspection is complete, so that the remaining data need not be read."""
        return not self._open

    def check_same(self, image: Mapping[str, Any]) -> None:
        """Raise Conflict if the image's formats have changed since the inspection began."""
        if (image["disk_format"], image["container_format"]) != self.formats:
            raise Conflict("the image's formats were changed during the upload; nothing was kept of the data")

    def virtual_size(self, size: int) -> int | None:
        """Return the virtual disk's size for the inspected data of `size` bytes, or None if it is unknown."""
        return size if self._bare and self._format in PLAIN else self._virtual_size

    async def inspect_stream(self, body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield the data of `body` while inspecting them. Raises BadRequest as soon as they prove unacceptable."""
        run = asyncio.get_running_loop().run_in_executor
        pieces = aiter(body)
        try:
            piece = await self._head(pieces) if self._open else b""
            if piece:
                await run(_worker, self._begin, piece)
                yield piece
            async for piece in pieces:
                if self._open:
                    await run(_worker, self._take, piece)
                yield piece
            if self._open and self._first_sector:  # `completeness` decides about empty data
                await run(_worker, self._end)
        finally:
            if self._inspectors:
                _worker.submit(self._release)  # after the work of a cancelled call

    async def _head(self, pieces: AsyncIterator[bytes]) -> bytes:
        """Read the start of the data: at least as much as the inspectors need in one piece, or all if there is less."""
        head = bytearray()
        async for piece in pieces:
            head += piece
            if len(head) >= SHORT_HEAD_BYTES and len(head) >= self._head_bytes(bytes(head[:SECTOR_BYTES])):
                break
        return bytes(head)

    def _head_bytes(self, sector: bytes) -> int:
        if sector.startswith(b"KDMV"):
            descriptor_end = (1 + int.from_bytes(sector[36:44], "little")) * SECTOR_BYTES
            return min(max(descriptor_end, SHORT_HEAD_BYTES), HEAD_BYTES)
        may_be_text = sector.lstrip().startswith(b"#") or (sector.isascii() and b"\0" not in sector)
        return HEAD_BYTES if may_be_text or self._format == "vmdk" else SHORT_HEAD_BYTES

    def _begin(self, data: bytes) -> None:
        self._first_sector = data[:SECTOR_BYTES]
        self._problem = _vmdk_problem(data, is_declared=self._format == "vmdk")
        if not data.startswith(b"vhdxfile"):  # its inspector would read on to the tables
            self._open = [inspector for inspector in self._open if inspector.NAME != "vhdx"]
        end = self._head_bytes(self._first_sector)  # each inspector copies what it is given
        self._take(data[:end].ljust(SECTOR_BYTES, b"\0"))
        if self._open and len(data) > end:
            self._take(data[end:])

    def _take(self, piece: bytes) -> None:
        for inspector in self._open:
            try:
                _feed(inspector, piece)
            except ImageFormatError:
                self._broken.add(inspector)
            except Exception:  # inspectors may raise anything for arbitrary data
                self._broken.add(inspector)
                self._fail(inspector)
        self._open = [inspector for inspector in self._open if inspector not in self._broken and not inspector.complete]
        if not self._open:
            self._check()

    def _fail(self, inspector: FileInspector) -> None:
        if inspector.NAME not in UNCHECKED:
            self._problem = f"The data may be {inspector.NAME} and are not safe: {UNREADABLE}"

    def _end(self) -> None:
        for inspector in self._open:
            try:
                inspector.finish()
            except Exception:  # as in _take
                self._broken.add(inspector)
                self._fail(inspector)
        self._open.clear()
        self._check()

    def _check(self) -> None:
        self.has_refused_header = self._strict
        if self._problem is not None:
            raise BadRequest(f"{self._problem}. Nothing was kept of them")
        found = {inspector.NAME: inspector for inspector in self._inspectors if _matches(inspector)}
        self.found = set(found)
        if self._is_volume and self._format == "raw" and (nested := self.found & _NOT_RAW_FOR_CINDER):
            raise BadRequest(
                f"The volume begins with a {min(nested)} header, so Cinder would refuse to restore its backup. Exclude "
                "it with the metadata zonegw-no-backup=true, and use `openstack volume backup create` for it"
            )
        if self._strict:
            if self._format not in found:
                check_unpacked(self._first_sector, self._format)
            _check_match(self._format, self.found)
        for inspector in found.values():
            if inspector.NAME not in UNCHECKED:
                _check_safe(inspector, broken=inspector in self._broken)
        if self._bare and self._format in found:
            self._virtual_size = _virtual_size(found[self._format])
        self.has_refused_header = False
        self._release()

    def _release(self) -> None:
        """Free the inspectors' buffers now.

        Their reference cycles would otherwise keep them until Python collects garbage.
        """
        while self._inspectors:
            vars(self._inspectors.pop()).clear()


def _inspectors(disk_format: str) -> list[FileInspector]:
    kinds = ALL_FORMATS | {"vhdx": Vhdx}
    found: list[FileInspector] = [kind() for name, kind in kinds.items() if name != "raw"]
    return [*found, FixedVhd()] if disk_format == "vhd" else found


def _feed(inspector: FileInspector, piece: bytes) -> None:
    if inspector.NAME != "vhdx":
        inspector.eat_chunk(piece)
        return
    for start in range(0, len(piece), VHDX_PIECE_BYTES):
        inspector.eat_chunk(piece[start : start + VHDX_PIECE_BYTES])


def _matches(inspector: FileInspector) -> bool:
    try:
        return bool(inspector.format_match)
    except AttributeError:  # from the VMDK inspector, if there is no descriptor
        return False


def _vmdk_problem(head: bytes, *, is_declared: bool) -> str | None:
    """Return an error message if the data that start with `head` are a VMDK that may refer to other files.

    QEMU treats data without a header as a VMDK descriptor if they look like one. If the format is declared as VMDK, a
    `createType` entry is enough.
    """
    if head[:4] != b"KDMV":
        has_type = is_declared and b"createtype" in head.partition(b"\0")[0].lower()
        offset = 0
        while skipped := _SKIPPED_LINES.match(head, offset):
            offset = skipped.end()
        unsafe = has_type or head[:4] == b"COWD" or DESCRIPTOR.match(head, offset) is not None
    else:
        # Without a capacity, the embedded descriptor counts as one in a file of its own.
        unsafe = not any(head[12:20]) or b"parentfilenamehint" in head[EMBEDDED_DESCRIPTOR].lower()
    return f"The data are vmdk and not safe: {REASONS['descriptor']}" if unsafe else None


def check_unpacked(sector: bytes, disk_format: str) -> None:
    """Raise BadRequest if the data's first sector shows that they are compressed or an archive."""
    for beginning, what, command in PACKED:
        if re.match(beginning, sector):
            raise BadRequest(
                f"The data are {what}, not {disk_format}: unpack them with `{command}`, and upload the disk image that "
                f"they contain; nothing was kept of them"
            )


def _check_match(disk_format: str, found: set[str]) -> None:
    others = found.difference([disk_format], WITHIN.get(disk_format, ()))
    if others:
        what = " and ".join(NAMES.get(name, name) for name in sorted(others))
        raise BadRequest(
            f"The data are {what}, but disk_format is {disk_format}: set disk_format to what they are, or convert "
            f"them with `qemu-img convert`; nothing was kept of them"
        )
    if disk_format not in found:
        raise BadRequest(
            f"The data are not {disk_format}, although disk_format says so: set disk_format to what they are (raw, if "
            f"they have no format), or convert them with `qemu-img convert`; nothing was kept of them. If the client "
            f"has repeated a failed upload, they may be a truncated retry"
        )


def _check_safe(inspector: FileInspector, *, broken: bool) -> None:
    try:
        if not broken:
            return inspector.safety_check()
        reasons = [UNREADABLE]
    except SafetyCheckFailed as error:
        reasons = [REASONS.get(name, f"their {name} is not safe") for name in error.failures]
    except Exception:  # as in _take
        reasons = [UNREADABLE]
    raise BadRequest(f"The data are {inspector.NAME} and not safe: {'; '.join(reasons)}. Nothing was kept of them")


def _virtual_size(inspector: FileInspector) -> int | None:
    try:
        size = int(inspector.virtual_size)
    except Exception:  # as in _take
        size = -1
    if not 0 <= size <= SIZE_MAX:
        raise BadRequest(f"The data are {inspector.NAME}, but the virtual disk's size can't be read; nothing was kept")
    return size or None
