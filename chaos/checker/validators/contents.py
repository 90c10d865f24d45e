"""Checks that an image's attributes have the values of the last write, and that its data match the upload."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Any

from chaos.checker.history import Operation
from chaos.checker.image_histories import ImageHistory
from chaos.checker.results import Image, Result


def check_updates(result: Result, history: ImageHistory, row: Image | None) -> None:
    """Check that an update which began after another's acknowledgement got a higher version, and that none is lost.

    In the registry's final `row`, each updated attribute must have the value of a write that may have been the last.
    """
    updates = history.acknowledged("update")
    versioned = [operation for operation in updates if operation.answered.get("version") is not None]
    for rank, update in enumerate(versioned):
        for other in versioned[rank + 1 :]:
            before, after = (update, other) if update.precedes(other) else (other, update)
            if before.precedes(after) and before.answered["version"] >= after.answered["version"]:
                result.reject(
                    "out_of_order",
                    f"image {history.uuid}: version {before.answered['version']} was acknowledged before version "
                    f"{after.answered['version']} was requested",
                    before,
                    after,
                )
    if row is None:
        return
    newest = max(versioned, key=lambda update: update.answered["version"], default=None)
    if newest is not None and row.get("version", math.inf) < (version := newest.answered["version"]):
        result.reject_lost(
            f"image {history.uuid} is at version {row['version']}, but {version} was acknowledged", newest
        )
    _check_last_values(result, history, row)


def _check_last_values(result: Result, history: ImageHistory, row: Image) -> None:
    writes: dict[str, list[tuple[Operation, Any]]] = defaultdict(list)
    for update in history.possible("update"):
        for attribute, value in (update.asked.get("set") or {}).items():
            writes[attribute].append((update, value))
    for attribute, attribute_writes in writes.items():
        acknowledged = [update for update, _ in attribute_writes if update.acknowledged]
        allowed = [
            value for update, value in attribute_writes if not any(update.precedes(later) for later in acknowledged)
        ]
        actual = _attribute(row, attribute)
        if acknowledged and actual not in allowed:
            sentence = (
                f"image {history.uuid}: the registry ends with {attribute} {actual!r}, "
                f"but the last write was one of {allowed}"
            )
            overwritten = [
                update for update in history.by_kind["update"] if update.asked.get("set", {}).get(attribute) == actual
            ]
            result.reject_lost(sentence, acknowledged[-1], *overwritten[-1:])


def _attribute(row: Image, name: str) -> Any:
    prefix, _, key = name.partition(".")
    return (row.get("properties") or {}).get(key) if prefix == "properties" and key else row.get(name)


def check_members(result: Result, history: ImageHistory, row: Image | None) -> None:
    """Check that the registry's final `row` has a tenant as a member, or not, as its last share or unshare says."""
    if row is None or "members" not in row:
        return
    writes = [*history.possible("share"), *history.possible("unshare")]
    for write in writes:
        tenant = write.asked["tenant"]
        others = [other for other in writes if other is not write and other.asked["tenant"] == tenant]
        is_last = write.acknowledged and all(other.precedes(write) for other in others)
        if is_last and (tenant in row["members"]) != (write.kind == "share"):
            sentence = f"image {history.uuid}: the registry lacks the acknowledged {write.kind} of tenant {tenant}"
            result.reject_lost(sentence, write)


def check_data(result: Result, history: ImageHistory, row: Image | None) -> None:
    """Check that an image's downloads, and its hash in the registry's final `row`, match one of its uploads.

    If an upload was acknowledged and the registry still has the image, the image must be active and readable.
    """
    uploads = history.possible("upload")
    if not uploads:
        return
    stored = {upload.value("sha512") for upload in uploads}
    for download in history.acknowledged("download"):
        if download.value("sha512") in stored:
            result.checksums_verified += 1
        else:
            sentence = f"image {history.uuid}: a download returned data that match no upload"
            result.reject("checksums_wrong", sentence, uploads[-1], download)
    if row is None:
        return
    is_active = row.get("status") in ("active", "deactivated")
    if is_active and row.get("os_hash_value") in stored:
        result.checksums_verified += 1
    elif is_active:
        sentence = f"image {history.uuid} is active with {row.get('size')} bytes, whose sha512 matches no upload"
        result.reject("checksums_wrong", sentence, uploads[-1])
    for upload in history.acknowledged("upload")[-1:]:
        lost = f"lost data: the upload of image {history.uuid} was acknowledged"
        if not is_active:
            result.reject_lost(f"{lost}, but it is {row.get('status')} in the registry at the end", upload)
        for download in history.by_kind.get("download", ()):
            if download.asked.get("final") and not download.acknowledged:
                result.reject_lost(f"{lost}, but its data can't be read at the end", upload, download)
