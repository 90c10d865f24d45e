"""A server's description in the properties of its backup."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.servers.examples import DAY_S, ID, MONDAY_S, address, properties, server, typed
from zonegw.database.store import pack
from zonegw.servers.backup.server_settings import describe
from zonegw.servers.model.description import Network, description_in

pytestmark = pytest.mark.slow

QUICK = settings(max_examples=60, derandomize=True, deadline=None)
TEXT = st.text(max_size=20) | st.sampled_from(['"', "a\nb", "\\", "日本 😀", "[red]", " " * 20])
JSON = st.recursive(
    st.none() | st.integers() | TEXT,
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(TEXT, inner, max_size=2),
)


def read(written, at_s=MONDAY_S, server_id=ID):
    return description_in(written | {"instance_uuid": server_id}, at_s)


@QUICK
@given(name=TEXT, values=st.lists(TEXT, max_size=4))
def test_any_text_comes_back_from_values_that_nova_accepts(name, values):
    shown = server(name=name, tags=values, metadata={f"k{n}": one for n, one in enumerate(values)})
    written = properties(shown)
    assert read(written) == describe(typed(shown), "demo", {"private"})
    assert written.pop("server_name") == name
    assert all(len(value) <= 255 and value.isascii() and value.isprintable() for value in written.values())


def test_a_usual_description_takes_the_room_that_the_guide_says():
    assert 400 < len(pack(properties(server()))) < 440


def test_each_interface_is_described_in_its_order_and_floating_addresses_apart():
    private = [
        address("10.0.0.5"),
        address("fd00::5"),
        address("203.0.113.9", kind="floating"),
        address("10.0.0.6", "b"),
    ]
    found = read(properties(server(addresses={"provider": [address("192.0.2.1", "c")], "private": private})))
    assert found.networks == [
        Network("provider", False, ["192.0.2.1"]),
        Network("private", True, ["10.0.0.5", "fd00::5"]),
        Network("private", True, ["10.0.0.6"]),
    ]
    assert found.floating == ["203.0.113.9"]


def test_secrets_and_the_tags_of_an_earlier_restore_stay_out():
    metadata = {"admin_pass": "hunter2", "API-Key": "hunter2", "x": "BEGIN PRIVATE KEY hunter2", "role": "db"}
    shown = server(metadata=metadata, tags=["a", f"restored-from:{ID}", "zonegw-restoring"])
    written = properties(shown | {"OS-EXT-SRV-ATTR:user_data": "hunter2"})
    found = read(written)
    assert "hunter2" not in str(written)
    assert (found.metadata, found.tags, len(found.left_out)) == ({"role": "db"}, ["a"], 3)


def test_what_is_too_long_is_left_out_and_named_and_the_rest_stays():
    written = properties(server(metadata={f"{n}{'k' * 250}": "語" * 255 for n in range(128)}))
    found = read(written)
    assert (found.metadata, found.left_out, found.tags, len(found.networks)) == ({}, ["metadata"], ["nightly"], 1)
    assert len(pack(written)) < 5000


def test_an_inherited_description_does_not_count_and_its_pieces_do_not_spoil_a_new_one():
    inherited = properties(server(metadata=dict.fromkeys("abcde", "x" * 255)))
    assert read(inherited, server_id="of the restored server") is None
    assert read(inherited, MONDAY_S + DAY_S) is None, "after a rebuild from its own backup"
    assert read(inherited | properties(server())) == describe(typed(server()), "demo", {"private"})


@pytest.mark.parametrize(
    "text", ["", "{", "[]", "{}", "[" * 4000, '{"flavor":["a",1,1,"1"]}', '{"flavor":["\\ud800",1,1,1]}']
)
def test_a_broken_description_is_none(text):
    assert read(properties(server()) | {"server_0": text, "server_1": ""}) is None


@QUICK
@given(field=st.sampled_from(["flavor", "networks", "groups", "metadata", "tags", "stopped", "host"]), value=JSON)
def test_an_edited_description_is_none_or_has_the_declared_types(field, value):
    text = json.dumps({"flavor": ["a", 1, 1, 1], field: value})
    if found := read(properties(server()) | {"server_0": text}):
        assert all(isinstance(one, str) for one in (found.flavor.name, *found.groups, *found.tags))
