"""The error for a setting in the wrong table names the right one."""

from __future__ import annotations

import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from raftreg.cli import keys as registry_keys
from raftreg.config import PeerConfig
from raftreg.service.settings import ConfigError, read
from raftreg.service.settings_text import Section
from zonegw.cli import keys as gateway_keys
from zonegw.config.gateway import Config, load, render

pytestmark = pytest.mark.slow

STORE = "[[stores]]\ntype = 's3'\nname = 'a.b'\n"


def problem_of(kind: type, text: str, key: str) -> str:
    with pytest.raises(ConfigError) as refused:
        read(kind, tomllib.loads(text), Path())
    (problem,) = (problem for problem in refused.value.problems if problem.startswith((f"{key} ", f"{key}:")))
    return problem


def test_a_limit_appended_to_the_file_is_sent_to_its_table(tmp_path: Path) -> None:
    text = render(zone="fra", gateway="g", data_dir="d", listen="127.0.0.1:1", endpoints=["http://a:1"])
    file = tmp_path / "zonegw.toml"
    file.write_text(f"{text}id_block_min = 100\n")
    with pytest.raises(ConfigError) as refused:
        load(file)
    line = len(text.splitlines()) + 1
    assert refused.value.problems == (
        f"{file}:{line}: auth.id_block_min is not a known key; id_block_min belongs in [limits]",
    )


@pytest.mark.release
@pytest.mark.parametrize(("kind", "sections"), [(PeerConfig, registry_keys.sections), (Config, gateway_keys.sections)])
def test_every_documented_key_is_sent_to_its_table(kind: type, sections: Callable[[], list[Section]]) -> None:
    for section in sections():
        header = section.key.replace("PROJECT", "NAME").replace("[stores].", "stores.")
        place = f"in [{header}]" if header else "before the first table"
        for entry in section.entries:
            wrong = "monitoring" if entry.name in ("level", "format") else "log"
            assert place in problem_of(kind, f"[{wrong}]\n{entry.name} = 1", f"{wrong}.{entry.name}")


@pytest.mark.parametrize(
    ("kind", "text", "key", "end"),
    [
        (PeerConfig, "tick_s = 1", "tick_s", "tick_s belongs in [timing]"),
        (PeerConfig, "[log]\nlisten = 1", "log.listen", "belongs in [raft], in [api] or in [monitoring]"),
        (PeerConfig, "[api.peers]\ntick_s = 1", "api.peers.tick_s", "(the setting tick_s belongs in [timing])"),
        (Config, "[policy]\nid_block_min = 1", "policy.id_block_min", "belongs in [limits])"),
        (Config, "[log]\nenforce_new_defaults = 1", "log.enforce_new_defaults", "belongs in [policy]"),
        (Config, "[log]\npattern = 1", "log.pattern", "belongs in [[property_protections]]"),
        (Config, "[[property_protections]]\nv1 = 1", "property_protections[1].v1", "belongs in [images]"),
        (Config, "[quotas.projects.p]\nv1 = 1", "quotas.projects.p.v1", "belongs in [images]"),
        (Config, f"{STORE}id_block_min = 1", "stores[a.b].id_block_min", "belongs in [limits]"),
        (Config, "[log]\nformats = 1", "log.formats", "did you mean log.format?"),
        (Config, f"{STORE}endpoints = 1", "stores[a.b].endpoints", "Or did you mean stores[a.b].endpoint?"),
    ],
)
def test_the_table_is_named_wherever_the_key_stands(kind: type, text: str, key: str, end: str) -> None:
    assert problem_of(kind, text, key).endswith(end)


@pytest.mark.parametrize(
    ("text", "key"),
    [("[images]\nlisten = 1", "images.listen"), (f"{STORE}pool = 'of another type'", "stores[a.b].pool")],
)
def test_a_key_in_its_own_table_is_not_sent_elsewhere(text: str, key: str) -> None:
    assert "belongs" not in problem_of(Config, text, key)
