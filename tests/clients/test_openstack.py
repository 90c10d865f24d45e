"""The openstack command, online and isolated: images by name and by ID, shared with another project, imported."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.harness.clients.driving import Commands, Shell
from tests.harness.clients.zone import DATA, Place, openstack_of, unique_name

pytestmark = pytest.mark.slow

FORMATS = ("--disk-format", "raw", "--container-format", "bare")


def create(openstack: Commands, name: str, *options: str) -> dict[str, Any]:
    image: dict[str, Any] = openstack("image", "create", *FORMATS, *options, "-f", "json", name).json
    return image


def show(openstack: Commands, name: str) -> dict[str, Any]:
    image: dict[str, Any] = openstack("image", "show", "-f", "json", name).json
    return image


def names(openstack: Commands, *options: str) -> list[str]:
    return [row["Name"] for row in openstack("image", "list", *options, "-f", "json").json]


def test_an_image_is_created_from_a_file_found_by_name_and_by_id_and_saved(
    openstack: Commands, data: Path, tmp_path: Path
) -> None:
    name = unique_name("file")
    made = create(openstack, name, "--file", str(data), "--property", "os_distro=debian", "--tag", "golden")
    by_name = show(openstack, name)
    assert by_name == show(openstack, made["id"])
    assert (by_name["status"], by_name["size"], by_name["tags"]) == ("active", len(DATA), ["golden"])
    properties = by_name["properties"]
    assert properties["os_distro"] == "debian"
    # A property of the client, which it reads when an image of that name is created again.
    assert properties["owner_specified.openstack.object"] == f"images/{name}"
    copy = tmp_path / "copy"
    openstack("image", "save", "--file", str(copy), name)
    assert copy.read_bytes() == DATA


def test_an_image_is_changed_by_name_and_its_properties_and_tags_taken_off(openstack: Commands) -> None:
    name = unique_name("set")
    create(openstack, name, "--property", "flavour=small", "--tag", "old")
    changes = ("--min-ram", "256", "--min-disk", "2", "--os-distro", "fedora", "--property", "hw_disk_bus=scsi")
    openstack("image", "set", *changes, "--tag", "new", "--protected", name)
    image = show(openstack, name)
    assert (image["min_ram"], image["min_disk"], image["protected"]) == (256, 2, True)
    assert image["properties"].items() >= {"os_distro": "fedora", "hw_disk_bus": "scsi", "flavour": "small"}.items()
    assert sorted(image["tags"]) == ["new", "old"]
    assert name in openstack.refused("image", "delete", name)
    openstack("image", "unset", "--property", "flavour", "--tag", "old", name)
    image = show(openstack, name)
    assert "flavour" not in image["properties"]
    assert image["tags"] == ["new"]
    renamed = unique_name("renamed")
    openstack("image", "set", "--name", renamed, "--unprotected", "--private", name)
    assert show(openstack, renamed)["visibility"] == "private"


def test_a_hidden_image_is_found_by_its_name_and_listed_only_when_asked_for(openstack: Commands) -> None:
    name = unique_name("hidden")
    create(openstack, name)
    openstack("image", "set", "--hidden", name)
    assert name not in names(openstack)
    assert name in names(openstack, "--hidden")
    assert show(openstack, name)["properties"]["os_hidden"] is True


def test_an_image_is_shared_accepted_and_taken_back(
    openstack: Commands, place: Place, shell: Shell, identity: str, data: Path, tmp_path: Path
) -> None:
    bob, name = openstack_of(place, shell, place.bob, OS_IDENTITY_ENDPOINT_OVERRIDE=identity), unique_name("shared")
    image = create(openstack, name, "--file", str(data))["id"]
    openstack("image", "add", "project", name, "other")
    rows = openstack("image", "member", "list", image, "-f", "json").json
    assert [(row["Member ID"], row["Status"]) for row in rows] == [("other", "pending")]
    bob("image", "set", "--accept", "--project", "other", image)
    assert names(bob, "--shared") == [name]
    assert bob("image", "member", "get", image, "other", "-f", "json").json["status"] == "accepted"
    bob("image", "save", "--file", str(tmp_path / "copy"), name)
    assert (tmp_path / "copy").read_bytes() == DATA
    openstack("image", "remove", "project", name, "other")
    assert names(bob, "--shared") == []


def test_an_image_is_deactivated_and_activated_by_an_administrator(
    openstack: Commands, place: Place, shell: Shell, data: Path, tmp_path: Path
) -> None:
    root = openstack_of(place, shell, place.root)
    image = create(openstack, unique_name("deactivated"), "--file", str(data))["id"]
    root("image", "set", "--deactivate", image)
    assert show(openstack, image)["status"] == "deactivated"
    openstack.refused("image", "save", "--file", str(tmp_path / "copy"), image)
    root("image", "set", "--activate", image)
    openstack("image", "save", "--file", str(tmp_path / "copy"), image)


def test_images_are_deleted_by_name_together(openstack: Commands) -> None:
    made = [unique_name("delete"), unique_name("delete")]
    for name in made:
        create(openstack, name)
    openstack("image", "delete", *made)
    assert made[0] in openstack.refused("image", "show", made[0])
    assert not set(made) & set(names(openstack))


def test_the_features_of_the_service_are_listed(openstack: Commands) -> None:
    assert "fra" in [row["ID"] for row in openstack("image", "stores", "list", "-f", "json").json]
    (methods,) = openstack("image", "import", "info", "-f", "json").json
    assert "glance-direct" in methods["Value"]
    for listing in (("task", "list"), ("metadef", "namespace", "list")):
        assert isinstance(openstack("image", *listing, "-f", "json").json, list)


def test_metadata_definitions_are_always_read_and_changed_while_the_registry_is_there(
    openstack: Commands, place: Place, shell: Shell
) -> None:
    root = openstack_of(place, shell, place.root)

    def metadef(*words: str, who: Commands = root) -> Any:
        return who("image", "metadef", *words, "-f", "json").json

    if place.cut_off:
        assert "can be read but not changed" in root.refused(
            "image", "metadef", "namespace", "create", unique_name("n")
        )
    else:
        metadef("namespace", "create", "OS::Test", "--public")
        schema = '{"title": "T", "type": "integer"}'
        root("image", "metadef", "property", "create", "--name", "size", "--title", "T", "--type", "integer",
             "--schema", schema, "OS::Test")  # fmt: skip
        metadef("object", "create", "--namespace", "OS::Test", "disk")
        metadef("resource", "type", "association", "create", "OS::Test", "OS::Nova::Flavor")
    assert [row["name"] for row in metadef("property", "list", "OS::Test", who=openstack)] == ["size"]
    assert [row["name"] for row in metadef("object", "list", "OS::Test", who=openstack)] == ["disk"]
    (kind,) = metadef("resource", "type", "association", "list", "OS::Test", who=openstack)
    assert kind["Name"] == "OS::Nova::Flavor"


def test_a_client_without_authentication_discovers_the_version_at_the_root(place: Place, shell: Shell) -> None:
    options = ("--os-auth-type", "none", "--os-endpoint", place.url)
    # The client finds /v2 and sends no token that this zone accepts. It must see that reason, not an empty list.
    assert "401" in Commands(shell, "openstack", options).refused("image", "list")
