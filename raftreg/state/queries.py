"""Read-only functions on the replicated state.

Each call reads a bounded number of rows, so that it does not block the event loop for long.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from raftreg.state.encoding.image_rows import unpack_image
from raftreg.state.encoding.indexes import number_with_data
from raftreg.state.encoding.tables import (
    BLOCKS,
    EPOCHS,
    IMAGES,
    METADEFS,
    PROJECTS,
    RETIRED_ZONES,
    SESSIONS,
    ZONES,
    Head,
    View,
    block_key,
    change_key,
    gateway_key,
    image_key,
    metadef_key,
    new_project,
    prefix_end,
    project_key,
    read_head,
    read_revision,
    read_shared_head,
    session_key,
    tombstone_key,
    unpack,
    unpack_row,
    uuid_key,
    zone_key,
)
from raftreg.state.history import archived
from raftreg.state.images.scans import Matches, Scan
from raftreg.state.schema import (
    Block,
    Change,
    DataOwner,
    DeletedImage,
    DeletionStatus,
    Gateway,
    Image,
    ImageRef,
    Metadef,
    Project,
    Session,
    Tombstone,
    Zone,
)
from raftreg.state.servers import retained_copies

SCAN_ROWS_MAX = 1000
"""The most rows that a page of `scan_by_number` or `blocks` reads, including those that it filters out."""


# -- images -------------------------------------------------------------------------------------------------------


def _number_of(view: View, ref: ImageRef) -> int | None:
    if (number := ref.get("number")) is not None:
        return number
    packed_number = view.get(uuid_key(ref["uuid"]))
    return None if packed_number is None else int.from_bytes(packed_number, "big")


def live_row(view: View, ref: ImageRef) -> bytes | None:
    """Return the packed row of the image with this number or UUID, or None if the image is unknown or deleted."""
    number = _number_of(view, ref)
    return None if number is None else view.get(image_key(number))


def get_image(view: View, ref: ImageRef) -> Image | DeletedImage | None:
    """Return an image by number or UUID; with both, the UUID is ignored. None if it is unknown or archived.

    `holders` of a deleted image are the registered zones that have not confirmed yet that they removed its data. A
    retired zone never will, and is left out.
    """
    if (number := _number_of(view, ref)) is None:
        return None
    value = view.get(image_key(number))
    if value is not None:
        return unpack_image(value)
    tombstone = _tombstone(view, number)
    if tombstone is None:
        return None
    holders = unconfirmed_holders(view, tombstone)
    return {
        "deleted": True,
        "number": tombstone["number"],
        "uuid": tombstone["uuid"],
        "version": tombstone["version"],
        "revision": tombstone["revision"],
        "deleted_at": tombstone["deleted_at"],
        "holders": holders,
    }


def unconfirmed_holders(view: View, tombstone: Tombstone) -> list[str]:
    """Return the registered, unretired zones that have yet to confirm that they removed a deleted image's data."""
    names = []
    for name in tombstone["holders"]:
        row = view.get(zone_key(name))
        if row and "retired" not in unpack(row):
            names += [name]
    return names


def deletion_status(view: View, ref: ImageRef) -> DeletionStatus:
    """Return whether one image is `live`, `deleted` or `unknown`, as `deletion_statuses` does for many."""
    return deletion_statuses(view, [ref])[0]


def deletion_statuses(view: View, refs: Iterable[ImageRef]) -> list[DeletionStatus]:
    """Return for each pair of number and UUID whether the image is `live`, `deleted` or `unknown`.

    It is also `unknown` if number and UUID belong to different images.
    """
    statuses = []
    of_archived: dict[int, DeletionStatus] = {}
    for ref in refs:
        number = ref["number"]
        image = get_image(view, {"number": number})
        status: DeletionStatus
        if image is None and (remains := archived.find(view, ref)) and remains.revision:
            status = of_archived.setdefault(number, {"fate": "deleted", "revision": remains.revision})
        elif image is None or image["uuid"] != ref["uuid"]:
            status = {"fate": "unknown"}
        elif "deleted" not in image:
            status = {"fate": "live"}
        else:
            status = {"fate": "deleted", "revision": image["revision"]}
            if last_in := [zone for zone in image["holders"] if retained_copies.is_last(view, zone, number)]:
                status["last_in"] = last_in
        statuses.append(status)
    if of_archived:  # no tombstone lists their holders, but a zone may have offered a copy since they were archived
        for zone, number in retained_copies.find_last(view, sorted(of_archived)):
            of_archived[number].setdefault("last_in", []).append(zone)
    return statuses


def image_with_data(view: View, key: str) -> DataOwner | None:
    """Return the image that has data under this key. Each key belongs to one image."""
    number = number_with_data(view, key)
    value = None if number is None else view.get(image_key(number))
    return None if value is None else data_owner(unpack_image(value), key)


