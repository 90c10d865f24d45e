"""The glance command with version 2 of the API, online and isolated: all operations on the zone's own images work."""

from __future__ import annotations

import hashlib
import re
from pathlib import Path

import pytest

from tests.harness.clients.driving import Commands, Shell
from tests.harness.clients.zone import DATA, Place, glance_of, soon, unique_name

pytestmark = pytest.mark.slow

FORMATS = ("--disk-format", "raw", "--container-format", "bare")


def create(glance: Commands, name: str, *options: str) -> str:
    """Create an image of that name and return its ID."""
    return glance("image-create", "--name", name, *FORMATS, *options).properties["id"]


def names(glance: Commands, *options: str) -> list[str]:
    return [row["Name"] for row in glance("image-list", *options).rows]


def test_an_image_is_created_with_its_data_from_a_file_and_comes_back_byte_for_byte(
    glance: Commands, data: Path, tmp_path: Path
) -> None:
    made = glance("image-create", "--name", unique_name("file"), *FORMATS, "--file", str(data)).properties
    assert (made["status"], made["size"], made["visibility"]) == ("active", str(len(DATA)), "shared")
    assert made["checksum"] == hashlib.md5(DATA).hexdigest()
    assert made["os_hash_value"] == hashlib.sha512(DATA).hexdigest()
    copy = tmp_path / "copy"
    glance("image-download", made["id"], "--file", str(copy))
    assert copy.read_bytes() == DATA


def test_data_comes_from_standard_input_as_well(glance: Commands, data: Path, tmp_path: Path) -> None:
    image = glance("image-create", "--name", unique_name("stdin"), *FORMATS, stdin=data).properties
    assert image["size"] == str(len(DATA))
    empty = create(glance, unique_name("stdin"))
    glance("image-upload", empty, stdin=data)
    assert glance("image-show", empty).properties["checksum"] == hashlib.md5(DATA).hexdigest()


def test_a_queued_image_takes_its_data_once(glance: Commands, data: Path) -> None:
    image = create(glance, unique_name("queued"))
    assert glance("image-show", image).properties["status"] == "queued"
    glance("image-upload", image, "--file", str(data), "--size", str(len(DATA)))
    assert glance("image-show", image).properties["status"] == "active"
    output = glance.refused("image-upload", image, "--file", str(data))
    assert "Image status transition from active to saving is not allowed" in output


def test_an_image_is_updated_with_attributes_and_properties(glance: Commands) -> None:
    name = unique_name("update")
    image = create(glance, name, "--property", "os_distro=debian", "--property", "flavour=small")
    new = unique_name("updated")
    shown = glance(
        "image-update", image, "--name", new, "--min-ram", "512", "--protected", "True", "--hidden", "True",
        "--property", "os_distro=fedora", "--remove-property", "flavour",
    ).properties  # fmt: skip
    assert (shown["name"], shown["min_ram"], shown["os_distro"]) == (new, "512", "fedora")
    assert (shown["protected"], shown["os_hidden"]) == ("True", "True")
    assert "flavour" not in shown
    assert new not in names(glance)
    assert new in names(glance, "--hidden", "True")


def test_lists_are_filtered(glance: Commands, data: Path, place: Place) -> None:
    mark = unique_name("mark")
    one, two = unique_name("one"), unique_name("two")
    first = create(glance, one, "--property", f"set={mark}", "--tags", "red", "blue", "--file", str(data))
    create(glance, two, "--property", f"set={mark}", "--tags", "red", "--visibility", "private")
    ours = ("--property-filter", f"set={mark}")
    assert names(glance, *ours) == [one, two]
    assert names(glance, *ours, "--tag", "red") == [one, two]
    assert names(glance, *ours, "--tag", "blue") == [one]
    assert names(glance, *ours, "--visibility", "private") == [two]
    assert names(glance, *ours, "--visibility", "shared") == [one]
    assert names(glance, *ours, "--checksum", hashlib.md5(DATA).hexdigest()) == [one]
    assert names(glance, *ours, "--hash", hashlib.sha512(DATA).hexdigest()) == [one]
    assert names(glance, *ours, "--owner", place.alice.project) == [one, two]
    assert names(glance, *ours, "--property-filter", "status=queued") == [two]
    assert names(glance, *ours, "--property-filter", "size_min=1") == [one]
    assert names(glance, "--property-filter", f"name=in:{one},{two}") == [one, two]
    assert names(glance, *ours, "--property-filter", "created_at=lt:2020-01-01T00:00:00Z") == []
    rows = glance("--verbose", "image-list", *ours).rows
    assert [(row["Status"], row["Owner"]) for row in rows] == [("active", "demo"), ("queued", "demo")]
    listed = glance("image-list", *ours, "--include-stores").rows
    assert [row["Stores"] for row in listed if row["ID"] == first] == ["fra"]


def test_pages_follow_each_other_in_the_order_that_was_asked_for(glance: Commands) -> None:
    mark = unique_name("mark")
    made = [unique_name(letter) for letter in "abcde"]
    for name in made:
        create(glance, name, "--property", f"set={mark}")
    ours = ("--property-filter", f"set={mark}")
    assert names(glance, *ours, "--page-size", "2") == made
    assert names(glance, *ours, "--page-size", "2", "--sort", "name:desc") == made[::-1]
    assert names(glance, *ours, "--page-size", "1", "--sort", "status:asc,created_at:asc") == made
    by_keys = ("--sort-key", "status", "--sort-dir", "asc", "--sort-key", "name", "--sort-dir", "desc")
    assert names(glance, *ours, *by_keys) == made[::-1]
    assert names(glance, *ours, "--limit", "3") == made[:3]


def test_discovery_without_a_version_finds_version_2(place: Place, shell: Shell) -> None:
    glance = glance_of(place, shell, place.alice)
    # This command exists in version 2 of the API, not in version 1.
    assert "glance-direct" in glance("import-info").properties["import-methods"]
    assert '"v2.18"' in place.ask("GET", "/versions")[1].decode()


def test_the_features_of_the_service_are_listed(glance: Commands, place: Place) -> None:
    stores = glance("stores-info").stdout
    assert re.search(r'"id": "fra"', stores), stores
    assert {row["Quota"] for row in glance("usage").rows} >= {"image_size_total", "image_count_total"}
    glance("task-list")
    glance("md-namespace-list")
    assert "x-openstack-request-id" in place.ask("GET", "/v2/tasks")[0].headers


def test_an_administrator_manages_the_cache(place: Place, shell: Shell, tmp_path: Path) -> None:
    glance, copy = glance_of(place, shell, place.root), tmp_path / "copy"
    if not place.cut_off:
        glance("cache-queue", place.with_data)
        soon(lambda: {"cached"} == {row["State"] for row in glance("cache-list").rows}, "the image is cached")
        glance("image-download", place.with_data, "--prefer", "ams,fra", "--file", str(copy))
        assert copy.read_bytes() == DATA
        assert [(row["ID"], row["Hits"]) for row in glance("cache-list").rows] == [(place.with_data, "1")]
        glance("cache-delete", place.with_data)
    for command in ("cache-clean", "cache-prune", "cache-clear"):
        glance(command)
    assert glance("cache-list").rows == []
    assert "not authorized" in glance_of(place, shell, place.alice).refused("cache-list")
