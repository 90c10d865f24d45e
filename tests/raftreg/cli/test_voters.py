"""Voters change while the registry runs: `raftreg peer add`, `replace`, `remove`, `move`, and `raftreg join`."""

from __future__ import annotations

import contextlib
import datetime
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.cluster.processes import wait_until
from raftreg import config
from raftreg.cli import voters
from raftreg.credentials import certificates
from raftreg.offline import joining
from raftreg.offline.init import InitError
from raftreg.offline.joining import Token
from tests.harness.cli.peers import create, listed, numbers
from tests.harness.cli.processes import COMMAND, new_registry, raftreg, serving, terminate
from tests.harness.registry import free_ports
from tests.harness.serving_peers import READY_S

UUIDS = [f"{number}0000000-0000-4000-8000-000000000000" for number in range(1, 9)]


@pytest.fixture
def registry(tmp_path: Path) -> Path:
    return tmp_path / "registry"


@pytest.fixture
def at(registry: Path) -> list[object]:
    """Options of commands that ask this registry."""
    return ["--config", registry]


def addresses() -> list[str]:
    raft, api = free_ports(2)
    return ["--raft", f"127.0.0.1:{raft}", "--api", f"127.0.0.1:{api}"]


@contextlib.contextmanager
def waiting(*arguments: object) -> Iterator[str]:
    """A command that has printed a token, and waits for the new peer. At the end of the block it must succeed."""
    command = [*COMMAND, *map(str, arguments)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert process.stdout is not None
    try:
        for line in process.stdout:
            if "raftreg join" in line:
                yield line.split()[2]
                break
        said, _ = process.communicate(timeout=60)
        assert process.returncode == 0, said
    finally:
        process.kill()
        process.wait()


def joined(token: str, directory: Path) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
    """The new peer, running."""
    assert "start it with: raftreg serve" in raftreg("join", token, directory)
    return serving(directory)


@pytest.mark.release
async def test_all_voters_are_replaced_one_after_the_other_and_the_registry_goes_on(
    registry: Path, at: list[object], tmp_path: Path
) -> None:
    with new_registry(registry, "abc") as processes, contextlib.ExitStack() as running:
        made = [await create(registry, UUIDS[0])]
        for number, (old, new) in enumerate((("c", "d"), ("b", "e"), ("a", "f")), 1):
            with waiting("peer", "replace", old, new, *addresses(), *at) as token:
                running.enter_context(joined(token, tmp_path / new))
            assert processes[old].wait(READY_S) == 0, "a removed peer stops by itself"
            made.append(await create(registry, UUIDS[number]))
        rows = listed(*at)
        assert set(rows) == set("def")
        assert {row["role"] for row in rows.values()} == {"leader", "follower"}
        assert await numbers(registry) == made
        # The directory of the operator names a, b and c only; the commands have learnt of the others.
        assert "f is at" in raftreg("peer", "move", "f", *addresses(), *at)
        # So does a new observer.
        raftreg("observer", "add", registry, f"o=127.0.0.1:{free_ports(1)[0]}")
        running.enter_context(serving(registry / "o", "--observer"))
        assert wait_until(lambda: "o" in raftreg("status", "--json", *at), READY_S)
        # A removed machine that is started again stops, and says why.
        with serving(registry / "a") as removed:
            assert removed.wait(READY_S) == 0


@pytest.mark.slow
async def test_a_dead_machine_is_replaced_with_two_commands_even_under_its_name(
    registry: Path, at: list[object], tmp_path: Path
) -> None:
    with new_registry(registry, "abc", away="c"), contextlib.ExitStack() as running:
        made = [await create(registry, UUIDS[0])]
        refusal = raftreg("peer", "remove", "b", *at, status=1)
        assert "the registry would stop" in refusal
        assert "Start c, or first remove the voters that are lost for good" in refusal
        with waiting("peer", "replace", "c", "c", *addresses(), *at) as token:
            running.enter_context(joined(token, tmp_path / "new c"))
        made.append(await create(registry, UUIDS[1]))
        assert await numbers(registry) == made
        for directory in (registry / "a", tmp_path / "new c"):  # each makes backups without a setting
            assert wait_until(lambda: [*directory.glob("backups/*.backup")], READY_S)  # noqa: B023
            raftreg("backup", "verify", *directory.glob("backups/*.backup"))


@pytest.mark.release
def test_a_moved_registry_is_found_from_every_directory(registry: Path, at: list[object], tmp_path: Path) -> None:
    """All addresses in the configurations are outdated: the peers' own stores have the present ones."""
    observer = ["--observer", f"o=127.0.0.1:{free_ports(1)[0]}"]
    with new_registry(registry, "abd", *observer) as processes, contextlib.ExitStack() as running:
        running.enter_context(serving(registry / "o", "--observer"))
        said = json.loads(raftreg("peer", "add", "c", *addresses(), "--no-wait", "--json", *at))
        running.enter_context(joined(said["token"], tmp_path / "c"))
        assert wait_until(lambda: listed(*at)["c"]["role"] == "learner", READY_S)
        assert "c doesn't vote yet" in listed(*at)["c"]["note"]
        assert "c doesn't vote yet" in raftreg("status", *at)
        assert wait_until(lambda: "c is a voter now" in raftreg("peer", "promote", "c", *at, status=None), READY_S)
        for name in "abd":
            new = addresses()
            assert "correct `listen`" in raftreg("peer", "move", name, *new, *at)
            terminate(processes[name])
            file = registry / name / config.FILE_NAME
            before = config.load(file)
            text = file.read_text().replace(f'listen = "{before.raft_listen}"', f'listen = "{new[1]}"')
            file.write_text(text.replace(f'listen = "{before.api_listen}"', f'listen = "{new[3]}"'))
            processes[name] = running.enter_context(serving(file.parent))
            assert wait_until(lambda name=name: listed(*at)[name]["connected"], READY_S)  # type: ignore[misc]
        for directory in (registry / "a", registry / "o", tmp_path / "c"):
            assert set(listed("--config", directory)) == set("abcd")
        raftreg("observer", "add", registry, f"p=127.0.0.1:{free_ports(1)[0]}")
        assert config.load(registry / "p").raft_peers == {name: row["raft"] for name, row in listed(*at).items()}
        assert {"a", "b", "d", "o", "p"} == set(listed("--offline", *at))


@pytest.mark.release
async def test_a_registry_that_was_moved_while_it_was_stopped_is_found_by_clients(
    registry: Path, at: list[object], tmp_path: Path
) -> None:
    """The log has an address of b, which counts more than a configured one. Clients know a, and have heard of b."""
    with new_registry(registry, "a"), contextlib.ExitStack() as running:
        made = [await create(registry, UUIDS[0])]
        with waiting("peer", "replace", "a", "b", *addresses(), *at) as token:
            new = running.enter_context(joined(token, tmp_path / "b"))
        assert await numbers(registry) == made
        terminate(new)
        moved = addresses()
        assert "b is done" in raftreg("peer", "rewrite", tmp_path / "b", "--peer", f"b={moved[1]},{moved[3]}")
        running.enter_context(serving(tmp_path / "b"))
        assert wait_until(lambda: "leader" in raftreg("status", "--config", tmp_path / "b", status=None), READY_S)
        for _ in range(2):  # the first answer says where the voters are
            raftreg("status", *at, "--endpoint", f"https://{moved[3]}")
            assert "leader" in raftreg("status", "--config", tmp_path / "b")


def test_waiting_an_hour_for_a_new_peer_takes_few_attempts_and_delays_it_little():
    waited_s, attempts = 0, 0
    while waited_s < joining.VALID_S:
        pause_s = voters._pause_after(waited_s)
        assert 0 < pause_s <= min(10, 0.25 + waited_s / 10)
        waited_s += pause_s
        attempts += 1
    assert attempts < 500


@pytest.mark.release
def test_changes_that_are_not_possible_are_refused_before_anything_happens(
    registry: Path, at: list[object], tmp_path: Path
) -> None:
    with new_registry(registry, "a"):
        taken = config.load(registry / "a").raft_listen
        free = addresses()
        for arguments, reason in (
            (("add", "b", "--raft", taken, "--api", "127.0.0.1:1"), "a has that address already"),
            (("add", "b", "--raft", "127.0.0.1:1", "--api", taken), "a has that address already"),
            (("add", "b", "--raft", "127.0.0.1:1", "--api", "127.0.0.1:1"), "give each a port of its own"),
            (("add", "b", "--raft", "nowhere", "--api", "127.0.0.1:1"), "HOST:PORT"),
            (("add", "b c", *free), "letters, digits"),
            (("remove", "a"), "a is the only voter; add another one first"),
            (("remove", "x"), "'x' is not a voter or learner; the peers are a"),
            (("promote", "x"), "'x' is not a voter or learner"),
        ):
            assert reason in raftreg("peer", *arguments, *at, status=1)
        said = json.loads(raftreg("peer", "add", "b", *free, "--no-wait", "--json", *at))
        assert said["name"] == "b"
        assert "b is not connected yet" in raftreg("peer", "promote", "b", *at, status=1)
        assert listed(*at)["b"]["note"] == "no answer"
        assert "b: no response" in raftreg("peer", "list", *at)
        directory = tmp_path / "b"
        for token, reason in ((said["token"][:-9], "copy the whole line"), ("x", "copy the whole line")):
            assert reason in raftreg("join", token, directory, status=1)
        for _ in range(2):  # the first may have been killed at its end
            assert f"b is in {directory}" in raftreg("join", said["token"], directory)
        assert "is not empty" in raftreg("join", said["token"], tmp_path, status=1)
        assert "b was removed" in raftreg("peer", "remove", "b", *at)
        with serving(directory) as removed:
            assert removed.wait(READY_S) == 0


def test_a_token_opens_its_own_invitation_only_and_expires(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = certificates.create_authority("c1")
    invitation = joining.Invitation(
        name="b", cluster_id="c1", epoch=1, generation=1, founders=["a"], previous=[], incarnation=1,
        raft={"a": "x:1", "b": "x:2"}, api={"a": "https://x:3", "b": "https://x:4"}, ca=b"", cert=b"", key=b"",
    )  # fmt: skip
    token, other = (Token.make(authority, ["https://x:3"]) for _ in range(2))
    sealed = token.seal(invitation)
    assert Token.parse(str(token)).open_as(sealed, joining.Invitation) == invitation
    with pytest.raises(InitError, match="altered in transit"):
        other.open_as(sealed, joining.Invitation)
    monkeypatch.setattr(joining, "VALID_S", -60)
    expired = Token.make(authority, [])
    assert expired.cert.not_valid_after_utc < datetime.datetime.now(datetime.UTC)
    with pytest.raises(InitError, match="has expired"):
        Token.parse(str(expired))
