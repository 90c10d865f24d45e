"""`raftreg peer` and `raftreg rejoin` as real processes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shlex
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from chaos.cluster.processes import wait_until
from raftreg import config
from raftreg.cli.main import main
from raftreg.offline.voter_change import change_store
from raftreg.raft.membership import Member, Membership, entry_of
from raftreg.storage.store import Store
from tests.harness.cli.peers import UUIDS, arguments_of, create, listed, numbers
from tests.harness.cli.processes import COMMAND, new_registry, peer_arguments, raftreg, serving, terminate
from tests.harness.serving_peers import READY_S, peer_statuses, wait_until_ready
from tests.harness.state.stored_peers import fill

pytestmark = pytest.mark.slow


@pytest.mark.release
async def test_three_peers_become_five_and_keep_their_state(directory: Path) -> None:
    with new_registry(directory, "abc") as processes, contextlib.ExitStack() as stack:
        assert await create(directory, UUIDS[0]) == 1
        change = ["peer", "rewrite", directory, *arguments_of(directory, "abcde")]
        assert "is running" in raftreg(*change, status=1)
        terminate(*processes.values())
        done = raftreg(*change)
        assert "generation 2: a, b, c, d, e (was a, b, c)" in done
        assert f"move {directory / 'd'} to its machine" in done
        assert {row["generation"] for row in listed("--config", directory, "--offline").values()} == {2}
        for name in "abcde":
            processes[name] = stack.enter_context(serving(directory / name))
        answers = wait_until_ready(directory, "abcde")
        assert answers["d"]["voters"]["names"] == list("abcde")
        assert await create(directory, UUIDS[1]) == 2
        rows = listed("--config", directory)
        assert set(rows) == set("abcde")
        assert [row["connected"] for row in rows.values()] == [True] * 5
        assert sorted(row["role"] for row in rows.values()) == ["follower"] * 4 + ["leader"]
        assert all(row["match"] and row["raft"] and row["api"] for row in rows.values())
        # A disk of the new set that is replaced later is of the new set too.
        terminate(processes["e"])
        raftreg("rejoin", directory / "e", "--replace")
        stack.enter_context(serving(directory / "e"))
        assert wait_until_ready(directory, "abcde")["e"]["voters"]["generation"] == 2
        # Two may go now: the new ones count.
        terminate(*(processes[name] for name in "ab"))
        wait_until_ready(directory, "cde")
        assert await create(directory, UUIDS[2]) == 3
        assert await numbers(directory) == [1, 2, 3]


async def test_an_address_changes_without_a_new_voter_set(directory: Path) -> None:
    with new_registry(directory, "abc") as processes, contextlib.ExitStack() as stack:
        assert await create(directory, UUIDS[0]) == 1
        terminate(*processes.values())
        moved = [*arguments_of(directory, "ab"), *peer_arguments("c")]
        assert "the voters are still a, b, c" in raftreg("peer", "rewrite", directory, *moved)
        assert config.load(directory / "a").raft_peers["c"] == moved[-1].split("=")[1].split(",")[0]
        assert config.load(directory / "c").api_listen == moved[-1].split(",")[1]
        for name in "abc":
            stack.enter_context(serving(directory / name))
        answers = wait_until_ready(directory, "abc")
        assert {answer["voters"]["generation"] for answer in answers.values()} == {1}
        assert await numbers(directory) == [1]


async def test_a_single_peer_becomes_three(directory: Path) -> None:
    with new_registry(directory, "a") as processes, contextlib.ExitStack() as stack:
        assert await create(directory, UUIDS[0]) == 1
        terminate(processes["a"])
        raftreg("peer", "rewrite", directory, *arguments_of(directory, "abc"))
        for name in "abc":
            stack.enter_context(serving(directory / name))
        wait_until_ready(directory, "abc")
        assert await create(directory, UUIDS[1]) == 2
        assert await numbers(directory) == [1, 2]


@pytest.mark.release
def test_machines_are_changed_one_by_one_with_what_the_first_one_printed(directory: Path) -> None:
    """c is replaced by d. a and b are on separate machines, the certificate authority on a third."""
    create_used(directory, "abc")
    machines = {name: directory.parent / f"machine {name}" for name in "ab"}
    for name, machine in machines.items():
        (directory / name).rename(machine)
    shutil.rmtree(directory / "c")
    wanted = [part for name in "ab" for part in ("--peer", peer_of(machines[name]))] + peer_arguments("d")
    said = raftreg("peer", "rewrite", machines["a"], *wanted)
    assert "a is done" in said
    assert "c was removed" in said
    commands = {
        words[words.index("rewrite") + 1]: words
        for line in said.splitlines()
        if ": raftreg peer rewrite " in line
        for words in [shlex.split(line.split(": ", 1)[1])[1:]]
    }
    assert set(commands) == {"DIR-OF-b", "CLUSTER-DIR"}
    for place, path in (("DIR-OF-b", machines["b"]), ("CLUSTER-DIR", directory)):
        assert "is done" in raftreg(*(str(path) if word == place else word for word in commands[place]))
    stored = [listed("--config", path, "--offline") for path in (*machines.values(), directory / "d")]
    assert [row["generation"] for rows in stored for row in rows.values()] == [2, 2, 2]
    assert stored[2]["d"]["role"] == "recovering"
    with contextlib.ExitStack() as stack:
        for path in (*machines.values(), directory / "d"):
            stack.enter_context(serving(path))
        operator = ["--tls", directory / "clients" / "operator" / "tls"]
        endpoints = [part for url in config.load(machines["a"]).api_peers.values() for part in ("--endpoint", url)]

        def all_vote() -> bool:
            done = subprocess.run(
                [*COMMAND, *map(str, ("peer", "list", *endpoints, *operator, "--json"))],
                capture_output=True,
                timeout=60,
                check=False,
            )
            roles = [row["role"] for row in json.loads(done.stdout)["peers"]]
            return sorted(map(str, roles)) == ["follower", "follower", "leader"]

        assert wait_until(all_vote, READY_S)


def peer_of(machine: Path) -> str:
    own = config.load(machine)
    return f"{own.name}={own.raft_listen},{own.api_listen}"


def create_used(directory: Path, names: str) -> None:
    """Create a cluster whose peers hold the same data, as if they had run."""
    raftreg("init", directory, *peer_arguments(names))
    for name in names:
        fill(config.load(directory / name), 1)


def test_an_interrupted_change_is_shown_and_can_be_repeated(directory: Path) -> None:
    """The power fails after a's store was changed and before its configuration. b and c are unchanged."""
    create_used(directory, "abc")
    change = ["peer", "rewrite", directory, *arguments_of(directory, "abcde")]
    store = Store(directory / "a", map_size_bytes=1 << 26)
    change_store(store, "abcde")
    store.close()
    assert "peer rewrite" in raftreg("serve", directory / "a", status=1)
    rows = listed("--config", directory, "--offline")
    assert [rows[name]["generation"] for name in "abc"] == [2, 1, 1]
    assert "run `raftreg peer rewrite` again" in rows["a"]["note"]
    raftreg(*change)
    first = {name: (directory / name / "raftreg.toml").read_text() for name in "abcde"}
    rows = listed("--config", directory, "--offline")
    assert {row["generation"] for row in rows.values()} == {2}
    assert {row["role"] for row in rows.values()} == {"stored", "recovering"}
    raftreg(*change)
    assert {name: (directory / name / "raftreg.toml").read_text() for name in "abcde"} == first
    assert {row["generation"] for row in listed("--config", directory, "--offline").values()} == {2}


