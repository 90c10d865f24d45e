"""Completes the results of writes that have an outline in place of the image (`raftreg.protocol.outlines`).

The omitted fields follow from the previous version and the write. If another client has changed them
unnoticed, the outline's digest shows that. The write is then sent again, to get its stored result with the whole image.
So all later steps see the same results as if the registry had sent whole images.
"""

from collections.abc import Awaitable, Callable
from typing import Any, cast

from raftreg.protocol.outlines import Outline, fill_in
from zonegw.database import overlay
from zonegw.database.quarantine import is_caused_by_record
from zonegw.database.subsystem import Database
from zonegw.database.write_queue import PendingWrite
from zonegw.errors import AnswerUnreadable
from zonegw.records import Command, Image, OperationResult, UpdatePatch
from zonegw.sync import registry_images

Repeat = Callable[[list[PendingWrite]], Awaitable[list[OperationResult]]]
"""A function that sends applied writes again, and returns their results with whole images."""


def whole_image(outline: Outline, command: Command, before: Image | None) -> Image | None:
    """Return the image that `command` has produced from the version `before`, or None if the outline shows another."""
    if command["op"] == "create_image":
        expected = overlay.initial(command)
    elif command["op"] == "update_image" and before is not None:
        expected = overlay.patched(before, cast("UpdatePatch", overlay.patch_of(0, 0, command)))
    else:
        return None
    return cast("Image | None", fill_in(outline, expected))


async def complete(db: Database, writes: list[PendingWrite], results: list[OperationResult], repeat: Repeat) -> None:
    """Replace the outlines in a batch's `results` by whole images. The earlier batches must be acknowledged.

    Raises AnswerUnreadable, and the errors of `repeat`.
    """
    while unknown := _fill_in_known(db, writes, results):
        repeated = await repeat([writes[index] for index in unknown])
        if len(repeated) != len(unknown) or any(map(_has_outline, repeated)):
            raise AnswerUnreadable("the registry sent no whole images for the writes that were sent again")
        for index, result in zip(unknown, repeated, strict=True):
            results[index] = result


def _fill_in_known(db: Database, writes: list[PendingWrite], results: list[Any]) -> list[int]:
    """Fill in the outlines whose images can be derived. Return the index of each other image's first outline."""
    read = db.store.read()
    latest: dict[str, Image] = {}
    unknown: dict[str, int] = {}
    for index, (write, result) in enumerate(zip(writes, results, strict=False)):
        if write.uuid in unknown or (applied := _applied_in(result)) is None:
            continue
        if "outline" in result["ok"]:
            try:
                before = latest.get(write.uuid)
                if before is None and write.command["op"] != "create_image":
                    before = db.catalogue.registered(read, write.uuid)
                applied["image"] = whole_image(result["ok"]["outline"], write.command, before)
            except Exception as error:
                if not is_caused_by_record(error):
                    raise
            if applied.get("image") is None:
                unknown[write.uuid] = index
                continue
            del result["ok"]["outline"]
        if applied.get("image") is not None:
            latest[write.uuid] = applied["image"]
    return list(unknown.values())


def _applied_in(result: Any) -> Any:
    """Return the result of the command in an operation's `result`; None if it was refused or can't be parsed."""
    if not registry_images.is_result(result) or result.get("ok") is None:
        return None
    return result["ok"]["result"].get("ok")


def _has_outline(result: Any) -> bool:
    return _applied_in(result) is not None and "outline" in result["ok"]
