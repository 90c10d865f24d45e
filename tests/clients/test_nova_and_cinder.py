"""The image operations of Nova and Cinder, through the client library that they use, online and isolated."""

from __future__ import annotations

import hashlib
import json
import uuid
from pathlib import Path
from typing import Any

import pytest

from tests.harness.clients.driving import Library
from tests.harness.clients.zone import DATA, Place, soon, unique_name

pytestmark = pytest.mark.slow

# Secrets and signatures must be returned unchanged, whatever they contain.
SIGNATURE = {
    "img_signature": "k6/+Zm9v==\n",
    "img_signature_hash_method": "SHA-256",
    "img_signature_key_type": "RSA-PSS",
    "img_signature_certificate_uuid": "b3d5a1f4-9d21-4c6e-8f52-0a8e6f5d7c11",
}
ENCRYPTED = {
    "cinder_encryption_key_id": "81b0a9d8-50b1-4f3c-a5b5-9c3c3e6c2a10",
    "cinder_encryption_key_deletion_policy": "on_image_deletion",
    "description": 'ünïcode, "quotes", {braces} and   blanks ',
}


def image_with_data(library: Library, data: Path, name: str, **properties: Any) -> dict[str, Any]:
    image = library.images.create(
        name=unique_name(name), disk_format="raw", container_format="bare", visibility="private", **properties
    )
    library.images.upload(image["id"], data)
    made: dict[str, Any] = library.images.get(image["id"])
    return made


def inherited(place: Place, base: dict[str, Any]) -> dict[str, Any]:
    """The properties that Nova copies from a base image to the snapshots of an instance: all that are no base
    properties of the schema.
    """
    described = json.loads(place.ask("GET", "/v2/schemas/image")[1])["properties"]
    named = {name for name, kind in described.items() if kind.get("is_base", True)}
    return {name: value for name, value in base.items() if name not in named}


def test_an_instance_is_booted_from_an_image_and_snapshotted(place: Place, library: Library, data: Path) -> None:
    base = image_with_data(
        library, data, "base", hw_disk_bus="virtio", os_distro="debian", min_ram=256, kernel_id=str(uuid.uuid4())
    )
    # Boot: the data must match the hash of the image.
    fetched = library.images.data(base["id"])
    assert hashlib.new(base["os_hash_algo"], fetched).hexdigest() == base["os_hash_value"]
    nova = {
        "image_type": "snapshot", "base_image_ref": base["id"], "instance_uuid": str(uuid.uuid4()),
        "user_id": "demo", "image_location": "snapshot", "image_state": "available", "owner_id": "demo",
        "boot_roles": "member,reader",
    }  # fmt: skip
    made = library.images.create(
        name=unique_name("snapshot"), disk_format="raw", container_format="bare", visibility="private",
        min_ram=base["min_ram"], **inherited(place, base), **nova,
    )  # fmt: skip
    assert made["status"] == "queued"
    library.images.upload(made["id"], data)
    soon(lambda: library.images.get(made["id"])["status"] == "active", "the instance snapshot is active")
    snapshot = library.images.get(made["id"])
    assert {name: snapshot[name] for name in nova} == nova
    assert (snapshot["hw_disk_bus"], snapshot["os_distro"]) == ("virtio", "debian")
    assert snapshot["kernel_id"] == base["kernel_id"]
    assert snapshot["checksum"] == hashlib.md5(DATA).hexdigest()
    listed = library.images.list(filters={"instance_uuid": nova["instance_uuid"], "image_type": "snapshot"})
    assert [image["id"] for image in listed] == [made["id"]]


def test_a_volume_is_uploaded_to_an_image(library: Library, data: Path) -> None:
    # Cinder creates the image, returns its ID to the user, and uploads once it has read the volume. It leaves out a
    # signature (`GLANCE_RESERVED_NAMESPACES` in cinder/image/image_utils.py).
    image = library.images.create(
        name=unique_name("volume"), disk_format="raw", container_format="bare", visibility="private", **ENCRYPTED
    )
    changed = library.images.update(image["id"], cinder_encryption_key_id=ENCRYPTED["cinder_encryption_key_id"])
    assert changed["status"] == "queued"
    library.images.upload(image["id"], data)
    shown = library.images.get(image["id"])
    assert {name: shown[name] for name in ENCRYPTED} == ENCRYPTED
    assert (shown["status"], shown["size"]) == ("active", len(DATA))
    assert shown["os_hash_value"] == hashlib.sha512(DATA).hexdigest()


def test_a_property_that_is_set_for_the_copy_replaces_the_old_one(library: Library, data: Path) -> None:
    image = image_with_data(library, data, "rekeyed", **ENCRYPTED)
    signed = library.images.update(image["id"], **SIGNATURE)
    assert {name: signed[name] for name in SIGNATURE} == SIGNATURE
    key = str(uuid.uuid4())
    library.images.update(image["id"], remove_props=["img_signature"], cinder_encryption_key_id=key)
    shown = library.images.get(image["id"])
    assert shown["cinder_encryption_key_id"] == key
    assert "img_signature" not in shown
    assert shown["description"] == ENCRYPTED["description"]
