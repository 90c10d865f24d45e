"""Every offline command can be killed at any change of the disk. Repeated, it succeeds, and leaves what an undisturbed
run leaves."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from raftreg import config, stored_peer
from raftreg.backup import create as backup
from raftreg.offline import init as cluster_init
from raftreg.state import machine
from tests.harness.registry import registry
from tests.harness.state.stored_peers import fill

pytestmark = pytest.mark.needs("cc")
SOURCE = Path(__file__).with_name("kill_at.c")
IMAGES = 5
# `make test` kills at this many points of a command, spread over all; the exhaustive tests at each.
POINTS_MAX = 8


class Runner:
    """Runs commands that are killed at a change of the disk."""

    def __init__(self, library: Path) -> None:
        command = [sys.executable, "-m", "tests.raftreg.offline.killed_commands"]
        environment = {**os.environ, "LD_PRELOAD": str(library)}
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, text=True
        )

    def __call__(self, *arguments: object, kill_at: int = 0) -> dict[str, Any]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps({"arguments": [*map(str, arguments)], "kill_at": kill_at}) + "\n")
        self._process.stdin.flush()
        answer: dict[str, Any] = json.loads(self._process.stdout.readline())
        return answer

    def close(self) -> None:
        self._process.communicate()


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Runner]:
    if not sys.platform.startswith("linux"):
        pytest.skip("a preloaded library kills the command: needs Linux")
    library = tmp_path_factory.mktemp("kill_at") / "kill_at.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-o", str(library), str(SOURCE), "-ldl"], check=True)
    runner = Runner(library)
    yield runner
    runner.close()


def peers(names: str) -> list[str]:
    """--peer arguments with addresses at which nothing listens."""
    return [part for n in names for part in ("--peer", f"{n}=127.0.0.1:{ord(n)},127.0.0.1:{ord(n) + 100}")]


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a cluster of three and one of five stopped peers, and a backup."""
    directory = tmp_path_factory.mktemp("stopped")
    for size in (3, 5):
        names = "abcde"[:size]
        planned = [cluster_init.parse_peer(text) for text in peers(names)[1::2]]
        cluster_init.initialise(directory / str(size), cluster_init.Plan(planned), offline=True)
        for name in names:
            fill(config.load(directory / str(size) / name), IMAGES)
    backup.create(config.load(directory / "3" / "a"), directory / "made.backup")
    return directory


def outcome(directory: Path) -> dict[str, Any]:
    """What matters of all peers, and the names of all files. Random IDs and times differ."""
    found: dict[str, Any] = {}
    for one in [one for cluster in directory.iterdir() if cluster.is_dir() for one in stored_peer.load_peers(cluster)]:
        peer, settings = stored_peer.read(one), one.settings
        identity = peer.identity
        with stored_peer.opened(settings) as store:
            images = machine.digest(store.view()) if peer.last != (0, 0) else None
        found[str(one.file.relative_to(directory))] = (
            # The generation of a recovery is its time.
            (identity.epoch, min(identity.membership_generation, 10**9), identity.peers, identity.previous_peers),
            (peer.recovering, peer.settled, peer.last, peer.commit_index, images),
            (settings.raft_peers, settings.api_peers, settings.raft_listen, settings.api_listen),
        )
    files = [str(file.relative_to(directory)) for file in directory.rglob("*") if "unfinished" not in str(file)]
    found["files"] = sorted(file for file in files if not file.endswith("lock.mdb"))
    return found


PATHS = {"3", "5", "new", "made.backup", "new.backup"}
COMMANDS = {
    "init": ("init", "new", *peers("abc"), "--observer", "ams=127.0.0.1:9", "--gateway", "ams-1=ams", "--offline"),
    "observer add": ("observer", "add", "3", "ams=127.0.0.1:9", "--offline"),
    "three voters become five": ("peer", "rewrite", "3", *peers("abcde"), "--offline"),
    "five voters become three": ("peer", "rewrite", "5", *peers("abc"), "--offline"),
    "recover": ("recover", "--from-survivor", "3/a", "--yes", "--offline"),
    "recover with three voters": ("recover", "--from-survivor", "3/a", *peers("abc"), "--yes", "--offline"),
    "restore": ("restore", "made.backup", "3/a", "3/b", "3/c", "--yes", "--offline"),
    "certificate add": ("certificate", "add", "3", "--gateway", "lon-1=lon", "--client", "backup", "--client", "x"),
    "backup create": ("backup", "create", "new.backup", "--config", "3/a", "--allow-stale"),
}


def kill_everywhere(run: Runner, fresh: Callable[[str], Path], command: Sequence[str], every: bool) -> None:
    """Run the command once undisturbed, then kill and repeat it, each time in a fresh directory."""

    def arguments(directory: Path) -> list[object]:
        return [directory / part if part.split("/")[0] in PATHS else part for part in command]

    whole = fresh("whole")
    undisturbed = run(*arguments(whole))
    assert undisturbed["status"] == 0, undisturbed["output"]
    expected, total = outcome(whole), undisturbed["changes"]
    assert total > 1
    for point in range(1, total + 1, 1 if every else -(-total // POINTS_MAX)):
        directory = fresh(f"killed at {point}")
        assert run(*arguments(directory), kill_at=point)["status"] == -9
        again = run(*arguments(directory))
        assert again["status"] == 0, (point, again["output"])
        assert outcome(directory) == expected, point
        shutil.rmtree(directory)


some_or_all = pytest.mark.parametrize(
    "every", [False, pytest.param(True, marks=pytest.mark.exhaustive)], ids=["some points", "all points"]
)


@pytest.mark.slow
@some_or_all
@pytest.mark.parametrize("name", COMMANDS)
def test_a_killed_command_can_be_repeated(name: str, every: bool, run: Runner, stopped: Path, tmp_path: Path) -> None:
    command = COMMANDS[name]

    def fresh(name: str) -> Path:
        directory = tmp_path / name
        directory.mkdir()
        shutil.copy(stopped / "made.backup", directory)
        for cluster in ("3", "5"):
            if any(part.split("/")[0] == cluster for part in command):
                shutil.copytree(stopped / cluster, directory / cluster)
        if command[0] == "restore":
            for peer in "abc":
                shutil.rmtree(directory / "3" / peer / "store")
        return directory

    kill_everywhere(run, fresh, command, every)


@pytest.mark.slow
@some_or_all
async def test_a_killed_rejoin_can_be_repeated(every: bool, run: Runner, tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster:
        await cluster.stop("c")

        def fresh(name: str) -> Path:
            shutil.copytree(cluster.directory / "c", tmp_path / name / "3" / "c")
            return tmp_path / name

        await asyncio.to_thread(kill_everywhere, run, fresh, ("rejoin", "--replace", "3/c"), every)
