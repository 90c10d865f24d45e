"""Checks zones that have a group of gateways.

Each gateway must list and serve every image, and each file must have enough copies. A failover must lose neither a
write nor the session with the registry.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TypedDict

from chaos import config
from chaos.checker.history import Operation
from chaos.checker.image_histories import ImageHistory, rows
from chaos.checker.parked import ParkedWrite
from chaos.checker.results import Check, Image

Files = Mapping[str, Mapping[str, str]]
"""The files on a group's disks: gateway name -> data key -> SHA-512 of the file."""
_COMPARED = ("name", "status", "size", "os_hash_value")


class GroupEvidence(TypedDict):
    """The final state of one group, whose name in the history is `gateway`.

    The mappings are keyed by the names of its gateways. For each of them, `downloads` maps an image's UUID to the
    SHA-512 of the served data, or to the error response.
    """

    zone: str
    gateway: str
    listings: dict[str, list[Image]]
    downloads: dict[str, dict[str, str]]
    files: Files
    parked: list[ParkedWrite]
    sessions_lost: int


def check_groups(
    groups: Sequence[GroupEvidence],
    registry: Sequence[Image],
    histories: Mapping[str, ImageHistory],
    operations: Iterable[Operation],
) -> list[Check]:
    """Check the listings, downloads, files and parked writes of each group. Returns no checks without groups."""
    if not groups:
        return []
    listings = Check("each gateway of a group lists what the registry has", "P5")
    served = Check("each gateway of a group serves all image data", "data")
    copies = Check("files have their copies, and none is left over", "data")
    failovers = Check("failovers park no write and lose no session", "P5")
    visible = Check("uploads can be read through the balancer at once", "P7")
    is_restored = any(
        operation.kind == "fault" and operation.asked.get("name") == "restore" for operation in operations
    )
    for group in groups:
        _check_listings(listings, group, registry)
        _check_downloads(served, group, registry)
        check_files(copies, group["zone"], group["files"], registry)
        _check_parked(failovers, group, histories)
        if not is_restored:  # a restored registry has forgotten the end of every session
            failovers.verify(not group["sessions_lost"], f"{group['zone']} has lost {group['sessions_lost']} sessions")
        for history in histories.values():
            _check_visible(visible, group["gateway"], history)
    return [listings, served, copies, failovers, visible]


def _check_listings(check: Check, group: GroupEvidence, registry: Sequence[Image]) -> None:
    """Check that every image that a group's gateways list matches the registry's record.

    Missing images are detected by `check_acknowledged`, as for all zones.
    """
    registered = rows(registry)
    for peer, listing in group["listings"].items():
        for uuid, image in rows(listing).items():
            if uuid not in registered:
                check.reject(f"{peer} lists image {uuid}, which the registry does not have")
                continue
            here, there = ([row.get(name) for name in _COMPARED] for row in (image, registered[uuid]))
            check.verify(here == there, f"image {uuid} is {here} at {peer} and {there} in the registry")


def _check_downloads(check: Check, group: GroupEvidence, registry: Sequence[Image]) -> None:
    """Check that each gateway of a group served its active images with the hash that the registry records.

    `check_data` compares the registry's hash with the uploads.
    """
    active = {uuid: image for uuid, image in rows(registry).items() if image.get("status") == "active"}
    for peer, listing in group["listings"].items():
        for uuid in rows(listing).keys() & active.keys():
            got = group["downloads"][peer].get(uuid, "nothing")
            check.verify(got == active[uuid]["os_hash_value"], f"{peer} served {got:.200} for image {uuid}")


def check_files(check: Check, zone: str, files: Files, registry: Sequence[Image]) -> None:
    """Check that the zone's image data are intact on at least GROUP_COPIES gateways, and that no other file exists."""
    wanted = {
        location["key"]: (uuid, location["sha512"])
        for uuid, image in rows(registry).items()
        for location in image.get("locations", ())
        if location["zone"] == zone
    }
    for key, (uuid, sha512) in wanted.items():
        holders = [peer for peer, held in files.items() if held.get(key) == sha512]
        check.verify(
            len(holders) >= config.GROUP_COPIES, f"data {key} of image {uuid} have too few copies: only at {holders}"
        )
    for peer, held in files.items():
        for key, sha512 in held.items():
            if key not in wanted:
                check.reject(f"{peer} keeps file {key} (sha512 {sha512:.16}...), which belongs to no image")
            elif sha512 != wanted[key][1]:
                check.reject(f"{peer} has a corrupt copy of data {key} of image {wanted[key][0]}")


def _check_parked(check: Check, group: GroupEvidence, histories: Mapping[str, ImageHistory]) -> None:
    """Check that a group parked writes only for images that were also written from outside the group."""
    for write in group["parked"]:
        history = histories.get(write["uuid"], ImageHistory(write["uuid"]))
        writers = {
            operation.value("gateway")
            for kind in ("create", "update", "delete")
            for operation in history.possible(kind)
        }
        check.verify(
            bool(writers - {group["gateway"]}),
            f"{group['zone']} has parked {write['op']} of image {write['uuid']} ({write['reason']}) without a conflict",
        )


def _check_visible(check: Check, gateway: str, history: ImageHistory) -> None:
    """Check that no download through the group returns 204 (no data) or 404 after an acknowledged upload there, unless
    the image may have been deleted.
    """
    uploads = [upload for upload in history.acknowledged("upload") if not upload.asked.get("staged")]
    for read in history.by_kind.get("download", ()):
        before = [upload for upload in uploads if upload.precedes(read) and upload.value("gateway") == gateway]
        if not before or read.value("gateway") != gateway:
            continue
        if read.acknowledged:
            check.verified += 1
        elif read.answered.get("code") in (204, 404) and all(
            read.precedes(delete) for delete in history.possible("delete")
        ):
            sentence = f"image {history.uuid}: {gateway} responded with {read.answered['code']} after the upload"
            check.reject(sentence, before[0].number, read.number)
