"""The generated schemas of the registry's OpenAPI document: they are current, and keep what the last release stated."""

from __future__ import annotations

import json
import subprocess
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NotRequired, Required, TypedDict, get_args

import msgspec
import pytest

from chaos.checkout import ROOT
from ops.docs import schemas
from ops.docs.json_schema import Converter
from ops.soak.releases import PREVIOUS
from raftreg.model.api_schema import Count, Schema
from raftreg.protocol import feed_messages
from tests.harness.openapi_document import Document, walk

TEXT = schemas.FILE.read_text(encoding="utf-8")


def test_the_check_finds_an_outdated_document_and_changes_nothing(monkeypatch, capsys):
    assert schemas.main(["--check"]) == 0
    monkeypatch.setitem(schemas.GATEWAY_TYPES, "New", Base)
    for _ in range(2):
        assert schemas.main(["--check"]) == 1
        assert "zonegw/api/openapi.json is outdated" in capsys.readouterr().out


def test_the_flat_schema_of_a_change_has_the_fields_of_all_kinds():
    fields = {name for kind in get_args(feed_messages.Changed) for name in kind.__annotations__}
    # The changefeed filters by `before`, and doesn't send it.
    assert set(json.loads(TEXT)["components"]["schemas"]["Change"]["properties"]) == fields - {"before"}


# -- the generator ------------------------------------------------------------------------------------------------


class Base(TypedDict):
    inherited: Count
    """An inherited
    field.

    A note for maintainers.
    """


class Loose(TypedDict, total=False):
    """A record without a name."""

    needed: Required[bytes]
    optional: Literal["a", "b"] | None


class Example(Base):
    """An example.

    A note for maintainers.
    """

    inner: NotRequired[Loose]
    """Its own meaning."""
    examples: dict[str, Example | None]
    term: Annotated[int, Schema("Term")]


class Request(msgspec.Struct, forbid_unknown_fields=True):
    source: Annotated[str, msgspec.Meta(max_length=3, pattern=r"\Aa\Z")] = msgspec.field(name="from")
    items: Annotated[list[Any], Schema(items=Count, maxItems=2)] | None = None


@dataclass
class Figures:
    ratio: float | None = None


def reference(name):
    return {"$ref": f"#/components/schemas/{name}"}


def component(hint):
    return Converter({"Example": hint}, {"Term": {"type": "integer"}}).component("Example")


def test_a_typed_dict_gives_its_fields_with_the_first_paragraphs_of_their_docstrings():
    assert component(Example) == {
        "type": "object",
        "description": "An example.",
        "required": ["inherited", "examples", "term"],
        "properties": {
            "inherited": {"type": "integer", "minimum": 0, "description": "An inherited field."},
            "inner": {
                "type": "object",
                "description": "Its own meaning.",
                "required": ["needed"],
                "properties": {
                    "needed": reference("Bytes"),
                    "optional": {"type": ["string", "null"], "enum": ["a", "b", None]},
                },
            },
            "examples": {"type": "object", "additionalProperties": {"anyOf": [reference("Example"), {"type": "null"}]}},
            "term": reference("Term"),
        },
    }


def test_a_struct_gives_the_bounds_that_msgspec_enforces_and_those_that_are_only_documented():
    assert component(Request) == {
        "type": "object",
        "additionalProperties": False,
        "required": ["from"],
        "properties": {
            "from": {"type": "string", "maxLength": 3, "pattern": "^a$"},
            "items": {"type": ["array", "null"], "items": {"type": "integer", "minimum": 0}, "maxItems": 2},
        },
    }
    assert msgspec.convert({"from": "a", "items": ["x"] * 3}, Request).items == ["x"] * 3


def test_every_field_of_a_dataclass_is_required():
    assert component(Figures)["required"] == ["ratio"]


@pytest.mark.parametrize(
    ("hint", "message"),
    [
        (list[Annotated[str, Schema("Term")]], "has the JSON types"),
        (list[Annotated[int | None, Schema("Term")]], "has the JSON types"),
        (list[Annotated[int, Schema("Turm")]], "has no schema Turm"),
        (set[int], "has no JSON schema"),
    ],
)
def test_a_type_that_cannot_be_described_is_refused(hint, message):
    with pytest.raises(TypeError, match=message):
        component(hint)


def test_adding_and_removing_a_type_changes_nothing_else():
    added = schemas.regenerate(TEXT, {**schemas.TYPES, "Figures": Figures})
    assert json.loads(added)["components"]["schemas"]["Figures"]["required"] == ["ratio"]
    is_restored = schemas.regenerate(added) == TEXT
    assert is_restored


# -- the released document ----------------------------------------------------------------------------------------

NOT_RESTRICTING = {"description", "default", "readOnly", "field", "type", "value"}
"""The keywords of the facts that a request's schema can gain without refusing more."""

