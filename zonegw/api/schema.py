"""The JSON form of images in the Images API v2, and the schemas that describe it."""

import time
from functools import lru_cache
from operator import itemgetter
from typing import Any, Final

from zonegw.data.store_names import store_name
from zonegw.images.attributes import CONTAINER_FORMATS, DISK_FORMATS, VISIBILITIES
from zonegw.records import Image

# Prefix of the attributes that this gateway adds. They are base properties, which clients don't copy to new images.
RESERVED_PREFIX = "os_glance_"
# Attributes of an image while it is imported, or after an import that failed for a store.
IMPORT_STATE: Final = ("os_glance_importing_to_stores", "os_glance_failed_import")
IMAGE_STATUSES = (
    "queued",
    "saving",
    "active",
    "killed",
    "deleted",
    "uploading",
    "importing",
    "pending_delete",
    "deactivated",
)

_TEXT = {"type": ["null", "string"]}
_UUID = "^([0-9a-fA-F]){8}-([0-9a-fA-F]){4}-([0-9a-fA-F]){4}-([0-9a-fA-F]){4}-([0-9a-fA-F]){12}$"


def read_only(kind: Any, description: str, **more: Any) -> dict[str, Any]:
    return {"type": kind, "readOnly": True, "description": description, **more}


IMAGE_PROPERTIES: dict[str, dict[str, Any]] = {
    "id": {"type": "string", "pattern": _UUID, "description": "An identifier for the image"},
    "name": {**_TEXT, "maxLength": 255, "description": "Descriptive name for the image"},
    "status": read_only("string", "Status of the image", enum=list(IMAGE_STATUSES)),
    "visibility": {"type": "string", "enum": list(VISIBILITIES), "description": "Which projects can find the image"},
    "protected": {"type": "boolean", "description": "If true, the image cannot be deleted"},
    "os_hidden": {"type": "boolean", "description": "If true, lists show the image only with os_hidden=true"},
    "checksum": read_only(["null", "string"], "md5 of the image data", maxLength=32),
    "os_hash_algo": read_only(["null", "string"], "Algorithm of os_hash_value", maxLength=64),
    "os_hash_value": read_only(["null", "string"], "Digest of the image data by os_hash_algo", maxLength=128),
    "owner": {**_TEXT, "maxLength": 255, "description": "Project that owns the image"},
    "size": read_only(["null", "integer"], "Size of the image data in bytes"),
    "virtual_size": read_only(["null", "integer"], "Size of the disk inside the image in bytes"),
    "container_format": {**_TEXT, "enum": [None, *CONTAINER_FORMATS], "description": "Format of the container"},
    "disk_format": {**_TEXT, "enum": [None, *DISK_FORMATS], "description": "Format of the disk"},
    "created_at": read_only("string", "When the image was registered"),
    "updated_at": read_only("string", "When the image was last changed"),
    "tags": {"type": "array", "items": {"type": "string", "maxLength": 255}, "description": "Labels of the image"},
    "direct_url": read_only("string", "URL of the image data, for services"),
    "min_ram": {"type": "integer", "description": "Memory in MB that a server needs to boot the image"},
    "min_disk": {"type": "integer", "description": "Disk in GB that a server needs to boot the image"},
    "self": read_only("string", "Path of the image"),
    "file": read_only("string", "Path of the image data"),
    "stores": read_only("string", "Stores that have the image data, separated by commas"),
    "schema": read_only("string", "Path of the image's schema"),
    "locations": {"type": "array", "items": {"type": "object"}, "description": "Locations of the data, for services"},
    "os_glance_v1_id": read_only(["null", "integer"], "The image number: the integer ID of the Images API v1"),
    "os_glance_home_zone": read_only(["null", "string"], "Zone that can change the image while the registry is away"),
    "os_glance_listed_in": read_only("string", "Zones that list the image, separated by commas; missing: all"),
    "os_glance_predecessor_of": read_only("string", "The newer build that has this name, while its data are missing"),
    "os_glance_importing_to_stores": read_only("string", "Stores to which the data are being imported"),
    "os_glance_failed_import": read_only("string", "Stores for which the last import failed"),
    "os_glance_parked": read_only("boolean", "True if the registry refused the image: only this zone has it"),
}
# Custom properties that have a meaning for OpenStack's services, and that the schema therefore describes.
USUAL_PROPERTIES: dict[str, dict[str, Any]] = {
    name: {**kind, "is_base": False, "description": description}
    for name, kind, description in (
        ("architecture", {"type": "string"}, "Architecture of the operating system"),
        ("os_distro", {"type": "string"}, "Name of the operating system's distribution"),
        ("os_version", {"type": "string"}, "Version of the operating system"),
        ("description", {"type": "string"}, "Description of the image"),
        ("instance_uuid", {"type": "string"}, "Server from which the image was made"),
        ("kernel_id", {"type": ["null", "string"], "pattern": _UUID}, "Image with the kernel of an AMI"),
        ("ramdisk_id", {"type": ["null", "string"], "pattern": _UUID}, "Image with the ramdisk of an AMI"),
    )
}
# Glance stores the import state as properties, so images migrated from it can have properties with these names.
_ATTRIBUTES = IMAGE_PROPERTIES.keys() - IMPORT_STATE
# Names that clients can't set, in addition to all with the reserved prefix. Only a create may choose `id`.
READ_ONLY = frozenset(n for n, p in IMAGE_PROPERTIES.items() if p.get("readOnly")) | {
    "id",
    "locations",
    "location",
    "deleted",
    "deleted_at",
}

