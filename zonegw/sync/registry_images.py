"""Validates images and results from the registry, and decides what stays visible of an image that can't be processed.

All readers of the catalogue rely on this schema, so a single invalid image would break lists and background work for
all tenants. Fields that this release does not know are allowed.

`Image` can't serve as the schema. It has no bounds, and it checks more of the optional records, so it would accept
and refuse other images. Validating against it is also slower.
"""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from zonegw.records import Image

# LMDB keys and SQL clients hold 63 bits. Later times than the year 9999 can't be shown.
Whole = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Time = Annotated[int, Meta(ge=0, lt=253_402_300_800_000_000)]
Uuid = Annotated[str, Meta(pattern="^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$")]


class _Member(msgspec.Struct):
    status: Literal["pending", "accepted", "rejected"]
    can_share: bool
    created_at: Time
    updated_at: Time


class _Location(msgspec.Struct):
    zone: str | None
    store: str
    key: str
    size: Whole | None
    md5: str | None
    sha512: str | None
    status: Literal["active", "pending", "deleted"]


class _Replica(msgspec.Struct):
    store: str = ""
    or_stores: list[str | None] = []
    keep_s: Annotated[int, Meta(ge=0, le=2**32)] = 0


class _Replication(msgspec.Struct):
    zones: dict[str, _Replica]
    origin: str | None = None


class _Access(msgspec.Struct):
    """The fields of an image that determine who may see it."""

    owner: str | None
    visibility: Literal["private", "shared", "community", "public"]
    members: dict[str, _Member]


class _Image(_Access):
    version: Whole
    number: Whole
    uuid: Uuid
    revision: Whole
    home_zone: str | None
    name: str | None
    status: Literal["queued", "saving", "active", "deactivated", "uploading", "importing", "killed"]
    disk_format: str | None
    container_format: str | None
    min_disk: Whole
    min_ram: Whole
    size: Whole | None
    virtual_size: Whole | None
    checksum: str | None
    os_hash_algo: str | None
    os_hash_value: str | None
    protected: bool
    os_hidden: bool
    created_at: Time
    updated_at: Time
    tags: list[str]
    properties: dict[str, str]
    locations: list[_Location]
    attribute_versions: dict[str, Whole]
    nonce: Whole = 0
    listed_in: list[str] = []
    spelling: Annotated[str, Meta(pattern="^[0-9a-fA-F-]{36}$")] = ""
    imported: dict[str, str] = {}
    ownerless: bool = False
    without_data: bool = False
    changed_here: bool = False
    epoch_version: Whole = 0
    resent: dict[str, Whole] = {}
    backup_of: dict[str, str | None] = {}
    replication: _Replication | msgspec.UnsetType = msgspec.UNSET


class _Refusal(msgspec.Struct):
    code: str
    message: str
    number: Whole | None = None
    revision: Whole | None = None


class _Applied(msgspec.Struct):
    revision: Whole
    number: Whole | None = None
    version: Whole | None = None


class _Outcome(msgspec.Struct):
    ok: _Applied | None = None
    error: _Refusal | None = None


class _Taken(msgspec.Struct):
    result: _Outcome


class _Result(msgspec.Struct):
    ok: _Taken | None = None
    error: _Refusal | None = None


def check(image: Any) -> None:
    """Validate an image from the registry, and raise msgspec.ValidationError if it doesn't match the schema."""
    msgspec.convert(image, _Image)


def is_valid(image: Any) -> bool:
    return _fits(image, _Image)


def is_result(result: Any) -> bool:
    """Return whether `result` is a valid `OperationResult`. An image in it is not validated."""
    return (
        _fits(result, _Result)
        and _is_ok_or_error(result)
        and ("error" in result or _is_ok_or_error(result["ok"]["result"]))
    )


def _is_ok_or_error(result: dict[str, Any]) -> bool:
    return (result.get("ok") is None) != (result.get("error") is None)


def _fits(record: Any, form: Any) -> bool:
    try:
        msgspec.convert(record, form)
    except msgspec.ValidationError:
        return False
    return True


def restricted(known: Image, record: Any, revision: int) -> Image:
    """Return an image's last good version, `known`, with the access rights of its unprocessable new version, `record`.

    If these rights can't be read either, only administrators see the image. An image that may have been deactivated
    counts as deactivated.
    """
    fields = record if isinstance(record, dict) else {}
    version = max(known["version"], fields["version"] if _fits(fields.get("version"), Whole) else 0)
    # All attributes count as changed, so that no update overwrites a change that its client has not seen.
    image: Image = known | {"revision": revision, "version": version, "attribute_versions": {"*": version}}
    image.pop("ownerless", None)
    if _fits(fields, _Access):
        image |= {"owner": record["owner"], "visibility": record["visibility"], "members": record["members"]}
    else:
        image |= {"owner": None, "visibility": "private", "members": {}}
    if known["status"] == "active" and fields.get("status") != "active":
        image |= {"status": "deactivated"}
    return image
