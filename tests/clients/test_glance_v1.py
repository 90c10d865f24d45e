"""Clients that use version 1 of the API, with integer IDs, online and isolated."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from tests.harness.clients.driving import Commands, Libraries, Library, Shell
from tests.harness.clients.zone import DATA, Place, glance_of, openstack_of, unique_name

pytestmark = pytest.mark.slow

FORMATS = ("--disk-format", "raw", "--container-format", "bare")
VERSION_1 = ("--os-image-api-version", "1")


@pytest.fixture
def glance(place: Place, shell: Shell) -> Commands:
    """The glance command for alice, with version 1."""
    return glance_of(place, shell, place.alice, *VERSION_1)


def create(glance: Commands, name: str, *options: str) -> str:
    """Create an image of that name and return its number."""
    number = glance("image-create", "--name", name, *FORMATS, *options).properties["id"]
    assert number.isdigit()
    return number


def names(glance: Commands, *options: str) -> list[str]:
    return [row["Name"] for row in glance("image-list", *options).rows]


def test_an_image_is_created_from_a_file_and_shown_by_number_and_by_name(
    glance: Commands, data: Path, tmp_path: Path
) -> None:
    name = unique_name("v1")
    made = glance("image-create", "--name", name, *FORMATS, "--file", str(data), "--property", "os_distro=x").properties
    assert (made["status"], made["size"], made["is_public"]) == ("active", str(len(DATA)), "False")
    assert made["checksum"] == hashlib.md5(DATA).hexdigest()
    by_number, by_name = glance("image-show", made["id"]).properties, glance("image-show", name).properties
    assert by_number == by_name
    assert by_number["Property 'os_distro'"] == "x"
    glance("image-download", made["id"], "--file", str(tmp_path / "copy"))
    assert (tmp_path / "copy").read_bytes() == DATA


def test_it_is_the_same_image_in_the_second_version(glance: Commands, library: Library, data: Path) -> None:
    number = create(glance, unique_name("both"), "--file", str(data), "--property", "flavour=small")
    uuid = glance("image-show", number).properties["Property 'os_glance_uuid'"]
    image = library.images.get(uuid)
    assert (image["flavour"], image["visibility"]) == ("small", "shared")
    library.images.update(uuid, flavour="large")
    assert glance("image-show", number).properties["Property 'flavour'"] == "large"
    glance("image-delete", number)
    assert uuid not in [found["id"] for found in library.images.list()]


def test_data_comes_from_standard_input_and_later(glance: Commands, data: Path) -> None:
    image = glance("image-create", "--name", unique_name("stdin"), *FORMATS, stdin=data).properties
    assert image["size"] == str(len(DATA))
    number = create(glance, unique_name("queued"))
    assert glance("image-show", number).properties["status"] == "queued"
    assert glance("image-update", number, "--file", str(data)).properties["status"] == "active"
    output = glance.refused("image-update", number, "--file", str(data))
    assert "active" in output


def test_properties_stay_unless_they_are_purged(glance: Commands) -> None:
    number = create(glance, unique_name("properties"), "--property", "a=1", "--property", "b=2")
    kept = glance("image-update", number, "--property", "a=3", "--min-ram", "64").properties
    assert (kept["Property 'a'"], kept["Property 'b'"], kept["min_ram"]) == ("3", "2", "64")
    purged = glance("image-update", number, "--property", "a=4", "--purge-props").properties
    assert purged["Property 'a'"] == "4"
    assert "Property 'b'" not in purged


def test_lists_are_filtered_sorted_and_paged(glance: Commands, data: Path) -> None:
    mark = unique_name("mark")
    one, two, three = unique_name("a"), unique_name("b"), unique_name("c")
    create(glance, one, "--property", f"set={mark}", "--file", str(data))
    create(glance, two, "--property", f"set={mark}")
    create(glance, three, "--property", f"set={mark}", "--min-disk", "3")
    ours = ("--property-filter", f"set={mark}")
    assert names(glance, *ours) == [one, two, three]
    assert names(glance, *ours, "--page-size", "1", "--sort-dir", "desc") == [three, two, one]
    assert names(glance, *ours, "--sort-key", "id", "--page-size", "2") == [one, two, three]
    assert names(glance, *ours, "--status", "queued") == [two, three]
    assert names(glance, *ours, "--size-min", "1") == [one]
    assert names(glance, *ours, "--status", "active", "--size-max", str(len(DATA))) == [one]
    assert names(glance, *ours, "--status", "active", "--size-max", "1") == []
    assert names(glance, "--name", two) == [two]
    assert names(glance, *ours, "--disk-format", "qcow2") == []
    assert names(glance, *ours, "--owner", "demo") == [one, two, three]
    assert names(glance, *ours, "--changes-since", "2020-01-01T00:00:00") == [one, two, three]


def test_both_versions_are_discovered_and_the_second_is_chosen(place: Place, shell: Shell) -> None:
    assert '"v1.1"' in place.ask("GET", "/versions")[1].decode()
    # This command exists only in version 2.
    glance_of(place, shell, place.alice)("stores-info")


def test_numbers_are_listed_by_openstackclient_and_the_sdk(
    glance: Commands, place: Place, shell: Shell, libraries: Libraries, data: Path
) -> None:
    name = unique_name("listed")
    number = create(glance, name, "--file", str(data))
    openstack = openstack_of(place, shell, place.alice, version="1")
    rows = openstack("image", "list", "-f", "json").json
    assert [(str(row["ID"]), row["Status"]) for row in rows if row["Name"] == name] == [(number, "active")]
    images = libraries.sdk(place.url, place.alice.token, version="1").image.images()
    assert [image["checksum"] for image in images if image["name"] == name] == [hashlib.md5(DATA).hexdigest()]


def test_the_library_of_a_service_finds_updates_and_deletes_by_number(
    place: Place, libraries: Libraries, data: Path
) -> None:
    library = libraries.glanceclient(place.url, place.alice.token, version="1")
    made = library.images.create(name=unique_name("library"), disk_format="raw", container_format="bare", data=data)
    assert isinstance(made["id"], int) or made["id"].isdigit()
    assert library.images.data(made["id"]) == DATA
    assert library.images.update(made["id"], min_ram=32)["min_ram"] == 32
    assert made["id"] in [image["id"] for image in library.images.list()]
    library.images.delete(made["id"])
    assert made["id"] not in [image["id"] for image in library.images.list()]
