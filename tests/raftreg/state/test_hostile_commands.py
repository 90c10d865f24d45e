"""No command stops apply: whatever a gateway or client sends is applied or refused, and the state stays valid.

An exception would end every peer, and end it again whenever the entry is applied after a restart.
"""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from raftreg.protocol.wire import pack
from raftreg.state.commands import COMMANDS, OPS, validate
from raftreg.state.encoding.tables import hash16, row_hash, unpack
from raftreg.state.images.projects import SUM_MAX
from raftreg.state.validators.image_rules import LOCATIONS_MAX
from raftreg.state.validators.values import NUMBER_MAX, Invalid
from raftreg.state.zones.sessions import SESSION_OPS
from tests.harness.state_life import Document, Gateway, Life, a_state, create, location, update, uuid_of

INTEGERS = st.sampled_from((-(2**63), -1, 0, 1, 2, 3, NUMBER_MAX, NUMBER_MAX + 1, 2**63, 2**64 - 1))
NAMES = st.sampled_from(("", "fra", "ber", "gw1", "a" * 256, "\x00", "ß", "properties.x", "tags"))
SCALARS = st.none() | st.booleans() | INTEGERS | NAMES | st.floats() | st.binary(max_size=17)
ANYTHING = st.recursive(
    SCALARS, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=3), max_leaves=6
)
UUIDS = st.sampled_from([uuid_of(alias) for alias in "abc"])
LOCATIONS = st.lists(
    st.builds(lambda key, size: location(key) | {"size": size}, st.sampled_from("kl"), INTEGERS), max_size=2
)
ATTRIBUTES = st.fixed_dictionaries(
    {},
    optional={
        "name": NAMES, "owner": st.sampled_from(("p1", "p2", None)), "size": INTEGERS, "protected": st.booleans(),
        "status": st.sampled_from(("queued", "active", "deactivated")), "min_disk": INTEGERS,
        "visibility": st.sampled_from(("private", "shared", "public")),
    },
)  # fmt: skip
DEFINITIONS = st.fixed_dictionaries(
    {}, optional={"properties": st.dictionaries(NAMES, ANYTHING, max_size=2), "tags": ANYTHING, "owner": NAMES}
)
# Values that a field can have. Fields that are not named here get ANYTHING.
FIELDS: dict[str, st.SearchStrategy[Any]] = {
    "uuid": UUIDS, "session": UUIDS, "attributes": ATTRIBUTES, "locations": LOCATIONS, "add_locations": LOCATIONS,
    "image": st.fixed_dictionaries({"number": INTEGERS}) | st.fixed_dictionaries({"uuid": UUIDS}),
    "number": INTEGERS, "size": INTEGERS, "count": INTEGERS, "token": INTEGERS, "floor": INTEGERS, "epoch": INTEGERS,
    "epoch_began": INTEGERS, "highest_number": INTEGERS, "id_floor": INTEGERS, "created_at": INTEGERS,
    "sequence": INTEGERS, "highest_sequence": INTEGERS, "acked_sequence": INTEGERS, "base_version": INTEGERS,
    "images_max": INTEGERS, "bytes_max": INTEGERS, "numbers": st.lists(INTEGERS, max_size=3),
    "project": st.sampled_from(("p1", "p2")), "zone": st.sampled_from(("fra", "ber")), "gateway": st.just("gw1"),
    "home_zone": st.sampled_from(("fra", None)), "set": ATTRIBUTES, "key": st.sampled_from(("k1", "k2")),
    "acked_hash": st.just(bytes(16)), "previous_hash": st.just(bytes(16)), "live": st.booleans(),
    "remove_locations": st.lists(st.sampled_from("kl"), max_size=2),
    "set_members": st.dictionaries(st.sampled_from(("p1", "p2")), st.just({"status": "accepted"}), max_size=2),
    "namespace": NAMES, "definition": st.none() | DEFINITIONS, "base_revision": INTEGERS,
    "remove_members": st.lists(st.sampled_from(("p1", "p2")), max_size=2),
}  # fmt: skip


def commands(ops: frozenset[str], payload: st.SearchStrategy[bytes]) -> st.SearchStrategy[Document]:
    """Commands with valid, extreme and wrong values; most pass the validation of some fields."""
    made = []
    for op in sorted(ops):
        values = FIELDS | {"payload": payload}
        checks = COMMANDS[op].fields
        required = COMMANDS[op].required
        draw = {name: values.get(name, ANYTHING) for name in (*checks, "key")}
        made.append(
            st.fixed_dictionaries(
                {"op": st.just(op)} | {name: draw[name] for name in required},
                optional={name: draw[name] for name in draw.keys() - set(required)},
            )
        )
    return st.one_of(made)


INNER = commands(SESSION_OPS, st.binary())
PAYLOADS = INNER.map(pack) | ANYTHING.map(pack) | st.fixed_dictionaries({"op": ANYTHING}).map(pack) | st.binary()
PLAIN = commands(OPS - {"atomic", "raise_level"}, PAYLOADS)
ATOMIC = st.fixed_dictionaries(
    {"op": st.just("atomic"), "operations": st.lists(PLAIN | ANYTHING | st.fixed_dictionaries({"op": ANYTHING}))}
)


