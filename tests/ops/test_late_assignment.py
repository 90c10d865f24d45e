"""`make check` reports callbacks and collaborators that are assigned to an object after it was made."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
# Lines with a comment are reported, for what it says.
PLANTED = '''
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum

import msgspec


class State(Enum):
    NEW = 1


@dataclass
class Row:
    size: int = 0
    state: State = State.NEW
    parent: "Row | None" = None
    names: list[str] = field(default_factory=list)


class Answer(msgspec.Struct):
    row: Row | None = None


@dataclass
class Wired:
    """A dataclass, but no record: one of its fields has behaviour."""

    part: "Part"


class Part:
    def __init__(self) -> None:
        self.count = 0
        self.row = Row()
        self.error: Exception | None = None
        self.answers: dict[str, Answer] = {}
        self.on_change: Callable[[], None] = print
        self.listeners: list[Callable[[], None]] = []
        self.names: list[str] = []
        self.other: Part | None = None
        self.wired: Wired | None = None

    def replace(self, other: "Part") -> None:
        self.other = other
        self.on_change = other.clear

    def clear(self) -> None:
        self.count = 0


class Whole:
    def __init__(self) -> None:
        self.part, other = Part(), Part()
        self.part.count += 1
        self.part.row.size, self.part.row.state = 2, State.NEW
        self.part.row = Row(parent=self.part.row)
        self.part.row.names = ["a"]
        self.part.error = ValueError("refused")
        self.part.answers = {"a": Answer()}
        self.part.replace(other)
        self.part.on_change = self.changed  # a callback
        self.part.on_change, self.part.count = lambda: None, 1  # a callback
        other.listeners = [self.changed]  # a callback
        other.listeners.append(self.changed)  # appended
        other.names.append("b")
        self.part.other = other  # a collaborator (Part)
        other.wired = Wired(self.part)  # a collaborator (Wired)
        slot = Wired(other)
        slot.part = self.part

    def changed(self) -> None:
        pass
'''


@pytest.mark.release
def test_a_callback_and_a_collaborator_are_reported_and_data_are_not(tmp_path: Path) -> None:
    package = tmp_path / "zonegw"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "planted.py").write_text(PLANTED)
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nplugins = {ROOT / 'ops/dev/late_assignment.py'}\n")
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--cache-dir", tmp_path / "cache", "zonegw"],
        cwd=tmp_path, env=os.environ | {"PYTHONPATH": ""}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    message = r'planted\.py:(\d+): error: "\w+" (?:is assigned (.*) after|gets a callback).*\[late-assignment\]'
    found = [(line, what or "appended") for line, what in re.findall(message, done.stdout)]
    lines = enumerate(PLANTED.splitlines(), 1)
    assert found == [(str(number), line.split("  # ")[1]) for number, line in lines if "  # " in line], done.stdout
    assert f"Found {len(found)} errors" in done.stdout


def test_the_check_of_types_loads_the_plugin() -> None:
    assert 'plugins = ["ops/dev/late_assignment.py"]' in (ROOT / "pyproject.toml").read_text()
