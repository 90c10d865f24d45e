"""Checks zones that have a group of gateways.

Each gateway must serve every image, and each file must have enough copies. A failover must not lose the session with
the registry.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TypedDict

from chaos import config
from chaos.checker.history import Operation
from chaos.checker.image_histories import rows
from chaos.checker.results import Check, Image

Files = Mapping[str, Mapping[str, str]]
"""The files on a group's disks: gateway name -> data key -> SHA-512 of the file."""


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
    sessions_lost: int


def check_groups(
    groups: Sequence[GroupEvidence], registry: Sequence[Image], operations: Iterable[Operation]
) -> list[Check]:
    """Check the downloads, files and sessions of each group. Returns no checks without groups."""
    if not groups:
        return []
    served = Check("each gateway of a group serves all image data", "P10")
    copies = Check("files have their copies, and none is left over", "P10")
    failovers = Check("failovers lose no session", "P5", is_partial=True)
    is_restored = any(
        operation.kind == "fault" and operation.asked.get("name") == "restore" for operation in operations
    )
    for group in groups:
        _check_downloads(served, group, registry)
        check_files(copies, group["zone"], group["files"], registry)
        if not is_restored:  # a restored registry has forgotten the end of every session
            failovers.verify(not group["sessions_lost"], f"{group['zone']} has lost {group['sessions_lost']} sessions")
    return [served, copies, failovers]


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
