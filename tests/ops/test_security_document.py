"""SECURITY.md against the code: each threat names a test that exists, and the table of rights is the one in force."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raftreg.api import rights

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "SECURITY.md").read_text(encoding="utf-8")
WHO = (
    "anybody", "a tenant", "a project's administrator", "a gateway", "an observer", "a client", "a peer", "an operator",
    "a user of a gateway's machine", "a user of a peer's machine", "whoever has a backup file",
)  # fmt: skip


def threats() -> list[list[str]]:
    section = TEXT.split("## Threats")[1].split("\n## ")[0]
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")]
    return rows[1:]


@pytest.mark.slow
def test_every_threat_names_tests_that_exist() -> None:
    for row in threats():
        assert len(row) == 4, row
        named = re.findall(r"`([^`]+)`", row[3])
        assert named, row
        for name in named:
            file, _, function = name.partition("::")
            source = (ROOT / "tests" / file).read_text(encoding="utf-8")
            assert f"def {function or 'test_'}" in source, name


def test_every_credential_has_its_threats() -> None:
    assert {who for who in WHO if any(row[0].startswith(who) for row in threats())} == set(WHO)


def test_the_table_of_rights_is_that_of_the_registry() -> None:
    assert rights.table() in TEXT
