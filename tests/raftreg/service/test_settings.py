"""Declared configuration types: every key is documented, and what is written to a file is read back."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, get_args, get_type_hints

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftreg.config import PeerConfig
from raftreg.service.settings import AmountOrZero, ConfigError, Key, keys_of, read, to_table, to_toml
from raftreg.service.settings_text import commented, meanings_of
from zonegw.config.cors import CorsRules
from zonegw.config.gateway import Config
from zonegw.config.stores import TYPES

pytestmark = pytest.mark.slow


@dataclasses.dataclass(frozen=True)
class Sizes:
    """A table."""

    delay_s: AmountOrZero = 1.0
    size: int = 1


@dataclasses.dataclass(frozen=True)
class Settings:
    """A file."""

    name: str
    port: Annotated[int, Key("api.port")] = 80
    ports: tuple[int, ...] = ()
    of: dict[str, Sizes] = dataclasses.field(default_factory=dict)


def declared(kind: Any) -> Iterator[type]:
    """`kind`, if it is a declared table, and those that its fields and arguments name."""
    for inner in get_args(kind):
        yield from declared(inner)
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        yield kind
        for hint in get_type_hints(kind, include_extras=True).values():
            yield from declared(hint)


@pytest.mark.parametrize("root", [PeerConfig, Config, *TYPES.values()])
def test_every_key_has_its_documentation_below_it(root: type) -> None:
    for kind in set(declared(root)):
        assert {field.name for field in dataclasses.fields(kind)} == meanings_of(kind).keys(), kind


@pytest.mark.parametrize(
    ("text", "problems"),
    [
        ("", ["name is missing; it must be a string"]),
        ("name = 1\nprots = 2", ["prots is not a known key; did you mean ports?", "name must be a string, not 1"]),
        ("name = 'a'\napi = 7", ["api must be a table [api], not 7"]),
        ("name = 'a'\nports = [1, 'x']", ["ports must be a whole number, not 'x'"]),
        ("name = 'a'\nports = [0.5, 'x']", ["ports must be a whole number, not 0.5",
                                            "ports must be a whole number, not 'x'"]),
        ("name = 'a'\nof.x.size = ''\nof.y.size = ''", ["of.x.size must be a whole number, not ''",
                                                        "of.y.size must be a whole number, not ''"]),
        ("name = 'a'\nports = 1", ["ports must be a list, each item a whole number, not 1"]),
        ("name = 'a'\n[of.x]\ndelay_s = inf\nsize = 1.5", ["of.x.delay_s must be a number, 0 or more, not inf",
                                                           "of.x.size must be a whole number, not 1.5"]),
    ],
)  # fmt: skip
def test_each_problem_is_named_with_the_full_key(text: str, problems: list[str]) -> None:
    with pytest.raises(ConfigError) as refused:
        read(Settings, tomllib.loads(text), Path())
    assert list(refused.value.problems) == problems


@pytest.mark.parametrize("root", [PeerConfig, Config, *TYPES.values()])
@pytest.mark.parametrize(
    "value", [1, -1, 2.5, math.nan, True, "", "x", [], [1], ["x"], [[1]], [{}], [{"type": []}], {}, {"x": 1}]
)
def test_any_value_of_any_key_is_accepted_or_refused_with_a_reason(root: type, value: Any) -> None:
    for kind in set(declared(root)):
        table: dict[str, Any] = {}
        for key in keys_of(kind):
            *above, name = key.split(".")
            place = table
            for part in above:
                place = place.setdefault(part, {})
            place[name] = value
        with contextlib.suppress(ConfigError):
            read(kind, table, Path())


def test_a_written_table_is_read_back() -> None:
    settings = Settings('a "b"\\\x7f', port=81, ports=(1, 2), of={"a b": Sizes(size=3), "c": Sizes()})
    assert read(Settings, tomllib.loads(to_toml(to_table(settings, Path()))), Path()) == settings


STRINGS = st.text(st.sampled_from('a[],\n"\\\x7f\t.ü'), max_size=5)
SCALARS = STRINGS | st.booleans() | st.integers() | st.floats(allow_nan=False)
TABLES = st.dictionaries(STRINGS, SCALARS | st.lists(SCALARS, max_size=3), min_size=1, max_size=3)


@given(TABLES, TABLES, st.lists(TABLES, min_size=1, max_size=2))
def test_any_values_are_written_on_one_line_each_and_a_store_can_be_appended(values, table, stores) -> None:
    assert len(to_toml(values).splitlines()) == len(values)
    document = {"stores": stores, "table": table, **values}
    text = to_toml(document) + "[[stores]]\nname = 'b'\n"
    assert tomllib.loads(text) == document | {"stores": [*stores, {"name": "b"}]}


def test_keys_are_checked_against_each_other_although_others_are_wrong() -> None:
    table = {
        "zone": "fra", "gateway": "g", "data_dir": "d", "registry": {"endpoints": ["https://a:1"]}, "colour": 1,
        "images": {"listen": "a:1"}, "interzone": {"listen": "a:2"}, "tls": {"ca": 1}, "limits": {"tenants_max": 0},
    }  # fmt: skip
    with pytest.raises(ConfigError) as refused:
        read(Config, table, Path())
    # Nothing says that [tls] is missing.
    assert [problem.split()[0] for problem in refused.value.problems] == [
        "colour", "tls.ca", "tls.cert", "tls.key", "limits.tenants_max", "auth.methods", "interzone.advertise",
    ]  # fmt: skip


def test_the_keys_that_a_written_file_has_in_comments_can_be_used_as_they_are() -> None:
    values = {
        "zone": "fra", "gateway": "g", "data_dir": "d", "registry": {"endpoints": ["http://a:1"]},
        "images": {"listen": "127.0.0.1:1"}, "auth": {"methods": ["none"]}, "limits": {"tenants_max": 7},
    }  # fmt: skip
    text = commented(Config, values, "A gateway.")
    assert tomllib.loads(text) == values
    assert "## Address of the Images API.\nlisten = " in text
    opened = tomllib.loads(re.sub(r"(?m)^# (\[[\w.]+\]|\w+ = .+)$", r"\1", text))
    # These mean something by being there.
    del opened["auth"]["keystone"], opened["group"], opened["cache"]["prefetch"], opened["policy"], opened["tls"]
    del opened["notifications"], opened["key_manager"]
    assert len(opened["cors"]) == len(keys_of(CorsRules))
    with_defaults, without = (read(Config, table, Path()) for table in (opened, values))
    assert dataclasses.replace(with_defaults, policy=without.policy, protections=without.protections) == without
