"""A rolling upgrade to the next release: process by process, one step back, and on to the new feature level."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftreg.client.client import Client, client_ssl_context
from raftreg.config import load
from raftreg.errors import RegistryError
from raftreg.state.encoding.tables import FEATURE_LEVEL
from tests.harness.cli.processes import COMMAND, peer_arguments, raftreg
from tests.harness.commands import started
from tests.harness.registry import free_ports, until
from tests.harness.serving_peers import READY_S, wait_until_ready

THIS = COMMAND
NEXT = [sys.executable, "-m", "tests.harness.next_release"]
ROOT = Path(__file__).resolve().parents[2]
OBSERVER = "o"
LEVEL = FEATURE_LEVEL + 1
"""That of the next release."""


class Peers:
    """The processes of one cluster, each started with its own release."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, release: list[str]) -> None:
        options = ["--observer"] if name == OBSERVER else []
        with (self.directory / f"{name}.log").open("ab") as log:
            command = [*release, "serve", *options, str(self.directory / name)]
            self._running[name] = started(command, stdout=log, cwd=ROOT)

    def stop(self, name: str) -> None:
        process = self._running.pop(name)
        process.terminate()
        process.wait(30)

    def exchange(self, name: str, release: list[str]) -> None:
        """Restart a process with another release on the same directory."""
        self.stop(name)
        self.start(name, release)

    def kill(self) -> None:
        for process in self._running.values():
            process.kill()
            process.wait(10)

    def command(self, *arguments: object, status: int = 0) -> str:
        return raftreg(*arguments, "--config", self.directory, status=status)

    def level(self) -> dict[str, Any]:
        level: dict[str, Any] = json.loads(self.command("level", "show", "--json"))
        return level

    async def status_of(self, name: str) -> dict[str, Any] | None:
        """The status of a peer, or None while it does not answer."""
        tls = self.directory / "clients" / "operator" / "tls"
        context = client_ssl_context(tls / "ca.pem", tls / "cert.pem", tls / "key.pem")
        async with Client([f"https://{load(self.directory / name).api_listen}"], ssl=context) as client:
            (answer,) = (await client.peer_status()).values()
        return None if isinstance(answer, RegistryError) else answer

    async def is_refused(self, name: str) -> None:
        """Wait until a peer reports that the others refuse it."""
        sentence = f"it supports feature level {LEVEL - 1}, the registry has level {LEVEL}: start a newer release there"

        async def says_so() -> bool:
            status = await self.status_of(name)
            return status is not None and any(sentence in error for error in status["errors"])

        await until(says_so, READY_S)

    async def agree(self, names: str) -> None:
        """Wait until these peers are connected, at the next level, and have applied the same index."""

        async def equal() -> bool:
            statuses = [status for name in names if (status := await self.status_of(name)) is not None]
            levels, indexes = (
                {status["level"]["in_force"] for status in statuses},
                {status["applied"] for status in statuses},
            )
            return (len(statuses), levels, len(indexes)) == (len(names), {LEVEL}, 1)

        await until(equal, READY_S)
        self.command("verify")


@pytest.fixture
def peers(tmp_path: Path) -> Iterator[Peers]:
    directory = tmp_path / "my registry"
    observer = f"{OBSERVER}=127.0.0.1:{free_ports(1)[0]}"
    raftreg("init", directory, *peer_arguments("abc"), "--observer", observer, "--offline")
    made = Peers(directory)
    yield made
    made.kill()


@pytest.mark.timeout(600)
@pytest.mark.release
async def test_a_cluster_is_upgraded_peer_by_peer_with_one_step_back_and_raises_its_level(peers: Peers) -> None:
    for name in "abco":
        peers.start(name, THIS)
    wait_until_ready(peers.directory, "abc")
    for number in range(3):
        peers.command("image", "create", "--name", f"image {number}")
    peers.command("level", "raise")

    # Mixed releases: everything works, and the level cannot be raised by mistake.
    for name in "ab":
        peers.exchange(name, NEXT)
        wait_until_ready(peers.directory, "abc")
    peers.command("image", "create", "--name", "in a mixed cluster")
    level = peers.level()
    assert (level["in_force"], level["highest"]) == (LEVEL - 1, LEVEL)
    assert [member["name"] for member in level["held_back_by"]] == ["c", "o"]
    assert f"feature level {LEVEL} is held back by voter c, observer o" in peers.command("status")
    supports = f"(supports {LEVEL - 1})"
    refused = f"feature level {LEVEL} is held back by voter c {supports}, observer o {supports} [level_held_back]"
    assert refused in peers.command("level", "raise", status=1)

    # One step back, then forward again.
    peers.exchange("b", THIS)
    wait_until_ready(peers.directory, "abc")
    peers.command("verify")
    for name in "bc":
        peers.exchange(name, NEXT)
        wait_until_ready(peers.directory, "abc")
    peers.stop(OBSERVER)

    assert "`raftreg level raise` puts it in force" in peers.command("level", "show")
    assert peers.command("level", "raise") == f"feature level {LEVEL} is in force\n"
    await peers.agree("abc")

    # A release without the level is refused, says why, and rejoins once it is upgraded.
    peers.start(OBSERVER, THIS)
    await peers.is_refused(OBSERVER)
    peers.exchange(OBSERVER, NEXT)
    await peers.agree("abco")
    peers.stop("c")
    raftreg_c = raftreg("serve", peers.directory / "c", status=1)
    assert f"feature level {LEVEL}, this release reads up to {LEVEL - 1}: start a release that supports" in raftreg_c
    (peers.directory / "c" / "store").rename(peers.directory / "c" / "store.before")
    raftreg("rejoin", peers.directory / "c")
    peers.start("c", THIS)
    await peers.is_refused("c")
    peers.exchange("c", NEXT)
    wait_until_ready(peers.directory, "abc")
    await peers.agree("abco")
