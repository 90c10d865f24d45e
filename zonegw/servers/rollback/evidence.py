"""Finds out whether Nova's rebuild has replaced a local root disk, and whether Nova would accept a backup.

Nova can't remove a disk in Ceph that has a snapshot. It then keeps that disk, and reports success. A replaced disk is a
new clone of the backup, which the gateway can see. Backups of disks in Ceph, LVM and flat files are raw.
"""

import hashlib
from contextlib import suppress
from enum import Enum

from zonegw.raw_disks import HEAD_BYTES, why_nova_refuses
from zonegw.servers.adapters.gateway import Clones, Gateway
from zonegw.servers.errors import Refused
from zonegw.servers.model.rollbacks import Progress


class Evidence(Enum):
    """What shows that a disk was replaced. The values appear in the result."""

    CLONE = "new clone in Ceph"
    NOVA = "Nova's report"
    CINDER = "Cinder's report"
    MISSING = "none"
    REFUTED = "not replaced"


def _read_clones(gateway: Gateway, image_id: str) -> Clones:
    """Return the disks that were cloned from a backup in Ceph, or an unknown result if the request fails."""
    with suppress(Refused):
        return gateway.read_clones(image_id)
    return Clones()


def _digest(image_id: str, clones: list[str] | None) -> str:
    return "" if clones is None else hashlib.sha256(" ".join([image_id, *clones]).encode()).hexdigest()[:16]


def digest_of_clones(gateway: Gateway, image_id: str) -> str:
    """Return a digest of the backup's present clones in Ceph, or an empty string if they are unknown."""
    return _digest(image_id, _read_clones(gateway, image_id).clones)


def examine_rebuild(gateway: Gateway, target_id: str, progress: Progress) -> Evidence:
    """Return the evidence for a rebuild from the backup `target_id` that Nova reports as successful."""
    clones = _read_clones(gateway, target_id).clones
    if clones and progress.clones and progress.clones != _digest(target_id, clones):
        return Evidence.CLONE
    has_no_new_clone = clones == [] or (progress.clones and progress.clones == _digest(target_id, clones))
    if has_no_new_clone and _read_clones(gateway, progress.saved).made_in_place:
        return Evidence.REFUTED
    saved = gateway.find_image(progress.saved)
    return Evidence.NOVA if saved and saved.disk_format != "raw" else Evidence.MISSING


def why_no_rebuild(gateway: Gateway, image_id: str, latest_id: str) -> str | None:
    """Return why Nova would refuse to rebuild a server from the backup, after erasing its disk, or None.

    `latest_id` is the server's latest backup. If Nova has made that inside Ceph, it clones backups without inspection.
    """
    image = gateway.find_image(image_id)
    if image is None or image.disk_format != "raw":
        return None
    if _read_clones(gateway, latest_id).made_in_place and _read_clones(gateway, image_id).clones is not None:
        return None
    return why_nova_refuses(gateway.read_head(image_id, HEAD_BYTES))
