"""Stored refusals are part of the digest, so their words depend on no release of Python or of a library."""

from __future__ import annotations

import ast
from pathlib import Path
from typing import Any

import msgpack
import msgpack.fallback
import pytest

from raftreg.protocol.wire import pack
from raftreg.state import machine
from raftreg.state.validators.values import short_repr
from tests.harness.state_life import Gateway, Life

pytestmark = pytest.mark.slow

# Their results are not stored.
READING = {"base_images.py", "listing.py", "queries.py", "reasons.py", "scrub.py", "invariants.py"}
BY_UNICODE_TABLES = {
    "repr", "lower", "upper", "casefold", "title", "capitalize", "swapcase", "strip", "lstrip", "rstrip", "split",
    "splitlines", "isprintable", "isalpha", "isalnum", "isdigit", "isdecimal", "isnumeric", "isspace", "islower",
    "isupper", "isidentifier", "normalize",
}  # fmt: skip


def refusal_of(life: Life, payload: bytes) -> str:
    gateway = Gateway(life)
    gateway.open()
    message: str = life.ok(gateway.operation(1, gateway.hash, payload))["result"]["error"]["message"]
    return message


@pytest.mark.parametrize(
    ("value", "words"),
    [
        ("it's", '"it\'s"'),
        ({"a": [1, 1.5, None, True, b"\xff"]}, "{'a': [1, 1.5, None, True, b'\\xff']}"),
        ("\u00df", "'\\xdf'"),
        ("\U0001fae8", "'\\U0001fae8'"),  # printable from Python 3.12 on
        ({"\U0001f600": ["\U0001f600"]}, "{'\\U0001f600': ['\\U0001f600']}"),
        ([msgpack.ExtType(1, b"a"), msgpack.Timestamp(1)], "['<extension type>', '<extension type>']"),
    ],
)
def test_a_value_is_quoted_in_the_same_words_by_every_release(life: Life, value: Any, words: str) -> None:
    assert short_repr(value) == words
    assert refusal_of(life, pack({"op": "delete_image", "image": {"number": value}})).endswith(f"not {words}")


@pytest.mark.parametrize("unpack", [msgpack.unpackb, msgpack.fallback.unpackb], ids=["compiled", "pure Python"])
@pytest.mark.parametrize(
    "payload",
    [b"\xc1", b"\x92", b"\x01\x01", b"\xa1\xff", b"\x81\x01\x01", b"\x81\x90\x01", b"\xd4\xffa", b"\xd4\x81a"]
    + [level * depth + b"\xc0" for level in (b"\x91", b"\x81\xa1a") for depth in (40, 1000, 2000)],
    ids=lambda payload: f"{payload[:3].hex()}-{len(payload)}",
)
def test_an_unreadable_payload_is_refused_in_the_same_words_by_every_build_of_msgpack(
    life: Life, monkeypatch: pytest.MonkeyPatch, unpack: Any, payload: bytes
) -> None:
    monkeypatch.setattr("raftreg.state.zones.sessions.unpack", unpack)
    assert refusal_of(life, payload) == "the payload is not msgpack"


def test_apply_uses_nothing_that_depends_on_unicode_tables() -> None:
    found = []
    for file in sorted(Path(machine.__file__).parent.rglob("*.py")):
        if file.name in READING:
            continue
        tree = ast.parse(file.read_text())
        # UnknownEntry stops the peer, and is not stored.
        stopping = [node for node in ast.walk(tree) if isinstance(node, ast.Raise) and "UnknownEntry" in ast.dump(node)]
        exempt = {inner for node in stopping for inner in ast.walk(node)}
        for node in set(ast.walk(tree)) - exempt:
            if isinstance(node, ast.FormattedValue) and node.conversion == ord("r"):
                found.append(f"{file.name}:{node.lineno}: !r")
            if isinstance(node, ast.Call):
                name = ast.unparse(node.func)
                is_pattern = name.startswith("re.") and any(f"\\{kind}" in ast.unparse(node) for kind in "wWdDsSbB")
                if is_pattern or name.rpartition(".")[2] in BY_UNICODE_TABLES:
                    found.append(f"{file.name}:{node.lineno}: {name}")
    assert found == []