def data_owner(image: Image, key: str) -> DataOwner:
    """Return the image's number and UUID, with the zones that hold and that wrote its data under `key`."""
    place = next(location for location in image["locations"] if location["key"] == key)
    placed_by = place.get("placed_by")
    return {"number": image["number"], "uuid": image["uuid"], "zone": place["zone"], "placed_by": placed_by}


def _tombstone(view: View, number: int) -> Tombstone | None:
    value = view.get(tombstone_key(number))
    return None if value is None else unpack(value)


def scan_by_number(view: View, after_number: int, limit: int, wanted: Matches | None = None) -> Scan:
    """Return the scan for a page of up to `limit` images with numbers above `after_number`.

    `wanted` filters the images. The page may be short, even empty, before the end: it checks at most SCAN_ROWS_MAX.
    """
    rows = view.scan(image_key(after_number + 1), prefix_end(IMAGES))
    candidates = ((int.from_bytes(key[len(IMAGES) :]), row) for key, row in rows)
    return Scan(candidates, limit if wanted is None else SCAN_ROWS_MAX, wanted)


def state_chunk(view: View, after_number: int, limit: int) -> tuple[list[Image], int | None]:
    """Return up to `limit` images with numbers above `after_number`, and the next `after_number` or None."""
    return scan_by_number(view, after_number, limit).page(limit)


# -- the state as a whole -----------------------------------------------------------------------------------------


def level(view: View) -> int:
    """Return the feature level in force."""
    return read_head(view).level


# -- changes ------------------------------------------------------------------------------------------------------


def revision(view: View) -> int:
    """Return the registry-wide revision."""
    return read_revision(view)


def compaction_floor(view: View) -> int:
    """Return the lowest revision in the feed, or the next one if the feed is empty."""
    return read_head(view).floor


def changes_since(view: View, after: int, limit_rows: int, limit_bytes: int) -> list[Change]:
    """Return the changes after a revision: at most `limit_rows`, and none after `limit_bytes` are reached."""
    changes: list[Change] = []
    size = 0
    for _, value in view.scan(change_key(after + 1), prefix_end(change_key(0)[:1])):
        if len(changes) >= limit_rows or size >= limit_bytes:
            break
        changes.append(unpack_row(value))
        size += len(value)
    return changes


def first_change_since(view: View, time_us: int) -> int:
    """Return the revision of the first change at `time_us` or later, or the next revision if there is none.

    It uses a binary search, since times rise with the revision, except where a leader's clock was wrong: around such
    changes the result may be too low or too high.
    """
    low = compaction_floor(view)
    high = revision(view) + 1
    while low < high:
        middle = (low + high) // 2
        changes = changes_since(view, middle - 1, 1, 1)
        if changes and changes[0]["time"] < time_us:
            low = middle + 1
        else:
            high = middle
    return low


# -- zones and sessions -------------------------------------------------------------------------------------------


def zones(view: View) -> dict[str, Zone]:
    """Return all zones by name."""
    return {row["zone"]: row for row in _rows(view, ZONES)}


def get_zone(view: View, zone: str) -> Zone | None:
    """Return a zone, or None."""
    value = view.get(zone_key(zone))
    return None if value is None else unpack(value)


def is_retired(view: View, zone: str) -> bool:
    """Return whether the retirement of a zone has begun."""
    row = view.get(zone_key(zone))
    return row is not None and is_row_of_retired(row)


def is_row_of_retired(row: bytes) -> bool:
    """Return whether a zone's packed row is that of a retired zone."""
    return b"retired" in row and "retired" in unpack_row(row)  # few rows need decoding


def retired_zones(view: View) -> int:
    """Return the number of retired zones."""
    row = view.get(RETIRED_ZONES)
    return 0 if row is None else int(unpack_row(row))


def zones_in_use(view: View) -> int:
    """Return the number of zones that count against `ZONES_MAX`."""
    return read_shared_head(view).zones - retired_zones(view)


def list_zones(view: View, after: str | None, limit: int) -> tuple[list[Zone], str | None]:
    """Return a page of zones by name, and the next `after`, or None at the end."""
    return _page(view, ZONES, None if after is None else zone_key(after), limit, "zone")


def list_sessions(view: View, after: str | None, limit: int) -> tuple[list[Session], str | None]:
    """Return a page of sessions by UUID, fenced ones included, and the next `after`, or None at the end."""
    return _page(view, SESSIONS, None if after is None else session_key(after), limit, "session")


def get_session(view: View, session: str) -> Session | None:
    """Return a session, or None."""
    value = view.get(session_key(session))
    return None if value is None else unpack(value)


