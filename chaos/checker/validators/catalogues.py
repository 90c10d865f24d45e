"""Checks that the zones have converged: they list what the registry has, and parked only writes that conflict."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain

from chaos.checker.history import Operation
from chaos.checker.image_histories import ImageHistory, rows
from chaos.checker.parked import ParkedWrite, images_with
from chaos.checker.results import Check, Image
from chaos.checker.validators.offline import FAULT

_COMPARED = ("name", "status", "size", "os_hash_value")
_READS = ("get", "read", "download", "access")
# The fault after which a gateway has lost its session, and rightly parks all pending writes.
_ROLLED_BACK_ZONE = "rolled-back-zone"


def check_listings(
    listings: Mapping[str, Sequence[Image]],
    registry: Sequence[Image],
    histories: Mapping[str, ImageHistory],
    parked: Sequence[ParkedWrite],
) -> Check:
    """Check that each image in the final `listings` of zones and gateways matches the registry's record.

    Missing images are detected by `check_acknowledged`.
    """
    check = Check("each zone lists what the registry has", "feed")
    registered = rows(registry)
    parked_creates = images_with(parked, "create_image")
    for place, listing in listings.items():
        for uuid, image in rows(listing).items():
            last_write = [write.number for write in _writes(histories.get(uuid))[-1:]]
            if uuid in registered:
                here, there = _differences(image, registered[uuid])
                check.verify(not here, f"image {uuid} has {here} at {place}, and {there} in the registry", *last_write)
            elif uuid not in parked_creates:
                check.reject(f"{place} lists image {uuid}, which the registry does not have", *last_write)
    return check


def _differences(listed: Image, registered: Image) -> tuple[Image, Image]:
    """Return the compared attributes that differ, with the values of each of the two images."""
    names = [name for name in _COMPARED if listed.get(name) != registered.get(name)]
    return {name: listed.get(name) for name in names}, {name: registered.get(name) for name in names}


def check_parked(
    parked: Sequence[ParkedWrite], histories: Mapping[str, ImageHistory], operations: Iterable[Operation]
) -> Check:
    """Check that writes were parked only for images that several gateways wrote, or after a database's rollback.

    The other checks excuse parked writes, so they would pass a gateway that parks its whole queue.
    """
    check = Check("only conflicting writes are parked", "P5", is_partial=True)
    rolled_back = {
        gateway
        for operation in operations
        if operation.kind == FAULT and operation.asked.get("name") == _ROLLED_BACK_ZONE
        for gateway in operation.asked["down"]
    }
    for parked_write in parked:
        writes = _writes(histories.get(parked_write["uuid"]))
        writers = {write.asked["gateway"] for write in writes if "gateway" in write.asked}
        sentence = (
            f"{parked_write['op']} of image {parked_write['uuid']} was parked in the dead-letter queue "
            f"({parked_write['reason']}), although no other zone wrote that image"
        )
        origin = [write for write in writes if _may_be_origin(write, parked_write)] or writes
        check.verify(
            len(writers) > 1 or bool(writers & rolled_back), sentence, *(write.number for write in origin[-1:])
        )
    return check


def check_resent_creates(parked: Sequence[ParkedWrite], histories: Mapping[str, ImageHistory]) -> Check:
    """Check that the registry refused no create for its own UUID, as it would if it applied a resent create again."""
    check = Check("a create that a gateway resends gets its first result", "P4", is_partial=True)
    for write in parked:
        creates = [operation for operation in _writes(histories.get(write["uuid"])) if operation.kind == "create"]
        if write["reason"] == "uuid_taken" and len(creates) == 1:
            sentence = (
                f"image {write['uuid']} was created once, but the registry refused that because its UUID is taken"
            )
            check.reject(sentence, creates[0].number)
    return check


def _may_be_origin(write: Operation, parked_write: ParkedWrite) -> bool:
    if write.kind == "update":
        return write.asked.get("set") == parked_write["set"]
    return parked_write["op"] == f"{write.kind}_image"


def _writes(history: ImageHistory | None) -> list[Operation]:
    """Return the requests that may have changed an image, in the order of invocation."""
    if history is None:
        return []
    writes = chain.from_iterable(history.possible(kind) for kind in history.by_kind if kind not in _READS)
    return sorted(writes, key=lambda write: write.invoked)
