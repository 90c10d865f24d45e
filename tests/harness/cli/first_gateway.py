"""What `zonegw init` needs: a running registry, a join token, and a place for the configuration."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftreg.cli.main import main as raftreg
from tests.harness.cli.in_process import run_main
from tests.harness.cli.processes import peer_arguments, serving
from tests.harness.serving_peers import wait_until_ready
from zonegw.cli import init


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Run a registry of one peer as a process, and yield its directory."""
    directory = tmp_path_factory.mktemp("first") / "registry"
    run_main(raftreg, "init", directory, *peer_arguments("a"))
    with serving(directory):
        wait_until_ready(directory, "a")
        yield directory


@pytest.fixture
def token(registry: Path) -> str:
    """Return the join token of a new gateway `g` in zone `z`."""
    return str(
        json.loads(run_main(raftreg, "gateway", "add", "g", "--zone", "z", "--config", registry, "--json"))["token"]
    )


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path at which `zonegw init` will write the configuration. Its gateway will listen on free ports."""
    monkeypatch.setattr(init, "IMAGES_PORT", 0)
    monkeypatch.setattr(init, "INTERZONE_PORT", 0)
    monkeypatch.setenv("ZONEGW_CONFIG", str(tmp_path / "gateway" / "zonegw.toml"))
    return tmp_path / "gateway" / "zonegw.toml"


def edit(file: Path, old: str, new: str) -> None:
    """Replace `old`, which must occur in the file, with `new`."""
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))