def has_applied(view: View, session: str, sequence: int) -> bool:
    """Return whether a live session has already applied the operation with this sequence number.

    The API uses this to recognise a delayed duplicate of a request. Apply could mistake the duplicate for an operation
    from another gateway database, and fence the session.
    """
    row = get_session(view, session)
    return row is not None and row["fenced"] is None and sequence <= row["last_sequence"]


def lacks_writes(view: View, gateway: str, session: str, epoch: tuple[int, int], acked: int) -> bool:
    """Return whether the registry has lost operations of a session that it acknowledged in the current epoch.

    `acked` is the gateway's last acknowledged sequence number, and `epoch` the number and start time of the epoch of
    that acknowledgement. A gateway's own mistakes can't cause such a loss.
    """
    newest = next(view.scan(EPOCHS, prefix_end(EPOCHS), reverse=True), None)
    epoch_row = {"epoch": 1, "time": 0} if newest is None else unpack(newest[1])
    if not acked or epoch != (epoch_row["epoch"], epoch_row["time"]):
        return False
    session_row = get_session(view, session)
    if session_row is not None:
        return bool(session_row["last_sequence"] < acked)
    stored = view.get(gateway_key(gateway))
    return stored is None or not may_have_had_session(unpack(stored), session)


def may_have_had_session(gateway: Gateway, session: str) -> bool:
    """Return whether a session that is not stored may have been one of this gateway, and was deleted."""
    ended = gateway.get("ended", [])
    return session in ended or gateway["token"] > len(gateway["sessions"]) + len(ended)


def blocks(view: View, *, gateway: str | None = None, after: int = 0, limit: int) -> tuple[list[Block], int | None]:
    """Return a page of ID blocks that start after number `after`, and the next `after`, or None at the end.

    A page may be short, even empty, before the end: one call reads at most SCAN_ROWS_MAX rows.
    """
    page: list[Block] = []
    seen = after
    for scanned, (_, value) in enumerate(view.scan(block_key(after + 1), prefix_end(BLOCKS))):
        if len(page) == limit or scanned == SCAN_ROWS_MAX:
            return page, seen
        block: Block = unpack(value)
        seen = block["first"]
        if gateway in (None, block["gateway"]):
            page.append(block)
    return page, None


def _rows(view: View, prefix: bytes) -> list[Any]:
    return [unpack(value) for _, value in view.scan(prefix, prefix_end(prefix))]


def _page(view: View, prefix: bytes, after: bytes | None, limit: int, name: str) -> tuple[list[Any], str | None]:
    """Return up to `limit` (at least 1) rows of a table after a key, and the last one's name if more rows follow."""
    page: list[Any] = []
    for _, value in view.scan(prefix if after is None else after + b"\x00", prefix_end(prefix)):
        if len(page) == limit:
            return page, str(page[-1][name])
        page.append(unpack(value))
    return page, None


# -- projects -----------------------------------------------------------------------------------------------------


def get_project(view: View, project: str) -> Project:
    """Return a project's usage and quota. An unknown project has no usage and no quota."""
    value = view.get(project_key(project))
    row: Project = new_project(project) if value is None else unpack(value)
    return row


def list_projects(view: View, after: str | None, limit: int) -> tuple[list[Project], str | None]:
    """Return a page of projects that own images or have a quota, by key, and the next `after`, or None at the end."""
    return _page(view, PROJECTS, None if after is None else project_key(after), limit, "project")


# -- metadata definitions -----------------------------------------------------------------------------------------


def get_metadef(view: View, namespace: str) -> Metadef | None:
    """Return a namespace of metadata definitions, or None."""
    value = view.get(metadef_key(namespace))
    return None if value is None else unpack(value)


def list_metadefs(view: View, after: str | None, limit: int) -> tuple[list[Metadef], str | None]:
    """Return a page of namespaces by name, and the next `after`, or None at the end."""
    return _page(view, METADEFS, None if after is None else metadef_key(after), limit, "namespace")


# -- numbers ------------------------------------------------------------------------------------------------------


def numbers_skipped(view: View) -> int:
    """Return how many image numbers were skipped at the starts of all epochs."""
    return sum(row["next_id"] - row["skipped_from"] for row in _rows(view, EPOCHS))


# -- counts -------------------------------------------------------------------------------------------------------


def counts(view: View) -> dict[str, int]:
    """Return the state's counters by name, such as the numbers of images and zones, the next image number and the
    revision.
    """
    head: Head = read_head(view)
    names = (
        "images",
        "tombstones",
        "changes",
        "keys",
        "zones",
        "gateways",
        "sessions",
        "blocks",
        "projects",
        "next_id",
        "revision",
        "floor",
        "time_us",
    )
    counted: dict[str, Any] = {name: getattr(head, name) for name in names}
    return counted
