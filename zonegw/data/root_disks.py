"""Marks the raw backups of local root disks that Nova would refuse to download (`zonegw.raw_disks`).

Such a backup is accepted, because it holds the server's data, and Nova can still clone it inside Ceph. It gets the
property `NOVA_REFUSAL` in the write that activates it, so no reader sees it active without the mark.
"""

from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing

from raftreg.model import recovery_points, server_disks
from zonegw.blobs.data import Data
from zonegw.raw_disks import HEAD_BYTES, why_nova_refuses


def needs_check(disk_format: str | None, properties: Mapping[str, str]) -> bool:
    """Return whether an image is a raw backup of a local root disk.

    The backup of a volume needs no check: Cinder restores it, and doesn't look at partition tables.
    """
    if disk_format != "raw":
        return False
    is_volume = server_disks.size_in(properties) is not None
    return recovery_points.names_server({"properties": properties}) and not is_volume


def refusal_attributes(refusal: str | None) -> dict[str, str]:
    """Return the changes of an image that record why Nova would refuse it, or none."""
    return {f"properties.{server_disks.NOVA_REFUSAL}": refusal} if refusal else {}


async def read_refusal(data: Data) -> str | None:
    """Read the start of a stored raw disk, and return why Nova would refuse it, or None."""
    async with aclosing(data.read(0, min(data.size, HEAD_BYTES), HEAD_BYTES)) as pieces:
        head = b"".join([piece async for piece in pieces])
    return why_nova_refuses(head)


class UploadCheck:
    """Finds out whether Nova would refuse a raw disk, while the disk is uploaded.

    `refusal` has the reason, if any, once the data have passed through `watch`.
    """

    def __init__(self) -> None:
        self.refusal: str | None = None

    async def watch(self, body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield the data of `body` unchanged, and set `refusal` at their end."""
        head = bytearray()
        async for piece in body:
            head += piece[: HEAD_BYTES - len(head)]
            yield piece
        self.refusal = why_nova_refuses(bytes(head))
