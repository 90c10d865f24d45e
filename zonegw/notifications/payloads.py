"""Builds the notification events that Glance would send for a change, as (event type, payload) pairs."""

import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from zonegw.access import server_records
from zonegw.data.store_names import store_name
from zonegw.database.import_job import Job
from zonegw.images import metadefs
from zonegw.records import Image, Metadef

Payload = dict[str, Any]
Described = Iterator[tuple[str, Payload]]

_LIVE = {"deleted": False, "deleted_at": None}
_IMAGE_FIELDS = (
    "name",
    "status",
    "min_disk",
    "min_ram",
    "protected",
    "checksum",
    "owner",
    "disk_format",
    "container_format",
    "size",
    "virtual_size",
    "visibility",
    "properties",
    "tags",
)
_SCHEMA_FIELDS = (
    "type",
    "title",
    "description",
    "default",
    "minimum",
    "maximum",
    "enum",
    "pattern",
    "minLength",
    "maxLength",
    "confidential",
    "items",
    "uniqueItems",
    "minItems",
    "maxItems",
    "additionalItems",
)
# By part of a namespace: the name in events, and the fields.
_PARTS = {
    "resource_type_associations": ("resource_type", ("prefix", "properties_target")),
    "objects": ("object", ("required", "description")),
    "tags": ("tag", ()),
    "properties": ("property", _SCHEMA_FIELDS),
}
_TASK_EVENT_TYPES = {"pending": "task.create", "processing": "task.processing"}


def _time(at_us: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at_us // 1_000_000))


def _times(record: Mapping[str, Any]) -> Payload:
    return {"created_at": _time(record["created_at"]), "updated_at": _time(record["updated_at"]), **_LIVE}


def _deleted(now_us: int) -> Payload:
    return {"deleted": True, "deleted_at": _time(now_us)}


def image_id(image: Image) -> str:
    return image.get("spelling") or image["uuid"]


def image_payload(image: Image) -> Payload:
    shown = {name: image.get(name) for name in _IMAGE_FIELDS}
    shown["properties"] = server_records.without_record(image["properties"])
    return {"id": image_id(image), **shown, "is_public": image["visibility"] == "public", **_times(image)}


def import_state(job: Job | None, reached: Iterable[str] = ()) -> Payload:
    """Return the payload fields that list a running import's remaining and failed stores.

    As in Glance, the stores that the data have just `reached` still count as remaining.
    """
    stores: list[str] = []
    failed: list[str] = []
    if job is not None and not job.done:
        stores = sorted({*reached, *job.stores})
        failed = job.failed
    return {"os_glance_importing_to_stores": stores, "os_glance_failed_import": failed}


def image_events(before: Image | None, after: Image | None, job: Job | None, now_us: int) -> Described:
    """Yield the events for an image's change from `before` to `after`. `job` is the image's latest import, if any."""
    if after is None:
        if before is not None:
            yield "image.delete", image_payload(before) | {"status": "deleted"} | _deleted(now_us)
        return
    payload = image_payload(after)
    stores = _stores(after)
    if before is None:
        yield "image.create", payload
    if reached := stores - _stores(before):
        yield "image.upload", payload | import_state(job, reached)
    if after["status"] == "active" and (before is None or before["status"] == "queued"):
        yield "image.activate", payload
    if before is not None:
        if stores != _stores(before) or any(
            before.get(name) != after.get(name) for name in (*_IMAGE_FIELDS, "os_hidden")
        ):
            yield "image.update", payload
        yield from _member_events(before, after, now_us)


def _stores(image: Image | None) -> set[str]:
    return set() if image is None else set(map(store_name, image["locations"]))


def _member_events(before: Image, after: Image, now_us: int) -> Described:
    old = before["members"]
    new = after["members"]
    for project, member in (old | new).items():
        if old.get(project) != new.get(project):
            payload = {"image_id": image_id(after), "member_id": project, "status": member["status"], **_times(member)}
            if project in new:
                yield f"image.member.{'update' if project in old else 'create'}", payload
            else:
                yield "image.member.delete", payload | _deleted(now_us)


def task_events(job: Job, keep_us: int) -> Described:
    """Yield the `task.*` events for an import job that has just entered its current status."""
    payload = {
        "id": job.id,
        "type": "api_image_import",
        "status": job.status,
        "result": None,
        "owner": job.project,
        "message": None,
        "expires_at": _time(job.updated_us + keep_us if job.done else job.updated_us),
        **_times({"created_at": job.created_us, "updated_at": job.updated_us}),
    }
    yield _TASK_EVENT_TYPES.get(job.status, f"task.{job.status}"), payload
    if job.done:  # Glance sends it last, with the task as it was created
        yield "task.run", payload | {"status": "pending"}


def namespace_events(before: Metadef | None, after: Metadef | None, action: str, now_us: int) -> Described:
    """Yield the events for a change of a namespace of metadata definitions.

    `action` is the policy rule that allowed it.
    """
    latest = after or before
    assert latest is not None
    name = latest["namespace"]
    definition = {"protected": False, **latest["definition"]}
    shown = {
        field: definition.get(field) for field in ("display_name", "protected", "visibility", "owner", "description")
    }
    payload = {"namespace": name, "namespace_old": name, **shown, **_times(latest)}
    if after is None:
        yield "metadef_namespace.delete", payload | _deleted(now_us)
        return
    if before is None or action == "modify_metadef_namespace":
        yield f"metadef_namespace.{'update' if before else 'create'}", payload
    for part in _PARTS:
        old = _items(before, part)
        new = _items(after, part)
        if action not in ("delete_metadef_namespace", "delete_metadef_tags"):
            yield from _item_events(after, part, old, new, action, now_us)
        elif old != new:
            yield f"metadef_namespace.delete_{part}", payload


def _items(metadef: Metadef | None, part: str) -> dict[str, Payload]:
    return {item["name"]: item for item in metadefs.items(metadef["definition"], part)} if metadef else {}


def _item_events(
    metadef: Metadef, part: str, old: dict[str, Payload], new: dict[str, Payload], action: str, now_us: int
) -> Described:
    kind = f"metadef_{_PARTS[part][0]}"
    gone = sorted(old.keys() - new.keys())
    for name, item in new.items():
        if item == old.get(name):
            continue
        if action.startswith("modify"):
            yield f"{kind}.update", _item(metadef, part, item) | {"name_old": gone.pop() if gone else name}
        else:
            yield f"{kind}.create", _item(metadef, part, item)
    for name in gone:
        yield f"{kind}.delete", _item(metadef, part, old[name]) | _deleted(now_us)


def _item(metadef: Metadef, part: str, item: Payload) -> Payload:
    payload = {"namespace": metadef["namespace"], "name": item["name"], "name_old": item["name"]}
    payload |= {field: item.get(field) for field in _PARTS[part][1]}
    if part == "objects":
        schemas = metadefs.items(item, "properties")
        payload["properties"] = [
            {field: schema.get(field) or None for field in ("name", *_SCHEMA_FIELDS)} for schema in schemas
        ]
    return payload | (_LIVE if part == "properties" else _times(metadef))
