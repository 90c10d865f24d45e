"""Predicts whether Nova would refuse to download a raw disk, from the disk's first bytes.

Nova inspects each image that it downloads (`do_image_deep_inspection` in `nova/virt/images.py`). A raw image must have
no header of another format, and its partition table, if any, must pass the check of oslo.utils. A guest decides what is
on its disk, so Nova can make a backup that it later refuses. Nova doesn't inspect an image that it clones inside Ceph.
"""

import io

from oslo_utils.imageutils.format_inspector import FileInspector, InspectWrapper, SafetyCheckFailed

HEAD_BYTES = 64 << 10
"""How many of a disk's first bytes `why_nova_refuses` needs. The last signature, that of an ISO, ends at 34 KiB."""

# The size of Nova's reads. The inspector of VMDK looks for a descriptor only in the first read.
_READ_BYTES = 4096
# The messages of oslo.utils for a partition table, by their endings.
_TABLE_FAULTS = {
    "invalid extra partitions": "it has a hybrid MBR",
    "invalid start CHS": "its protective MBR has a nonstandard start address",
    "invalid start LBA": "its protective MBR has a nonstandard start address",
    "invalid boot flag": "its MBR has an invalid boot flag",
    "no partitions defined": "its MBR has no partitions",
}


def why_nova_refuses(head: bytes) -> str | None:
    """Return why Nova would refuse to download a raw image that begins with `head`, or None if it would accept it.

    `head` has at least the first `HEAD_BYTES` of the disk, or the whole disk. The reason is a phrase about the disk,
    such as "it has a hybrid MBR", and never quotes the disk's contents.
    """
    try:
        formats = _detect_formats(head[:HEAD_BYTES])
    except Exception:  # inspectors may raise anything for arbitrary data, and Nova then refuses the image
        return "its first sectors can't be inspected"
    if others := sorted({inspector.NAME for inspector in formats} - {"raw", "gpt"}):
        return f"it begins with a header of the format {others[0]}"
    try:
        formats[0].safety_check()
    except SafetyCheckFailed as error:
        return _describe_table_fault(error)
    return None


def _detect_formats(head: bytes) -> list[FileInspector]:
    """Return the inspectors of all formats that `head` matches, or else the inspector of `raw`."""
    wrapper = InspectWrapper(io.BytesIO(head))
    while wrapper.read(_READ_BYTES):
        pass
    wrapper.close()
    formats = wrapper.formats
    assert formats, "a closed wrapper has decided"
    return formats


def _describe_table_fault(error: SafetyCheckFailed) -> str:
    message = str(error.failures.get("mbr"))
    known = (phrase for ending, phrase in _TABLE_FAULTS.items() if message.endswith(ending))
    return next(known, "its partition table is unusual")
