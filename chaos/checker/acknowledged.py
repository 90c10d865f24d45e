"""Checks acknowledged writes against the final state: none may be lost, duplicated, reordered or changed.

The input is a history, the registry's images and the zones' listings. These kinds of operations are used, written as
`request values -> response values` (all but `uuid` are optional):

    create    uuid, gateway -> number              an image was created (`write`: a register, see models)
    upload    uuid, sha512, size                   its data were stored
    download  uuid, final -> sha512, size          its data were read; `final`: after healing and draining
    update    uuid, set: {attribute: value} -> version
    delete    uuid
    share     uuid, tenant                         also `unshare`
    allocate  -> first, last                       image numbers without an image
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from chaos.checker.history import Operation
from chaos.checker.image_histories import ImageHistory, number_of, uuid_of
from chaos.checker.image_histories import histories as histories_of
from chaos.checker.image_histories import rows as rows_of
from chaos.checker.parked import ParkedWrite, as_the_registry_saw, images_with
from chaos.checker.results import Image, Result
from chaos.checker.validators.contents import check_data, check_members, check_updates
from chaos.checker.validators.numbers import check_number, check_number_order, check_uniqueness


def check_acknowledged(
    operations: Iterable[Operation],
    registry: Sequence[Image],
    zones: Mapping[str, Sequence[Image]] | None = None,
    *,
    known: Iterable[str] = (),
    parked: Sequence[ParkedWrite] = (),
) -> Result:
    """Check a history against the registry and the zones, read after every queue has drained.

    `registry` contains its images without the deleted ones. `known` are UUIDs created outside the history. `parked`
    are the writes in dead-letter queues, which are not lost.
    """
    all_operations = list(operations)
    result = Result()
    histories = histories_of(as_the_registry_saw(all_operations, parked))
    rows = rows_of(registry)
    parked_creates = {
        uuid for uuid in images_with(parked, "create_image") if not _reached_registry(histories.get(uuid))
    }
    with_parked_writes = {write["uuid"] for write in parked}
    result.parked = len(with_parked_writes)
    _check_presence(result, histories, rows, parked_creates, images_with(parked, "delete_image"))
    _check_phantoms(result, histories, rows, set(known))
    check_uniqueness(result, all_operations, registry)
    for history in histories.values():
        row = rows.get(history.uuid)
        check_number(result, history, row)
        check_updates(result, history, row)
        check_data(result, history, row)
        if history.uuid not in with_parked_writes:  # a parked write doesn't show which member it changes
            check_members(result, history, row)
    check_number_order(result, all_operations)
    for zone, listing in (zones or {}).items():
        _check_zone(result, zone, histories, rows, listing, parked_creates)
    return result


def _reached_registry(history: ImageHistory | None) -> bool:
    """Return whether the history proves that the image reached the registry.

    The proof is an acknowledged update through a gateway that did not create the image.
    """
    if history is None:
        return False
    homes = {create.value("gateway") for create in history.possible("create")}
    return any(update.value("gateway") not in homes for update in history.acknowledged("update"))


def _check_presence(
    result: Result,
    histories: Mapping[str, ImageHistory],
    rows: Mapping[str, Image],
    parked_creates: Collection[str],
    parked_deletes: Collection[str],
) -> None:
    """Count the created images, and record a violation for each that the registry has lost or has failed to delete."""
    for history in histories.values():
        result.acknowledged += history.created
        result.unknown += bool(history.possible("create")) and not history.created
        result.in_registry += history.created and history.uuid in rows
        if history.must_exist and history.uuid not in rows and history.uuid not in parked_creates:
            sentence = f"lost: image {history.uuid} was acknowledged, but the registry does not have it at the end"
            result.reject_lost(sentence, history.acknowledged("create")[0])
        if history.acknowledged("delete") and history.uuid in rows and history.uuid not in parked_deletes:
            sentence = f"not deleted: the registry has image {history.uuid} after its acknowledged deletion"
            result.reject_lost(sentence, history.acknowledged("delete")[0])


def _check_phantoms(
    result: Result, histories: Mapping[str, ImageHistory], rows: Mapping[str, Image], known: set[str]
) -> None:
    """Record a violation for each registered image that no client can have created, unless it is in `known`."""
    for uuid in rows.keys() - known:
        history = histories.get(uuid)
        if history is None or not (history.possible("create") or history.possible("write")):
            reason = "no client created it" if history is None else "its create was refused"
            refused = history.by_kind.get("create", []) if history else []
            result.reject("phantoms", f"phantom: image {uuid} is in the registry, but {reason}", *refused[:1])


def _check_zone(
    result: Result,
    zone: str,
    histories: Mapping[str, ImageHistory],
    rows: Mapping[str, Image],
    listing: Sequence[Image],
    parked_creates: Collection[str],
) -> None:
    """Check that a zone lists every image that must exist, once, and with the registry's number.

    An image whose create is in a dead-letter queue need not be listed.
    """
    listed = rows_of(listing)
    for uuid, times in Counter(map(uuid_of, listing)).items():
        if times > 1:
            result.reject("duplicate_uuids", f"image {uuid} is listed {times} times in {zone}")
        if uuid not in rows and not (uuid in histories and histories[uuid].possible("create")):
            result.reject("phantoms", f"phantom: image {uuid} is listed in {zone}, but no client created it")
    for history in histories.values():
        is_global = history.uuid in rows or history.uuid not in parked_creates
        if history.must_exist and is_global and history.uuid not in listed:
            at_registry = "has" if history.uuid in rows else "lacks"
            sentence = (
                f"image {history.uuid} was acknowledged, but {zone} does not list it; the registry {at_registry} it"
            )
            result.reject("missing_in_zones", sentence, history.acknowledged("create")[0])
        elif (
            history.uuid in listed
            and history.uuid in rows
            and number_of(listed[history.uuid]) != number_of(rows[history.uuid])
        ):
            in_zone = number_of(listed[history.uuid])
            in_registry = number_of(rows[history.uuid])
            sentence = f"image {history.uuid} is number {in_zone} in {zone} and {in_registry} in the registry"
            result.reject("renumbered", sentence, *history.acknowledged("create"))
