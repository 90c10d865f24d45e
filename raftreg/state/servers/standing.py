"""Determines the *standing* of a zone's copy: the registry's evidence on whether the zone may delete it.

The registry or the zone may have been rolled back. So the standing follows from the server's present backups, and not
only from what was recorded at the delete. A missing record of a backup's copy is by itself no reason to delete it.
"""

from __future__ import annotations

from itertools import takewhile

from raftreg.model import recovery_points
from raftreg.state.encoding.image_rows import read_image
from raftreg.state.encoding.tables import View, tombstone_key, unpack, uuid_key
from raftreg.state.history import archived
from raftreg.state.schema import CopyRef, CopyStanding, Image, Location, Standing, Tombstone
from raftreg.state.servers import retained_copies, rows, verdicts


def standing_of(view: View, zone: str, copy: CopyRef) -> CopyStanding:
    """Classify a zone's copy of an image (live, last copy, superseded, …), so that the zone can decide on its
    deletion.
    """
    number, image, tombstone = find(view, copy)
    record = image
    if record is None and number:
        record = retained_copies.get(view, zone, number)
    keys = [location["key"] for location in _in_zone(record, zone)] if record else []
    result: CopyStanding = {"standing": "live", "number": number, "keys": keys, "successors": []}
    if image is not None:
        return result
    if number and retained_copies.is_last(view, zone, number):
        if record and not recovery_points.holders(record):
            result["is_missing"] = True
        return result | {"standing": "last"}
    if (server := copy.get("backup_of")) is None:
        return result | {"standing": "deleted" if number else "unknown"}
    row = rows.read(view, rows.key_of((server["server"], server["project"])))
    order = recovery_points.order({"created_at": 0, **copy, "number": number})
    newer = list(takewhile(lambda backup: recovery_points.order(backup) > order, row.recent(view)))
    was_counted = tombstone is not None and zone in tombstone["holders"]
    is_newest = all(recovery_points.are_siblings(server, image.get("backup_of", {})) for image in newer)
    after = (0, 0) if was_counted and is_newest else order
    if successors := _successors(view, row, zone, after):
        result["successors"] = [[_in_zone(image, zone) for image in point] for point in successors]
        return result | {"standing": "superseded"}
    standing: Standing = "unrecorded"
    if number is None:
        standing = "unknown"
    elif not row.has_data and view.get(rows.UNENDED + row.key) is None:
        standing = "given_up"
    elif has_moved(newer, zone) or (record is not None and zone not in row.last and not _is_wanted(newer, zone)):
        standing = "unneeded"
    return result | {"standing": standing}


def find(view: View, copy: CopyRef) -> tuple[int | None, Image | None, Tombstone | None]:
    """Return the number of the copy's image, and the image or its tombstone; an archived image has neither.

    After a restore the image may have another number, and its UUID may belong to another image.
    """
    if (packed_number := view.get(uuid_key(copy["uuid"]))) is None:
        remains = archived.by_uuid(view, copy["uuid"])
        if remains and copy.get("number", remains.number) == remains.number:
            return remains.number, None, None
        return None, None, None
    number = int.from_bytes(packed_number, "big")
    image = read_image(view, number)
    tombstone = None if image else unpack(view.get(tombstone_key(number)) or b"")
    is_same = copy.get("number", number) == number or copy.get("created_at") == (image or tombstone or {})["created_at"]
    return (number, image, tombstone) if is_same else (None, None, None)


def _successors(view: View, row: rows.Row, zone: str, after: tuple[int, int]) -> list[list[Image]]:
    """Return the server's recovery points later than `after` that a replication rule protects in the zone."""
    copies = [*row.recent(view, copied=True), *rows.intact(view, zone, row.last_in(view, zone))]
    later = [image for image in copies if recovery_points.order(image) > after]
    return verdicts.successors(view, row, later, zone)


def has_moved(newer: list[Image], zone: str) -> bool:
    """Return whether a server's backups are now replicated elsewhere than to `zone`.

    That is so if the rules send none of the `newer` backups to the zone, and these include a fully replicated recovery
    point.
    """
    ruled = (image for image in newer if "replication" in image and image["size"])
    copied = (image for image in ruled if set(image["replication"]["rules"].values()) == {None})
    return not _is_wanted(newer, zone) and bool(recovery_points.complete_points(copied))


def _is_wanted(images: list[Image], zone: str) -> bool:
    return any("replication" in image and image["size"] and zone in image["replication"]["zones"] for image in images)


def _in_zone(image: Image, zone: str) -> list[Location]:
    return [location for location in image["locations"] if location["zone"] == zone]
