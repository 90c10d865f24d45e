"""Checks that an image's attributes have the values of the last write, and that its data match the upload."""

from __future__ import annotations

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
                )
    if row is None:
        return
    newest = max((operation.answered["version"] for operation in versioned), default=0)
    if row.get("version", newest) < newest:
        result.reject("lost", f"image {history.uuid} is at version {row['version']}, but {newest} was acknowledged")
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
            result.reject(
                "lost", f"image {history.uuid}: {attribute} is {actual!r}, but the last write was one of {allowed}"
            )


def _attribute(row: Image, name: str) -> Any:
    prefix, _, key = name.partition(".")
    return (row.get("properties") or {}).get(key) if prefix == "properties" and key else row.get(name)


def check_data(result: Result, history: ImageHistory, row: Image | None) -> None:
    """Check that the downloads of an image with uploads match one of them. If an upload was acknowledged and the
    registry still has the image (`row`), it must be active with an upload's hash.
    """
    stored = {upload.value("sha512") for upload in history.possible("upload")}
    for download in history.acknowledged("download"):
        if not stored or download.value("sha512") in stored:
            result.checksums_verified += bool(stored)
        else:
            result.reject(
                "checksums_wrong", f"image {history.uuid}: operation {download.number} read data that match no upload"
            )
    if row is None or not history.acknowledged("upload"):
        return
    if row.get("status") != "active":
        result.reject(
            "lost", f"lost data: the upload of image {history.uuid} was acknowledged, but it is {row.get('status')}"
        )
    elif row.get("os_hash_value") not in stored:
        result.reject("checksums_wrong", f"image {history.uuid}: the sha512 in the registry matches no upload")
    else:
        result.checksums_verified += 1
