"""Every field, parameter, header, body and response in the generated API reference has a description."""

import re

import pytest

from ops.docs import openapi

pytestmark = pytest.mark.slow

# These schemas describe only the form of a value, so a field that uses one needs its own description.
FORMS = {
    "raftreg": ("Bytes", "Cursor", "Identifier", "MetadefName", "Revision", "SomeZones", "TimeUs", "Uuid"),
    "zonegw": ("Bytes", "Count", "Md5", "Minimum", "Name", "Project", "Tag", "Time", "Truth", "Used", "Uuid", "V1Time"),
}


def undescribed(api):
    """Return the heading and name of each table row, request body and response that the page doesn't describe."""
    found = []
    heading = None
    for line in "\n".join(openapi.page(api)).splitlines():
        if title := re.match(r"#+ (.+?)( \{.*)?$", line):
            heading = title[1]
        elif line.startswith("| `"):
            # A table without any description lacks the third column.
            name, _, *meaning = line[2:-2].split(" | ")
            if not any(meaning):
                found.append((heading, name.strip("`")))
        elif label := re.match(r"\*\*(.+?):\*\*  ", line):
            found.append((heading, label[1]))
    return found


@pytest.mark.parametrize("program", FORMS)
def test_every_row_has_a_description(program):
    api = openapi.document(program)
    for name in FORMS[program]:
        del api["components"]["schemas"][name]["description"]
    assert undescribed(api) == []


@pytest.mark.parametrize("program", FORMS)
def test_every_component_has_a_description(program):
    for section, components in openapi.document(program)["components"].items():
        assert [name for name, component in components.items() if not component.get("description")] == [], section


@pytest.mark.parametrize(
    ("keys", "row"),
    [
        ("components schemas Block properties sealed", ("Block", "sealed")),
        ("components schemas IdsRequest properties count", ("IdsRequest", "count")),
        ("components schemas Term", ("Overview", "peers[].status.term")),
        ("components schemas IdsRequest", ("POST /registry/v1/ids", "Request body")),
        ("components parameters Owner", ("GET /registry/v1/images", "owner")),
        ("components headers Retry-After", ("Response headers", "Retry-After")),
        ("paths /livez get responses 200", ("GET /livez", "200")),
    ],
)
def test_a_missing_description_is_found(keys, row):
    api = openapi.document("raftreg")
    node = api
    for key in keys.split():
        node = node[key]
    del node["description"]
    assert row in undescribed(api)


def test_a_field_shows_the_nearest_description_and_the_type_behind_its_references():
    api = openapi.document("raftreg")
    alias = {"$ref": "#/components/schemas/Alias"}
    api["components"]["schemas"] |= {
        "Base": {"type": ["integer", "null"], "description": "Shared."},
        "Alias": {"$ref": "#/components/schemas/Base"},
        "Example": {"type": "object", "properties": {"plain": alias, "special": alias | {"description": "Own."}}},
    }
    lines = "\n".join(openapi.page(api)).splitlines()
    assert "| `plain` | [Alias](#schemas-Alias) (integer or null) | Shared. |" in lines
    assert "| `special` | [Alias](#schemas-Alias) (integer or null) | Own. |" in lines