CORRECTED = {
    # The changefeed repeats a gateway's actor as it was sent, with its nulls.
    "widened": ("Actor.",),
    # The released registry has refused these values too, by the same types.
    "narrowed": ("HoldingsRequest ", "PrefetchedRequest ", "SelectionRequest.parts", "ZoneFilter.", "ZoneReport."),
    # At the released feature level, these fields of responses were never null.
    "lost": ("Activity.servers type null", "Server.scrubs type null"),
}
"""The places, by prefix, at which the released document was wrong."""


def facts(schema, components, records, path):
    """Yield what a schema states, as (path, keyword, value), whichever references and unions it uses to state it."""
    for keyword, value in schema.items():
        if keyword == "$ref":
            name = value.rpartition("/")[2]
            # The fields of the released `records` are compared under their own names.
            target = components[name]
            if name in records:
                yield path, "field", f"those of {name}"
                target = {key: target[key] for key in ("type", "description", "required") if key in target}
            yield from facts(target, components, records, path)
        elif keyword in ("oneOf", "anyOf"):
            for choice in value:
                yield from facts(choice, components, records, path)
        elif keyword == "properties":
            for name, field in value.items():
                yield path, "field", name
                yield from facts(field, components, records, f"{path}.{name}")
        elif keyword in ("items", "additionalProperties", "propertyNames") and isinstance(value, dict):
            yield from facts(value, components, records, f"{path}/{keyword}")
        elif keyword in ("type", "required"):
            yield from ((path, keyword, item) for item in ([value] if isinstance(value, str) else value))
        elif keyword in ("enum", "const"):
            yield path, "enumerated", True
            yield from ((path, "value", item) for item in (value if keyword == "enum" else [value]))
        elif keyword == "description":
            yield path, keyword, True
        elif keyword != "$comment":
            yield path, keyword, json.dumps(value)


def reachable(api, part):
    """Return the names of the schemas that this `part` of the operations refers to, directly or not."""
    document = Document(api)
    references = set()
    left = [operation.get(part) for operation in document.operations().values()]
    while left:
        found = {node["$ref"] for node in walk(left.pop()) if "$ref" in node} - references
        references |= found
        left += [api["components"][section][name] for *_, section, name in (ref.split("/") for ref in found)]
    return {ref.rpartition("/")[2] for ref in references if ref.startswith("#/components/schemas/")}


def incompatibilities(released, current):
    """Return the facts that were `lost`, that have `narrowed` a request, or that have `widened` a response."""
    old, new = released["components"]["schemas"], current["components"]["schemas"]
    records = {name for name, schema in old.items() if "properties" in schema}
    in_requests = reachable(released, "requestBody")
    in_responses = reachable(released, "responses")
    found = set()
    for name, schema in old.items():
        before = set(facts(schema, old, records, name))
        after = set(facts(new.get(name, {}), new, records, name))
        paths = {path for path, _, _ in before}
        typed = {path for path, keyword, _ in before if keyword == "type"}
        changes = [("lost", fact) for fact in before - after]
        for fact in after - before:
            path, keyword, _ = fact
            if name in in_requests and path in paths and keyword not in NOT_RESTRICTING:
                changes.append(("narrowed", fact))
            if name in in_responses and path in typed and keyword == "type":
                changes.append(("widened", fact))
        found |= {(kind, " ".join(map(str, fact))) for kind, fact in changes}
    return found


@pytest.fixture(scope="module")
def released():
    command = ["git", "show", f"{PREVIOUS}:raftreg/api/openapi.json"]
    return json.loads(subprocess.run(command, cwd=ROOT, check=True, capture_output=True).stdout)


@pytest.mark.slow
@pytest.mark.needs("git")
def test_nothing_that_the_last_release_stated_is_lost_or_narrowed(released):
    found = incompatibilities(released, json.loads(TEXT))
    assert {(kind, fact) for kind, fact in found if not fact.startswith(CORRECTED.get(kind, ()))} == set()


@pytest.mark.slow
@pytest.mark.needs("git")
@pytest.mark.parametrize(
    ("keys", "value", "expected"),
    [
        ("Block properties sealed", None, ("lost", "Block field sealed")),
        ("Block properties sealed description", None, ("lost", "Block.sealed description True")),
        ("Block required", ["first"], ("lost", "Block required last")),
        ("Block properties token type", ["integer", "null"], ("widened", "Block.token type null")),
        ("IdsRequest properties count maximum", None, ("lost", "IdsRequest.count maximum 65536")),
        ("Invitation properties sealed maxLength", 1, ("narrowed", "Invitation.sealed maxLength 1")),
        ("Location required", ["zone", "store", "key", "md5"], ("narrowed", "Location required md5")),
        ("Visibility enum", ["private"], ("lost", "Image.visibility value public")),
    ],
)
def test_the_comparison_finds_an_incompatible_change(released, keys, value, expected):
    changed = json.loads(TEXT)
    node = changed["components"]["schemas"]
    *parents, last = keys.split()
    for key in parents:
        node = node[key]
    if value is None:
        del node[last]
    else:
        node[last] = value
    assert expected in incompatibilities(released, changed)