MEMBER_PROPERTIES: dict[str, dict[str, Any]] = {
    "member_id": {"type": "string", "description": "Project that the image is shared with"},
    "image_id": {"type": "string", "pattern": _UUID, "description": "The image"},
    "status": {"type": "string", "enum": ["pending", "accepted", "rejected"], "description": "The member's answer"},
    "created_at": {"type": "string", "description": "When the image was shared with the project"},
    "updated_at": {"type": "string", "description": "When the member or its status last changed"},
    "schema": {"type": "string", "readOnly": True, "description": "Path of the schema"},
}


def list_schema(name: str, item_schema: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of a paginated list called `name`, whose items have the schema `item_schema`."""
    return {
        "name": name,
        "properties": {
            name: {"type": "array", "items": item_schema},
            "first": {"type": "string"},
            "next": {"type": "string"},
            "schema": {"type": "string"},
        },
        "links": [
            {"rel": "first", "href": "{first}"},
            {"rel": "next", "href": "{next}"},
            {"rel": "describedby", "href": "{schema}"},
        ],
    }


_IMAGE = {
    "name": "image",
    "properties": {**IMAGE_PROPERTIES, **USUAL_PROPERTIES},
    "additionalProperties": {"type": "string"},
    "links": [
        {"rel": "self", "href": "{self}"},
        {"rel": "enclosure", "href": "{file}"},
        {"rel": "describedby", "href": "{schema}"},
    ],
}
_TASK = {
    "name": "task",
    "properties": {
        "id": {"type": "string", "pattern": _UUID, "description": "An identifier for the task"},
        "type": {"type": "string", "enum": ["import", "api_image_import"], "description": "What the task does"},
        "status": {
            "type": "string",
            "enum": ["pending", "processing", "success", "failure"],
            "description": "Status",
        },
        "input": {"type": ["null", "object"], "description": "What the task works on"},
        "result": {"type": ["null", "object"], "description": "What the task produced"},
        "owner": {"type": "string", "description": "Project that started the task"},
        "message": {"type": "string", "description": "Progress, or the reason of a failure"},
        "expires_at": {"type": ["null", "string"], "description": "When the record is removed"},
        "created_at": {"type": "string", "description": "When the task was started"},
        "updated_at": {"type": "string", "description": "When its status last changed"},
        "self": read_only("string", "Path of the task"),
        "schema": read_only("string", "Path of the schema"),
    },
}
_MEMBER = {"name": "member", "properties": MEMBER_PROPERTIES}
SCHEMAS: dict[str, dict[str, Any]] = {
    "image": _IMAGE,
    "images": list_schema("images", _IMAGE),
    "member": _MEMBER,
    "members": {"name": "members", "properties": list_schema("members", _MEMBER)["properties"]},
    "task": _TASK,
    "tasks": list_schema("tasks", _TASK),
}


def schemas_for(disk_formats: tuple[str, ...], container_formats: tuple[str, ...]) -> dict[str, dict[str, Any]]:
    """Return the API's schemas, extended by the disk and container formats that this zone configures.

    The standard formats stay in them, because clients validate other zones' images against these schemas too.
    """
    properties = IMAGE_PROPERTIES | USUAL_PROPERTIES
    for name, formats in (("disk_format", disk_formats), ("container_format", container_formats)):
        properties[name] = properties[name] | {"enum": [*dict.fromkeys([*properties[name]["enum"], *formats])]}
    image = _IMAGE | {"properties": properties}
    return SCHEMAS | {"image": image, "images": list_schema("images", image)}


def timestamp(microseconds: int) -> str:
    return _format_second(microseconds // 1_000_000)


@lru_cache(64)
def _format_second(second: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))


_AS_STORED = (
    "name",
    "disk_format",
    "container_format",
    "visibility",
    "size",
    "virtual_size",
    "status",
    "checksum",
    "protected",
    "min_ram",
    "min_disk",
    "owner",
    "os_hidden",
    "os_hash_algo",
    "os_hash_value",
)
_as_stored = itemgetter(*_AS_STORED)


def present(image: Image, plain_in: str | None = None) -> dict[str, Any]:
    """Return an image's JSON representation in the Images API v2.

    Custom properties become top-level fields, unless they have the name of an attribute. If `plain_in` names a zone,
    the attributes that Glance lacks are omitted, except where their value is unusual for that zone, such as a different
    home zone.
    """
    uuid = image.get("spelling") or image["uuid"]
    path = f"/v2/images/{uuid}"
    shown: dict[str, Any] = {name: value for name, value in image["properties"].items() if name not in _ATTRIBUTES}
    shown.update(zip(_AS_STORED, _as_stored(image), strict=True))
    shown |= {
        "id": uuid,
        "created_at": timestamp(image["created_at"]),
        "updated_at": timestamp(image["updated_at"]),
        "tags": image["tags"],
        "self": path,
        "file": f"{path}/file",
        "schema": "/v2/schemas/image",
    }
    if plain_in is None:
        shown["os_glance_v1_id"] = image["number"]
    if plain_in is None or image["home_zone"] != plain_in:
        shown["os_glance_home_zone"] = image["home_zone"]
    if "listed_in" in image and plain_in not in image["listed_in"]:
        shown["os_glance_listed_in"] = ",".join(image["listed_in"])
    if plain_in is None or image.get("parked"):
        shown["os_glance_parked"] = bool(image.get("parked"))
    shown |= {name: image[name] for name in IMPORT_STATE if name in image}
    if "os_glance_predecessor_of" in image:
        shown["os_glance_predecessor_of"] = image["os_glance_predecessor_of"]
    if image["locations"]:
        shown["stores"] = ",".join(sorted({store_name(location) for location in image["locations"]}))
    return shown
