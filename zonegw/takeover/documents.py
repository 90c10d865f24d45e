"""Converts JSON documents of the Images API to records of the registry, and compares such documents."""

import hashlib
from collections.abc import Collection
from datetime import UTC, datetime
from typing import Any

import orjson

Document = dict[str, Any]

WITH_DATA = ("active", "deactivated")
TIMES = ("created_at", "updated_at")
SETTABLE = (
    "name",
    "owner",
    "visibility",
    "disk_format",
    "container_format",
    "min_disk",
    "min_ram",
    "protected",
    "os_hidden",
)
UNDER_WAY = ("saving", "uploading", "importing")
HASHES = ("checksum", "os_hash_value")
OF_DATA = ("size", "virtual_size", "checksum", "os_hash_algo", "os_hash_value")
# Keys that describe the service, its stores or its running imports, and not the image.
_SERVICE_KEYS = {
    "self",
    "file",
    "schema",
    "stores",
    "locations",
    "direct_url",
    "os_glance_import_task",
    "os_glance_stage_host",
    "os_glance_v1_id",
    "os_glance_home_zone",
    "os_glance_parked",
    "os_glance_listed_in",
}
_NO_PROPERTIES = _SERVICE_KEYS | {"id", "status", "tags", *TIMES, *SETTABLE, *OF_DATA}
# Imported, but not compared: a copy between stores changes them here.
_IMPORT_STATE_KEYS = ("os_glance_importing_to_stores", "os_glance_failed_import")
# What an older Glance lacks, or has as null.
_DEFAULTS = {"min_disk": 0, "min_ram": 0, "protected": False, "os_hidden": False}
_SHOWN_CHARS_MAX = 60


def properties_of(image: Document) -> Document:
    """Return the custom properties of an image document.

    A null becomes an empty string, as in newer releases of Glance.
    """
    return {name: "" if value is None else value for name, value in image.items() if name not in _NO_PROPERTIES}


def _attributes(image: Document) -> Document:
    names = ("status", *SETTABLE, *OF_DATA)
    return {name: _DEFAULTS.get(name) if image.get(name) is None else image[name] for name in names}


def record_of(image: Document, members: list[Document]) -> Document:
    """Convert Glance's image and its members to a record for the registry, without locations."""
    return {
        "uuid": image["id"],
        **_attributes(image),
        **_times(image),
        "tags": sorted(image["tags"]),
        "properties": properties_of(image),
        "members": {member["member_id"]: {"status": member["status"], **_times(member)} for member in members},
    }


def unhashed(image: Document) -> Document:
    return image | dict.fromkeys((*HASHES, "os_hash_algo"))


def without_wrong_hashes(image: Document, here: Document) -> Document:
    """Return Glance's image without its hashes if an operator has declared those wrong.

    `here` is the gateway's description of the image.
    """
    return unhashed(image) if here.get("wrong_hashes") == [image.get(name) for name in HASHES] else image


def updated_us(image: Document) -> int:
    return _times(image)["updated_at"]


def _times(document: Document) -> dict[str, int]:
    moments = {name: datetime.fromisoformat(document[name] or document["created_at"]) for name in TIMES}
    return {
        name: int(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()) * 1_000_000
        for name, moment in moments.items()
    }


def mark_of(record: Document) -> str:
    """Return the image's mark: its creation time in Glance and a digest of its whole record.

    The registry stores the mark, so that a later import or export can detect changes in Glance.
    """
    digest = hashlib.sha256(orjson.dumps(record, option=orjson.OPT_SORT_KEYS)).hexdigest()
    return f"{record['created_at']}.{digest[:24]}"


def is_marked(image: Document, mark: str) -> bool:
    """Return whether `mark`, the fingerprint from an earlier import or export, was taken of this Glance's image.

    Only the creation time is compared. It stays when the image changes, but differs for a copy in another Glance.
    """
    return mark.startswith(f"{_times(image)['created_at']}.")


def fields_of(image: Document, members: list[Document], without: Collection[str] = ()) -> Document:
    """Flatten an image and its members into the fields to compare, keyed by the names that reports use."""
    fields = {**_attributes(image), **{name: image[name] for name in ("id", *TIMES)}, "tags": sorted(image["tags"])}
    fields |= {
        f"property {name}": value for name, value in properties_of(image).items() if name not in _IMPORT_STATE_KEYS
    }
    for member in members:
        fields[f"member {member['member_id']}"] = " ".join(
            member[name] for name in ("status", *TIMES) if name not in without
        )
    return {name: value for name, value in fields.items() if name not in without}


def differences(in_glance: Document, here: Document) -> list[str]:
    """Describe each field that differs between Glance's image and this zone's, given two results of `fields_of`.

    Sizes and hashes that Glance lacks are ignored, because this zone measures them itself.
    """
    lacking = {name for name in OF_DATA if not in_glance.get(name)}
    if "os_hash_value" in lacking:
        lacking.add("os_hash_algo")
    return [
        f"{name} is {in_glance.get(name)!r:.{_SHOWN_CHARS_MAX}} in Glance, {here.get(name)!r:.{_SHOWN_CHARS_MAX}} here"
        for name in sorted({*in_glance, *here} - lacking)
        if in_glance.get(name) != here.get(name)
    ]


def definition_of(namespace: Document) -> Document:
    """Normalize a namespace of metadata definitions: drop the fields that the API adds, and sort its lists by name."""
    definition = _without_api_fields(namespace)
    for part in definition.keys() & {"objects", "tags", "resource_type_associations"}:
        definition[part] = sorted(map(_without_api_fields, definition[part]), key=lambda item: item["name"])
    return definition


def _without_api_fields(document: Document) -> Document:
    added = ("namespace", "self", "schema", *TIMES)
    return {name: value for name, value in document.items() if name not in added and value is not None}
