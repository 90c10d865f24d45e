"""Import of staged data, of data from the web and copies to other zones, with all three clients, online and
isolated.
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

import pytest

from tests.harness.clients.driving import Commands
from tests.harness.clients.zone import DATA, Place, soon, unique_name

pytestmark = pytest.mark.slow

FORMATS = ("--disk-format", "raw", "--container-format", "bare")
SHA512 = hashlib.sha512(DATA).hexdigest()


def create(glance: Commands, name: str, *options: str) -> str:
    return glance("image-create", "--name", unique_name(name), *FORMATS, *options).properties["id"]


def shown(place: Place, image: str) -> dict[str, Any]:
    document: dict[str, Any] = json.loads(place.ask("GET", f"/v2/images/{image}")[1])
    return document


def becomes_active(place: Place, image: str) -> None:
    """Wait until the image has the right data and the import has left nothing behind."""
    soon(lambda: shown(place, image)["status"] == "active", f"image {image} is active")
    document = shown(place, image)
    assert (document["os_hash_value"], document["stores"]) == (SHA512, "fra")
    assert not document.get("os_glance_importing_to_stores")
    assert not document.get("os_glance_failed_import")


def test_staged_data_is_imported(glance: Commands, place: Place, data: Path) -> None:
    image = create(glance, "staged")
    glance("image-stage", image, "--file", str(data))
    assert glance("image-show", image).properties["status"] == "uploading"
    assert "from uploading to uploading is not allowed" in glance.refused("image-stage", image, "--file", str(data))
    glance("image-import", image, "--import-method", "glance-direct")
    becomes_active(place, image)


def test_an_image_is_created_via_import(glance: Commands, place: Place, data: Path, source: str) -> None:
    staged = glance("image-create-via-import", "--name", unique_name("via"), *FORMATS, "--file", str(data)).properties[
        "id"
    ]
    becomes_active(place, staged)
    from_web = ("--import-method", "web-download", "--uri", f"{source}/image")
    fetched = glance("image-create-via-import", "--name", unique_name("via"), *FORMATS, *from_web).properties["id"]
    becomes_active(place, fetched)


def test_data_at_a_url_are_added_as_a_location(glance: Commands, place: Place, source: str) -> None:
    image = create(glance, "located")
    known = json.dumps({"os_hash_algo": "sha512", "os_hash_value": SHA512})
    glance("add-location", image, "--url", f"{source}/image", "--validation-data", known)
    becomes_active(place, image)


def test_a_failed_import_is_reported_and_can_be_repeated(glance: Commands, place: Place, source: str) -> None:
    image = create(glance, "web")
    glance("image-import", image, "--import-method", "web-download", "--uri", f"{source}/missing")
    soon(lambda: shown(place, image).get("os_glance_failed_import") == "fra", "the failure is told")
    assert shown(place, image)["status"] == "queued"
    assert "failure" in [row["Status"] for row in glance("image-tasks", image).rows]
    glance("image-import", image, "--import-method", "web-download", "--uri", f"{source}/image")
    becomes_active(place, image)


def test_openstackclient_stages_and_imports(openstack: Commands, place: Place, data: Path, source: str) -> None:
    made = [openstack("image", "create", *FORMATS, "-f", "json", unique_name("osc")).json["id"] for _ in range(2)]
    openstack("image", "stage", "--file", str(data), made[0])
    openstack("image", "import", "--method", "glance-direct", made[0])
    openstack("image", "import", "--method", "web-download", "--uri", f"{source}/image", made[1])
    for image in made:
        becomes_active(place, image)
    name = unique_name("osc")
    openstack("image", "create", *FORMATS, "--import", "--file", str(data), name)
    becomes_active(place, openstack("image", "show", "-f", "json", name).json["id"])


def test_data_are_copied_to_another_zone_unless_that_is_cut_off(
    glance: Commands, place: Place, data: Path, tmp_path: Path
) -> None:
    image = create(glance, "copied", "--file", str(data))
    copying = ("image-import", image, "--import-method", "copy-image", "--stores", "ams")
    if place.cut_off:
        assert "zone ams can't be reached" in glance.refused(*copying)
        assert shown(place, image)["stores"] == "fra"
        return
    glance(*copying)
    soon(lambda: set(shown(place, image)["stores"].split(",")) == {"fra", "ams"}, "ams has the data as well")
    assert shown(place, image)["status"] == "active"
    glance("stores-delete", "--store", "ams", image)
    soon(lambda: shown(place, image)["stores"] == "fra", "ams has given them up")


def test_data_go_to_the_store_that_was_chosen_or_nowhere(
    glance: Commands, place: Place, data: Path, tmp_path: Path
) -> None:
    own = create(glance, "own store", "--file", str(data), "--store", "fra")
    assert shown(place, own)["stores"] == "fra"
    image = create(glance, "other store")
    uploading = ("image-upload", image, "--file", str(data), "--store", "ams")
    if place.cut_off:
        assert "zone ams can't be reached" in glance.refused(*uploading)
        assert shown(place, image)["status"] == "queued"
        return
    glance(*uploading)
    assert shown(place, image)["stores"] == "ams"
    glance("image-download", image, "--file", str(tmp_path / "copy"))
    assert (tmp_path / "copy").read_bytes() == DATA


def test_an_unknown_store_is_named(glance: Commands, place: Place, data: Path) -> None:
    image = create(glance, "copied", "--file", str(data))
    body = json.dumps({"method": {"name": "copy-image"}, "stores": ["nowhere"]})
    answer, output = place.ask("POST", f"/v2/images/{image}/import", body=body, Content_Type="application/json")
    assert answer.status == 409
    assert b"nowhere" in output
