"""`raftreg recover` and `raftreg backup` as operators run them: after a permanent loss of quorum, a survivor or a
backup starts a new epoch.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
from pathlib import Path
from typing import Any

import msgpack
import pytest

from chaos.cluster.processes import wait_until
from raftreg import config, errors, stored_peer
from raftreg.cli.main import main
from raftreg.offline.recovery import begin_epoch
from raftreg.raft.engine import regular_entry
from raftreg.raft.journal import Journal
from raftreg.raft.membership import Member, Members, Membership, encode
from raftreg.state import machine
from raftreg.state.limits import EPOCH_IDS, EPOCH_IDS_SKIPPED
from raftreg.storage.records import Position
from raftreg.storage.store import Store
from raftreg.stored_peer import in_use
from tests.harness.cli.peers import UUIDS, arguments_of, create, listed, numbers
from tests.harness.cli.processes import new_registry, peer_arguments, raftreg, serving, terminate
from tests.harness.cli.terminal import type_at_terminal
from tests.harness.registry import free_ports
from tests.harness.serving_peers import READY_S, client, wait_until_ready


@contextlib.contextmanager
def ran_before(directory: Path, names: str) -> Any:
    """A cluster whose peers run inside the block and are stopped after it."""
    with new_registry(directory, names) as processes:
        yield
        terminate(*processes.values())


def offline(directory: Path) -> dict[str, Any]:
    return listed("--config", directory, "--offline")["a"]


def wait_until_a_knows_all_commits(directory: Path) -> None:
    commit = max(answer["commit"] for answer in wait_until_ready(directory, "abc").values())
    assert wait_until(lambda: wait_until_ready(directory, "a")["a"]["commit"] >= commit, READY_S)


async def old_cursor_is_gone(directory: Path, cursor: str) -> None:
    async with client(directory) as registry:
        with pytest.raises(errors.WrongEpoch):
            await anext(registry.changes(cursor))


@pytest.mark.slow
async def test_a_survivor_begins_a_new_epoch_with_all_that_it_holds_and_grows_again(directory: Path) -> None:
    with ran_before(directory, "abc"):
        assert await create(directory, UUIDS[0]) == 1
        # An image gets a new number unless its commit is on the survivor's disk, where the next entry takes it.
        wait_until_a_knows_all_commits(directory)
        async with client(directory) as registry:
            await registry.allocate_ids(1)
        wait_until_a_knows_all_commits(directory)
    for name in "bc":
        shutil.rmtree(directory / name / "store")
    output = raftreg("recover", "--from-survivor", directory / "a", status=1)
    assert "b was last known to hold index" in output
    assert "--yes" in output
    assert "epoch 1" in offline(directory / "a")["note"]
    peers = arguments_of(directory, "abc")
    output = raftreg("recover", "--from-survivor", directory / "a", "--yes", *peers)
    assert "a begins epoch 3" in output
    again = raftreg("recover", "--from-survivor", directory / "a", "--yes", *peers)
    assert "was recovered already" in again
    rows = listed("--config", directory, "--offline")
    assert len({row["generation"] for row in rows.values()}) == 1
    with contextlib.ExitStack() as stack:
        for name in "abc":
            stack.enter_context(serving(directory / name))
        answers = wait_until_ready(directory, "abc")
        assert {answer["epoch"] for answer in answers.values()} == {3}
        number = await create(directory, UUIDS[1])
        assert 2 * EPOCH_IDS < number < 3 * EPOCH_IDS
        assert await numbers(directory) == [1, number]
        await old_cursor_is_gone(directory, "1.1")


@pytest.mark.slow
async def test_a_backup_of_a_running_peer_becomes_a_new_epoch_on_an_empty_disk(directory: Path) -> None:
    file = directory.parent / "registry.backup"
    with ran_before(directory, "a"):
        assert await create(directory, UUIDS[0]) == 1
        # Without delay: the last acknowledged writes are in the log, but not yet in the state on disk.
        raftreg("backup", "create", file, "--config", directory / "a")
        assert "never overwritten" in raftreg("backup", "create", file, "--config", directory / "a", status=1)
        assert await create(directory, UUIDS[1]) == 2
    label = json.loads(raftreg("backup", "verify", file, "--json"))
    assert label["log_last"] >= label["log_index"] > 1
    restore = ["recover", "--from-backup", file, directory / "a"]
    assert "has a store" in raftreg(*restore, "--yes", status=1)
    shutil.rmtree(directory / "a" / "store")
    output = raftreg(*restore, status=1)
    assert "hours ago" in output
    assert "--yes" in output
    assert not (directory / "a" / "store").exists()
    assert "--epoch must be 3 or higher" in raftreg(*restore, "--yes", "--epoch", 2, status=1)
    raftreg(*restore, "--yes", "--epoch", 5, "--id-floor", 50_000_000)
    assert "was recovered already" in raftreg(*restore, "--yes")
    with serving(directory / "a"):
        assert wait_until_ready(directory, "a")["a"]["epoch"] == 5
        assert await numbers(directory) == [1]
        assert await create(directory, UUIDS[1]) in (50_000_000, 50_000_000 + EPOCH_IDS_SKIPPED)
        await old_cursor_is_gone(directory, "1.1")


def used(directory: Path, name: str) -> None:
    """Give this peer the files of one that has run: a log of three entries, two of them applied, and its knowledge of
    the others.
    """
    store = Store(directory / name, map_size_bytes=1 << 30)
    entry = msgpack.packb([1, 1_700_000_000_000_000, [{"op": "register_zone", "zone": "ams"}]])
    for index, term, command in ((1, 0, b"\1"), (2, 3, regular_entry(entry))):
        store.put_log(index, term, command)
    machine.apply(store.view(), 2, entry)
    store.put_hard_state(3, name)
    store.put_log(3, 3, regular_entry(entry))  # not applied yet
    store.put_commit_index(2)
    store.put_positions({"b": Position(3, 7, "store-of-b"), "c": Position(4, 1, "store-of-c")})
    store.commit()
    store.close()


@pytest.fixture
def survivor(directory: Path) -> Path:
    raftreg("init", directory, *peer_arguments("abc"))
    used(directory, "a")
    return directory / "a"


@pytest.mark.slow
def test_possible_losses_are_listed_before_anything_changes(survivor: Path) -> None:
    output = raftreg("recover", "--from-survivor", survivor, status=1)
    assert "a holds the log up to term 3, index 3" in output
    assert "b was last known to hold index 7 in term 3: a lacks at least 4 entries of it" in output
    assert "c was last known to hold index 1 in term 4: a has not seen that term" in output
    assert "repeat the command with --yes" in output
    assert "epoch 1" in offline(survivor)["note"]


@pytest.mark.slow
@pytest.mark.parametrize(("typed", "epoch"), [("the right one", 3), ("another", 1)])
def test_a_person_confirms_with_the_cluster_s_id(
    survivor: Path, monkeypatch: pytest.MonkeyPatch, typed: str, epoch: int
) -> None:
    cluster_id = stored_peer.read(stored_peer.load_peers(survivor)[0]).identity.cluster_id
    type_at_terminal(monkeypatch, cluster_id if typed == "the right one" else typed)
    assert main(["recover", "--from-survivor", str(survivor)]) == (0 if epoch == 3 else 1)
    assert stored_peer.read(stored_peer.load_peers(survivor)[0]).identity.epoch == epoch


@pytest.mark.slow
def test_recover_refuses_what_would_lose_more_than_it_must(
    directory: Path, survivor: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def refused(sentence: str, *arguments: object) -> None:
        assert main(["recover", *map(str, arguments), "--yes"]) == 1
        assert sentence in capsys.readouterr().err

    refused("has never been started", "--from-survivor", directory / "b")
    refused("--peer must also list a", "--from-survivor", survivor, *arguments_of(directory, "b"))
    refused("has a store", "--from-backup", "nowhere", survivor)
    refused("DIR is for --from-backup", "--from-survivor", survivor, survivor)
    refused("1 or more", "--from-survivor", survivor, "--id-floor", 0)
    host, port = config.load(survivor).raft_peers["b"].split(":")
    with socket.create_server((host, int(port))):
        refused("a program is listening", "--from-survivor", survivor)
    with serving(survivor):
        assert wait_until(lambda: in_use(survivor), READY_S)
        refused("is running", "--from-survivor", survivor)
    assert "epoch 1" in offline(survivor)["note"]


@pytest.mark.slow
def test_an_interrupted_recovery_is_completed_by_the_same_command(survivor: Path) -> None:
    """The store already has the new epoch, raftreg.toml still names three voters."""
    store = Store(survivor, map_size_bytes=1 << 30)
    store.put_recovering(True)
    store.commit()
    store.close()
    toml = survivor / "raftreg.toml"
    before = toml.read_text()
    assert "was recovering" in raftreg("recover", "--from-survivor", survivor, "--yes")
    toml.write_text(before)
    assert "run it again" in raftreg("serve", survivor, status=1)
    assert "was recovered already" in raftreg("recover", "--from-survivor", survivor, "--yes")
    assert "epoch 3" in offline(survivor)["note"]
    assert config.load(toml).cluster_peers == ("a",)
    with serving(survivor):
        answer = wait_until_ready(survivor, "a")["a"]
        assert (answer["role"], answer["revision"], answer["term"]) == ("leader", 3, 5)


def test_a_survivor_enters_the_new_epoch_in_one_transaction(survivor: Path) -> None:
    """The transaction is not committed, as after a power failure: the peer is unchanged."""
    store = Store(survivor, map_size_bytes=1 << 30)
    begin_epoch(store, 3, id_floor=None, now_us=1)
    store.close()
    found = stored_peer.read(stored_peer.load_peers(survivor)[0])
    assert (found.identity.epoch, found.last, found.term) == (1, (3, 3), 3)


@pytest.mark.slow
def test_an_observer_is_no_survivor(directory: Path) -> None:
    raftreg("init", directory, *peer_arguments("a"), "--observer", f"ams=127.0.0.1:{free_ports(1)[0]}")
    assert "holds an observer" in raftreg("recover", "--from-survivor", directory / "ams", "--yes", status=1)


@pytest.mark.slow
def test_a_recovery_for_several_voters_can_be_repeated_for_one(survivor: Path) -> None:
    """The others never came."""
    peers = arguments_of(survivor.parent, "abc")
    for _ in range(2):
        raftreg("recover", "--from-survivor", survivor, "--yes", *peers)
        identity = stored_peer.read(stored_peer.load_peers(survivor)[0]).identity
        assert (identity.epoch, identity.peers) == (3, ("a", "b", "c"))
    raftreg("recover", "--from-survivor", survivor, "--yes")
    identity = stored_peer.read(stored_peer.load_peers(survivor)[0]).identity
    assert (identity.epoch, identity.peers) == (5, ("a",))


@pytest.mark.slow
def test_a_running_voter_that_was_added_later_prevents_a_recovery(
    survivor: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The configuration does not know it, but the log does."""
    with socket.create_server(("127.0.0.1", 0)) as running:
        address = f"127.0.0.1:{running.getsockname()[1]}"
        with contextlib.closing(Store(survivor, map_size_bytes=1 << 30)) as store:
            store.put_members(encode(Membership(3, {"a": Member(), "d": Member(address, "")}), store.identity))
            store.commit()
        assert main(["recover", "--from-survivor", str(survivor), "--yes"]) == 1
        assert f"a program is listening at {address}" in capsys.readouterr().err


@pytest.mark.slow
def test_the_certificate_of_a_lost_voter_is_not_valid_for_its_successor(survivor: Path) -> None:
    """Its machine could come back, and vote under the same name."""
    raftreg("recover", "--from-survivor", survivor, "--yes")
    with contextlib.closing(Store(survivor, map_size_bytes=1 << 30)) as store:
        committed = Members(store, Journal(store)).committed
    assert committed.members.keys() == {"a"}
    assert committed.has_removed("b", 1)
    assert committed.has_removed("c", 1)
    assert not committed.has_removed("a", 1)
