"""Level and format of a peer's log come from its configuration, and options override them."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path

import pytest

from tests.harness.cli.processes import COMMAND, peer_arguments, raftreg
from tests.harness.serving_peers import wait_until_ready


@pytest.mark.slow
def test_a_peer_logs_in_the_chosen_format_at_the_chosen_level_and_outlives_sighup(tmp_path: Path) -> None:
    directory = tmp_path / "registry"
    raftreg("init", directory, *peer_arguments("a"))
    with (directory / "a" / "raftreg.toml").open("a") as file:
        file.write('\n[log]\nlevel = "error"\nformat = "json"\n')
    command = [*COMMAND, "serve", "--log-level", "info", str(directory)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as peer:
        try:
            wait_until_ready(directory, "a")
            peer.send_signal(signal.SIGHUP)
            raftreg("id", "allocate", "--config", directory)
        finally:
            peer.terminate()
        lines = [json.loads(line) for line in peer.communicate(timeout=60)[0].splitlines()]
    (write,) = [line for line in lines if line.get("outcome") == "changed"]
    assert (write["process"], write["level"], write["certificate"]) == ("a", "info", "operator operator")
    assert any(line["message"].startswith("SIGHUP") for line in lines)
    assert "stopping" in [line["message"] for line in lines]
