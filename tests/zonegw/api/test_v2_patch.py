"""PATCH bodies against a model: a plain document that the operations are applied to, one after the other."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zonegw.api.schema import READ_ONLY, RESERVED_PREFIX
from zonegw.api.v2_patch import PATCH_V20, PATCH_V21, parse_patch
from zonegw.config.limits import Limits
from zonegw.database import overlay
from zonegw.errors import Conflict, Forbidden, GatewayError
from zonegw.images.attributes import DEFAULTS
from zonegw.records import Image, UpdatePatch

NAMES = ("a", "b", "c/d", "e~f", "ünicode")
CREATE: Any = {
    "uuid": "0" * 8 + "-0000-4000-8000-" + "0" * 12, "home_zone": "fra", "created_at": 1,
    "attributes": {**DEFAULTS, "owner": "demo"}, "tags": ["old"], "properties": {"a": "1", "c/d": "2"},
}  # fmt: skip
CHANGED_BY_COPIES = {
    "stores",
    "direct_url",
    "os_glance_listed_in",
    "os_glance_predecessor_of",
    "os_glance_importing_to_stores",
    "os_glance_failed_import",
}
TEXT = st.text(max_size=5)
CORE_VALUES = {"name": TEXT, "min_disk": st.integers(0, 9), "protected": st.booleans(), "os_hidden": st.booleans()}


def escaped(name: str) -> str:
    return "/" + name.replace("~", "~0").replace("/", "~1")


@st.composite
def operations(draw: st.DrawFn) -> tuple[str, str, Any]:
    """(verb, name, value), most of them possible."""
    kind = draw(st.sampled_from(("property", "property", "property", "core", "tags")))
    if kind == "property":
        return draw(st.sampled_from(("add", "replace", "remove"))), draw(st.sampled_from(NAMES)), draw(TEXT)
    if kind == "tags":
        return draw(st.sampled_from(("add", "replace"))), "tags", draw(st.lists(TEXT, max_size=3))
    name = draw(st.sampled_from(sorted(CORE_VALUES)))
    return draw(st.sampled_from(("add", "replace"))), name, draw(CORE_VALUES[name])


def model(document: dict[str, Any], done: list[tuple[str, str, Any]]) -> dict[str, Any] | None:
    """The document afterwards; None where an operation names a property that is not there."""
    document = dict(document)
    for verb, name, value in done:
        if verb != "add" and name in NAMES and name not in document:
            return None
        if verb == "remove":
            del document[name]
        else:
            document[name] = list(dict.fromkeys(filter(None, value))) if name == "tags" else value
    return document


def body(content_type: str, done: list[tuple[str, str, Any]]) -> list[dict[str, Any]]:
    rows = []
    for verb, name, value in done:
        row = {verb: escaped(name)} if content_type == PATCH_V20 else {"op": verb, "path": escaped(name)}
        rows.append(row | ({} if verb == "remove" else {"value": value}))
    return rows


def flat(image: Image) -> dict[str, Any]:
    return {name: value for name, value in image.items() if name in (*CORE_VALUES, "tags")} | image["properties"]


@pytest.mark.slow
@pytest.mark.parametrize("content_type", [PATCH_V20, PATCH_V21])
@given(done=st.lists(operations(), max_size=8))
def test_the_operations_of_a_patch_are_applied_in_order(content_type: str, done: list[tuple[str, str, Any]]) -> None:
    image = overlay.initial(CREATE)
    wanted = model(flat(image), done)
    if wanted is None:
        with pytest.raises(Conflict):
            parse_patch(content_type, body(content_type, done), image, Limits())
        return
    changes = parse_patch(content_type, body(content_type, done), image, Limits())
    assert not set(changes.set) & set(changes.unset), "the registry refuses a name that is in both"
    patch: UpdatePatch = {
        "position": 2, "state": "pending", "time": 2, "kind": "update", "set": changes.set, "unset": changes.unset,
        "add_locations": [], "remove_locations": [],
    }  # fmt: skip
    assert flat(overlay.patched(image, patch)) == wanted


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | TEXT, lambda inner: st.lists(inner) | st.dictionaries(TEXT, inner)
)
ROUGHLY = st.fixed_dictionaries(
    {},
    optional={
        "op": st.sampled_from(("add", "remove", "replace", "move", "test", "copy")) | JSON,
        "path": st.sampled_from(("/a", "/", "", "a", "/a/b", "/tags/1", "/~2", "/id", "/locations")) | JSON,
        "value": JSON,
        "add": JSON,
    },
)


@pytest.mark.release
@pytest.mark.parametrize("content_type", [PATCH_V20, PATCH_V21, "application/json"])
@given(said=JSON | st.lists(ROUGHLY | JSON, max_size=4))
def test_any_patch_body_is_accepted_or_refused_with_a_message(content_type: str, said: Any) -> None:
    refusal: GatewayError | None = None
    try:
        parse_patch(content_type, said, overlay.initial(CREATE), Limits())
    except GatewayError as error:
        refusal = error
    assert refusal is None or (refusal.message and 400 <= refusal.http_status < 500)


@pytest.mark.slow
@given(
    name=st.sampled_from(sorted(READ_ONLY - CHANGED_BY_COPIES)) | TEXT.map(RESERVED_PREFIX.__add__),
    verb=st.sampled_from(("add", "replace")),
)
def test_read_only_attributes_can_not_be_written(name: str, verb: str) -> None:
    with pytest.raises(Forbidden):
        parse_patch(PATCH_V21, body(PATCH_V21, [(verb, name, "x")]), overlay.initial(CREATE), Limits())


@pytest.mark.parametrize("verb", ["add", "replace", "remove"])
def test_an_edit_survives_outdated_values_of_what_a_copy_has_changed(verb):
    outdated = [(verb, name, "ams") for name in CHANGED_BY_COPIES]
    patch = body(PATCH_V21, [*outdated, ("replace", "name", "edited")])
    changes = parse_patch(PATCH_V21, patch, overlay.initial(CREATE), Limits())
    assert (changes.set, changes.unset) == ({"name": "edited"}, [])
