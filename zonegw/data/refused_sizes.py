"""The sizes of uploads that were refused because the backup of a volume stated another size.

Cinder deletes the image after a failed upload, and reports no reason. So `zonegw server backup` reads these sizes to
find out whether a volume's device differs from the whole GiB that Cinder has recorded.
"""

import msgspec

from zonegw.errors import NotFound

# A backup run reads a size within seconds, and has one upload for each server that it works on.
_IMAGES_MAX = 1024


class RefusedSize(msgspec.Struct):
    """The bytes that an upload sent, and the size in bytes of the disk that they describe, if that is known."""

    size: int
    virtual_size: int | None


class RefusedSizes:
    """The sizes of the latest refused uploads, by image UUID. They live in the leader's memory."""

    def __init__(self) -> None:
        self._sizes: dict[str, RefusedSize] = {}

    def record(self, uuid: str, size: RefusedSize) -> None:
        self._sizes[uuid] = size
        if len(self._sizes) > _IMAGES_MAX:
            del self._sizes[next(iter(self._sizes))]

    def get(self, uuid: str) -> RefusedSize:
        """Return the size of the image's last refused upload, even if the image was deleted. Raises NotFound."""
        if uuid not in self._sizes:
            raise NotFound(f"the gateway knows of no upload to image {uuid!r:.80} that was refused for its size")
        return self._sizes[uuid]