def test_wrong_changes_are_refused_and_change_nothing(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    create_used(directory, "abc")
    before = {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != "lock.mdb"}

    def refused(sentence: str, *arguments: object) -> None:
        assert main(["peer", "rewrite", *map(str, arguments)]) == 1
        assert sentence in capsys.readouterr().err
        assert {path: path.read_bytes() for path in directory.rglob("*") if path in before} == before

    refused("--peer", directory)
    refused("odd number", directory, *arguments_of(directory, "abcd"))
    refused("not a majority", directory, *arguments_of(directory, "ade"))
    refused("raftreg recover", directory, *arguments_of(directory, "a"))
    refused("current directory", directory, *arguments_of(directory, "abd"), "--after", "other/1/1/a,b,c")
    refused("as the first", directory, *arguments_of(directory, "abd"), "--after", "nonsense")
    empty = directory.parent / "empty"
    empty.mkdir()
    refused("run the command first on a machine that has one", empty, *arguments_of(directory, "abd"))


def test_a_set_does_not_grow_while_too_few_voters_are_left_to_elect_a_leader(directory: Path) -> None:
    create_used(directory, "abc")
    shutil.rmtree(directory / "c")
    grown = arguments_of(directory, "abcde")
    refusal = raftreg("peer", "rewrite", directory, "--offline", *grown, status=1)
    assert "no directory of c" in refusal
    assert "name 3 voters, without c" in refusal
    raftreg("peer", "rewrite", directory, "--offline", *arguments_of(directory, "abd"))


def test_a_second_change_waits_until_the_first_one_is_finished(directory: Path) -> None:
    create_used(directory, "abcde")
    raftreg("peer", "rewrite", directory, *arguments_of(directory, "abc"))
    said = raftreg("peer", "rewrite", directory, *arguments_of(directory, "abf"), status=1)
    assert "has not finished the previous change of voters (generation 2)" in said


def test_a_store_that_was_lost_after_the_change_is_not_made_again_as_a_voter(directory: Path) -> None:
    create_used(directory, "a")
    raftreg("peer", "rewrite", directory, *arguments_of(directory, "abc"))
    shutil.rmtree(directory / "b" / "store")
    said = raftreg("peer", "rewrite", directory, *arguments_of(directory, "abc"), status=1)
    assert "has lost its store" in said
    assert "raftreg rejoin" in said


def test_a_change_does_not_start_from_voters_that_may_never_have_been_agreed_on(directory: Path) -> None:
    """a led and removed c, alone. b and c know nothing of that and went on."""
    create_used(directory, "abc")
    store = Store(directory / "a", map_size_bytes=1 << 26)
    last = store.last_log_entry()
    assert last is not None
    removal = entry_of(Membership(0, {"a": Member(), "b": Member()}), store.identity)
    store.put_log(last.log_index + 1, last.term, removal)
    store.commit()
    store.close()
    wanted = arguments_of(directory, "abd")
    said = raftreg("peer", "rewrite", directory / "a", *wanted, status=1)
    assert "begin with the peer that has the highest term" in said
    raftreg("peer", "rewrite", directory / "b", *wanted)


def test_a_change_is_refused_while_a_peer_is_running(directory: Path) -> None:
    """Use a copy of the directory, like one on another machine, while the peer is running."""
    create_used(directory, "a")
    copy = directory.parent / "copy"
    shutil.copytree(directory, copy)
    wanted = arguments_of(directory, "abc")
    with serving(directory / "a"):
        wait_until_ready(directory, "a")
        assert "a program is listening" in raftreg("peer", "rewrite", copy, *wanted, status=1)
    assert "generation 2" in raftreg("peer", "rewrite", copy, *wanted)


def test_directories_that_stayed_behind_when_the_peers_were_copied_are_not_taken_for_peers(directory: Path) -> None:
    """The peers run on machines of their own. The copies on the machine with ca.key were never started."""
    raftreg("init", directory, *peer_arguments("abc"))
    machine = directory.parent / "machine"
    shutil.copytree(directory / "a", machine)
    fill(config.load(machine), 1)
    wanted = arguments_of(directory, "abd")
    assert "has a, b, c as `raftreg init` made them" in raftreg("peer", "rewrite", directory, *wanted, status=1)
    said = raftreg("peer", "rewrite", machine, *wanted)
    assert "a is done" in said
    assert "b is done" not in said
    command = next(line for line in said.splitlines() if "ca.key" in line).split(": ", 1)[1]
    said = raftreg(*shlex.split(command.replace("CLUSTER-DIR", shlex.quote(str(directory))))[1:])
    assert "d is new" in said
    assert "b is done" not in said
    rows = listed("--config", directory, "--offline")
    assert [rows[name]["generation"] for name in "abd"] == [1, 1, 2]


def test_new_addresses_reach_the_directory_in_which_commands_find_the_registry(directory: Path) -> None:
    raftreg("init", directory, *peer_arguments("abc"))
    machine = directory.parent / "machine"
    shutil.copytree(directory / "a", machine)
    fill(config.load(machine), 1)
    said = raftreg("peer", "rewrite", machine, *peer_arguments("abc"))
    command = next(line for line in said.splitlines() if "ca.key" in line).split(": ", 1)[1]
    host, port = config.load(machine).api_listen.split(":")
    with socket.create_server((host, int(port))):  # the operator may start the peers first
        said = raftreg(*shlex.split(command.replace("CLUSTER-DIR", shlex.quote(str(directory))))[1:])
    assert "rejoin" not in said
    for name in "abc":
        assert config.load(directory / name).api_peers == config.load(machine).api_peers


def test_a_peer_that_was_moved_online_listens_on_its_rewritten_addresses(directory: Path) -> None:
    with new_registry(directory, "abc") as processes:
        raft, api = peer_arguments("b")[1].removeprefix("b=").split(",")
        raftreg("peer", "move", "b", "--raft", raft, "--api", api, "--config", directory)
        for process in processes.values():
            terminate(process)
    file = directory / "b" / config.FILE_NAME
    before = config.load(file)
    text = file.read_text().replace(f'listen = "{before.raft_listen}"', f'listen = "{raft}"')
    file.write_text(text.replace(f'listen = "{before.api_listen}"', f'listen = "{api}"'))
    raftreg("peer", "rewrite", directory, *peer_arguments("abc"))
    after = config.load(file)
    assert (after.raft_listen, f"https://{after.api_listen}") == (after.raft_peers["b"], after.api_peers["b"])


# -- rejoin -------------------------------------------------------------------------------------------------------


def test_a_rolled_back_disk_rejoins_with_one_command_and_keeps_the_old_store_aside(directory: Path) -> None:
    with new_registry(directory, "abc") as processes, contextlib.ExitStack() as stack:
        assert "--replace moves it aside" in raftreg("rejoin", directory / "c", status=1)
        assert "is running" in raftreg("rejoin", directory / "c", "--replace", status=1)
        terminate(processes["c"])
        said = raftreg("rejoin", directory / "c", "--replace")
        assert "store.replaced-1" in said
        assert (directory / "c" / "store.replaced-1" / "data.mdb").exists()
        stack.enter_context(serving(directory / "c"))
        wait_until_ready(directory, "abc")


@pytest.mark.release
def test_a_voter_that_a_majority_needs_keeps_its_store(directory: Path) -> None:
    with new_registry(directory, "abc") as processes:
        terminate(processes["b"])
        terminate(processes["c"])
        assert wait_until(
            lambda: not any(one["leader"] for one in asyncio.run(peer_statuses(directory)).values()), READY_S
        )
        assert "could not help to elect one" in raftreg("rejoin", directory / "c", "--replace", status=1)
        with serving(directory / "c"):
            wait_until_ready(directory, "ac")


def test_rejoin_reports_problems_and_changes_nothing(directory: Path) -> None:
    raftreg("init", directory, *peer_arguments("abc"))
    stranger = directory.parent / "stranger"
    raftreg("init", stranger, *peer_arguments("x"))
    shutil.rmtree(directory / "c" / "store")
    assert "no other peer of c's cluster responds" in raftreg("rejoin", directory / "c", status=1)
    with serving(stranger / "x"):
        wait_until_ready(stranger, "x")
        file = directory / "c" / "raftreg.toml"
        made = config.load(file)
        elsewhere = config.load(stranger / "x").api_listen
        changed = file.read_text().replace(made.api_peers["a"], f"https://{elsewhere}")
        file.write_text(changed.replace(made.api_peers["b"], f"https://{elsewhere}"))
        assert "no other peer of c's cluster responds" in raftreg("rejoin", directory / "c", status=1)
        # Even with certificates that the stranger accepts, its cluster is not ours.
        shutil.rmtree(directory / "c" / "tls")
        shutil.copytree(stranger / "x" / "tls", directory / "c" / "tls")
        assert "c is not among the cluster's voters, x" in raftreg("rejoin", directory / "c", status=1)
    assert not (directory / "c" / "store").exists()


def test_a_single_peer_can_not_rejoin(directory: Path) -> None:
    raftreg("init", directory, *peer_arguments("a"))
    shutil.rmtree(directory / "a" / "store")
    assert "`raftreg restore` starts it from a backup" in raftreg("rejoin", directory / "a", status=1)


def test_the_list_names_the_urls_if_no_peer_responds(directory: Path) -> None:
    with new_registry(directory, "a"):
        url = listed("--config", directory)["a"]["api"]
    assert f"{url}: no response\n" in raftreg("peer", "list", "--config", directory, status=1)