@pytest.mark.slow
@settings(
    max_examples=150,
    deadline=None,
    phases=(Phase.explicit, Phase.reuse, Phase.generate, Phase.shrink),
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
@given(st.lists(st.lists(PLAIN | ATOMIC | PAYLOADS, min_size=1, max_size=4), min_size=1, max_size=12))
def test_any_history_of_commands_is_applied_or_refused(entries: list[list[Document | bytes]]) -> None:
    """Bytes are payloads of the next operation in a live session."""
    with TemporaryDirectory() as directory, a_state(Path(directory)) as view:
        life = Life(view)
        gateway = Gateway(life, session="a session of its own", gateway="gw9")
        gateway.open()
        for entry in entries:
            for command in entry:
                if isinstance(command, bytes):
                    command = gateway.operation(gateway.sequence + 1, gateway.hash, command)
                results = life.do(command)
                assert [set(result) for result in results] in ([{"ok"}], [{"error"}])
                applied = results[0].get("ok", {})
                if command["op"] == "session_operation" and command["gateway"] == "gw9" and "sequence" in applied:
                    gateway.sequence = applied["sequence"]
                    gateway.hash = hash16(command["previous_hash"] + command["payload"])


@pytest.mark.parametrize("op", [[], {}, ["create_image"], None, 1, b"create_image"])
def test_an_operation_whose_op_is_no_string_is_refused(tmp_path: Path, op: Any) -> None:
    with a_state(tmp_path) as view:
        gateway = Gateway(Life(view))
        gateway.open()
        for inner in ({"op": op}, {"op": "atomic", "operations": [{"op": op}]}):
            assert gateway.send(inner)["error"]["code"] == "invalid"


def test_deeply_nested_values_are_refused_in_the_same_words_at_any_depth_of_the_stack(tmp_path: Path) -> None:
    """`repr` of such a value fails at a depth that depends on the caller, so peers would store different refusals."""
    packed = b"\x91" * 500 + b"\xc0"
    nested: Any = unpack(packed)

    def refusal(frames: int) -> str:
        if frames:
            return refusal(frames - 1)
        with pytest.raises(Invalid) as invalid:
            validate({"op": nested})
        return str(invalid.value)

    assert refusal(0) == refusal(600)
    with a_state(tmp_path) as view:
        gateway = Gateway(Life(view))
        gateway.open()
        assert gateway.send({"op": "create_image", "uuid": nested, "attributes": {}})["error"]["code"] == "invalid"


def test_a_project_owns_no_more_bytes_than_can_be_stored(tmp_path: Path) -> None:
    """Each image and each copy has a valid size; their sum would not fit into a row."""

    def places(name: object) -> list[Document]:
        return [location(f"{name} {place}") | {"size": NUMBER_MAX} for place in range(LOCATIONS_MAX)]

    with a_state(tmp_path) as view:
        life = Life(view)
        whole = {"owner": "p1", "size": NUMBER_MAX, "status": "active"}
        results = [life.do(create(f"image {n}", **whole, locations=places(n)))[0] for n in range(20)]
        refusals = [result["error"] for result in results if "error" in result]
        assert {refusal["code"] for refusal in refusals} == {"quota_exceeded"}
        assert len(refusals) == 20 - SUM_MAX // (NUMBER_MAX * LOCATIONS_MAX)
        small = life.ok(create("small", owner="p1"))["number"]
        grown = update(small, set={"size": NUMBER_MAX}, add_locations=places("small"))
        assert life.refused(grown)["code"] == "quota_exceeded"


@pytest.mark.parametrize("chars", [63, 64, 80, 255])
def test_names_of_four_bytes_per_character_fit_into_all_keys(life: Life, chars: int) -> None:
    name = "\U0001f600" * chars
    life.ok(create("a", name=name, owner=name, tags=[name], locations=[location(name)], key=name[:32]))
    life.ok(update(1, set_members={name: {}}))
    life.ok({"op": "set_quota", "project": name, "images_max": 1})
    for definition in ({"owner": name}, None):
        assert life.ok({"op": "set_metadef", "namespace": name[:80], "definition": definition})["changed"]


def test_every_key_that_lmdb_takes_has_a_hash_that_tells_it_from_its_value(life: Life) -> None:
    assert life.view.env is not None
    most = life.view.env.max_key_size()
    assert len({row_hash(bytes(length), bytes(most - length)) for length in range(1, most + 1)}) == most


def test_namespaces_are_counted_without_reading_them(life: Life, monkeypatch: pytest.MonkeyPatch) -> None:
    """Together they may have 32 MiB, which each command of an entry would read."""
    life.do(create("rows before and after the namespaces"))
    life.validate = False
    monkeypatch.setattr("raftreg.state.images.metadefs.METADEFS_MAX", 2)
    monkeypatch.delattr("raftreg.storage.view.View.scan")
    results = life.do(*({"op": "set_metadef", "namespace": name, "definition": {}} for name in "abc"))
    assert [result.get("error", {}).get("code") for result in results] == [None, None, "too_many_metadefs"]
