"""openstacksdk, online and isolated: programs that manage images with the library."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from tests.harness.clients.driving import Library, Refused
from tests.harness.clients.zone import DATA, unique_name

pytestmark = pytest.mark.slow

FORMATS = {"disk_format": "raw", "container_format": "bare"}


def test_an_image_is_created_shown_changed_and_deleted(sdk: Library, data: Path) -> None:
    name = unique_name("sdk")
    made = sdk.image.create_image(name, filename=str(data), os_distro="debian", **FORMATS)
    image = sdk.image.get_image(made["id"])
    assert (image["status"], image["size"], image["hash_algo"]) == ("active", len(DATA), "sha512")
    assert image["hash_value"] == hashlib.sha512(DATA).hexdigest()
    assert sdk.image.find_image(name)["id"] == made["id"]
    assert sdk.image.update_image(made["id"], min_ram=64, flavour="small")["min_ram"] == 64
    assert sdk.image.get_image(made["id"])["properties"]["flavour"] == "small"
    sdk.image.delete_image(made["id"], ignore_missing=False)
    assert sdk.image.find_image(name) is None


def test_data_that_was_uploaded_before_is_not_uploaded_again(sdk: Library, data: Path) -> None:
    name = unique_name("same")
    first = sdk.image.create_image(name, filename=str(data), validate_checksum=True, **FORMATS)
    assert sdk.image.create_image(name, filename=str(data), validate_checksum=True, **FORMATS)["id"] == first["id"]


def test_lists_take_the_operators_of_the_api(sdk: Library) -> None:
    mark, one, two = unique_name("mark"), unique_name("one"), unique_name("two")
    for name in (one, two):
        sdk.image.create_image(name, allow_duplicates=True, tags=[mark, name], **FORMATS)

    def names(**query: str | int) -> list[str]:
        return [image["name"] for image in sdk.image.images(sort="name:asc", **query)]

    assert names(tag=mark) == [one, two]
    assert names(tag=mark, limit=1) == [one, two]
    assert names(name=f"in:{one},{two}") == [one, two]
    assert names(tag=two) == [two]
    assert names(tag=mark, created_at="gt:2020-01-01T00:00:00Z", status="queued") == [one, two]
    assert names(tag=mark, created_at="lt:2020-01-01T00:00:00Z") == []
    assert names(tag=mark, visibility="private") == []
    with pytest.raises(Refused, match="400"):
        names(name=f"neq:{one}")


def test_schemas_stores_and_import_methods_are_listed(sdk: Library) -> None:
    properties = sdk.image.get_image_schema()["properties"]
    assert {"id", "name", "status", "visibility", "os_hash_value", "stores"} <= set(properties)
    for schema in ("images", "member", "members", "task", "tasks"):
        assert getattr(sdk.image, f"get_{schema}_schema")()["properties"]
    assert "fra" in [store["id"] for store in sdk.image.stores()]
    assert "glance-direct" in sdk.image.get_import_info()["import_methods"]["value"]
    assert all(task["type"] == "api_image_import" for task in sdk.image.tasks())
    assert isinstance(sdk.image.metadef_namespaces(), list)


def test_a_refusal_carries_status_and_sentence(sdk: Library) -> None:
    with pytest.raises(Refused) as refused:
        sdk.image.create_image(unique_name("bad"), allow_duplicates=True, disk_format="floppy", container_format="bare")
    assert refused.value.status == 400
    assert "floppy" in refused.value.message
