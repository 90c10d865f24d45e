"""`raftreg restore` as operators run it, on stopped peers: what it refuses, what it says, what it makes."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path

import msgpack
import pytest

from raftreg import config, stored_peer
from raftreg.backup import create as backup
from raftreg.cli import new_epoch
from raftreg.cli.main import main
from raftreg.config import BackupSchedule
from raftreg.offline import init as cluster_init
from raftreg.offline import recovery
from raftreg.state import machine
from raftreg.state.limits import EPOCH_IDS
from raftreg.stored_peer import StoredPeer
from tests.harness.cli.processes import peer_arguments
from tests.harness.registry import free_ports
from tests.harness.state.stored_peers import fill

pytestmark = pytest.mark.slow

IMAGES = 5
Restore = Callable[..., str]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Three peers that are stopped; a holds some images."""
    directory = tmp_path / "my registry"
    ports = iter(free_ports(8))
    peers = [cluster_init.PlannedPeer(name, f"127.0.0.1:{next(ports)}", f"127.0.0.1:{next(ports)}") for name in "abc"]
    observer = cluster_init.PlannedObserver("ams", f"127.0.0.1:{next(ports)}")
    cluster_init.initialise(directory, cluster_init.Plan(peers, observers=[observer]), offline=True)
    fill(config.load(directory / "a"), IMAGES)
    return directory


@pytest.fixture
def file(directory: Path) -> Path:
    """A backup of a; no store is left."""
    file = directory.parent / "registry.backup"
    backup.create(config.load(directory / "a"), file)
    for name in "abc":
        shutil.rmtree(directory / name / "store")
    return file


@pytest.fixture
def restore(capsys: pytest.CaptureFixture[str]) -> Restore:
    """Runs the command; what it says. It must end with `status`."""

    def run(*arguments: object, status: int = 0, verb: tuple[object, ...] = ("restore",)) -> str:
        capsys.readouterr()
        assert main([*map(str, (*verb, *arguments))]) == status
        out, err = capsys.readouterr()
        return out + err

    return run


def stored(directory: Path) -> StoredPeer:
    return stored_peer.read(stored_peer.load_peers(directory)[0])


def test_all_voters_are_restored_at_once_from_their_directories(directory: Path, file: Path, restore: Restore) -> None:
    said = restore(file, *(directory / name for name in "abc"), "--yes")
    assert "a begins epoch 3" in said
    assert re.search(r"voter set of generation \d+: a, b, c \(was a\)", said)
    for name in "abc":
        found = stored(directory / name)
        assert (found.identity.epoch, found.identity.peers) == (3, ("a", "b", "c"))
        assert config.load(directory / name).cluster_peers == ("a", "b", "c")
    assert stored(directory / "b").last[1] == 0
    # It may be run again as long as no peer was started.
    assert "was recovered already" in restore(file, *(directory / name for name in "abc"), "--yes")


def test_directories_on_disks_of_their_own_are_restored_as_well(directory: Path, file: Path, restore: Restore) -> None:
    """None of them lies beside the authority's key; a command that broke off after the first one is completed."""
    disks = [directory.parent / f"disk {name}" / "peer" for name in "abc"]
    for disk, name in zip(disks, "abc", strict=True):
        disk.parent.mkdir()
        (directory / name).rename(disk)
    restore(file, disks[0], "--yes")
    assert stored(disks[0]).identity.peers == ("a",)
    peers = [
        argument
        for disk, name in zip(disks, "abc", strict=True)
        for argument in ("--peer", f"{name}={config.load(disk).raft_listen},{config.load(disk).api_listen}")
    ]
    said = restore(file, *disks, *peers, "--yes")
    assert "was recovered already" in said
    assert all(f"{name} is done" in said for name in "abc")
    assert "on the machine of" not in said
    assert [stored(disk).identity.peers for disk in disks] == [("a", "b", "c")] * 3


def test_voters_elsewhere_are_named_with_what_to_run_there(directory: Path, file: Path, restore: Restore) -> None:
    disk = directory.parent / "a on its own"
    (directory / "a").rename(disk)
    own = config.load(disk)
    more = peer_arguments("bc")
    said = restore(file, disk, "--peer", f"a={own.raft_listen},{own.api_listen}", *more, "--yes")
    assert "on the machine with ca.key, to create b, c: raftreg peer rewrite CLUSTER-DIR" in said
    for name in "bc":  # as in the guide
        own_disk = (directory / name).rename(directory.parent / name)
        shutil.rmtree(own_disk / "store", ignore_errors=True)
        (line,) = (line for line in said.splitlines() if f"on the machine of {name}" in line)
        assert line.endswith("--offline")
        command = line.partition("raftreg ")[2].replace(f"DIR-OF-{name}", shlex.quote(str(own_disk)))
        restore(*shlex.split(command), verb=())
        assert stored(own_disk).identity.epoch == stored(disk).identity.epoch


def test_the_loss_is_said_with_numbers_and_nothing_is_done_without_consent(
    directory: Path, file: Path, restore: Restore
) -> None:
    said = restore(file, directory / "a", status=1)
    assert "hours ago" in said
    assert "acknowledged after the backup's time is lost" in said
    assert f"image numbers continue above {2 * EPOCH_IDS}" in said
    assert "repeat the command with --yes" in said
    assert not (directory / "a" / "store").exists()
    assert "above 899999999\n  the new" in restore(file, directory / "a", "--id-floor", 900_000_000, status=1)


def test_numbers_go_on_where_no_earlier_life_can_have_been(directory: Path, file: Path, restore: Restore) -> None:
    """A peer that starts applies the command that skips them before all else."""
    restore(file, directory / "a", "--yes", "--id-floor", 50_000_000)
    with stored_peer.opened(config.load(directory / "a")) as store:
        first = next(store.log_after(machine.applied_index(store.view())))
    assert b"begin_epoch" in first.command
    assert b"id_floor" in first.command


def test_a_repeated_restore_does_what_it_says(directory: Path, file: Path, restore: Restore) -> None:
    """Before the peer is started, other image numbers can still be chosen. Another backup needs an empty directory."""
    restore(file, directory / "a", "--yes")
    assert "was recovered already" in restore(file, directory / "a", "--yes", "--id-floor", 50_000_000)
    with stored_peer.opened(config.load(directory / "a")) as store:
        waiting = [entry.command for entry in store.log_after(machine.applied_index(store.view()))]
    begun = [command for command in waiting if b"begin_epoch" in command]
    assert begun
    assert all(b"id_floor" in command for command in begun)

    shutil.rmtree(directory / "b" / "store", ignore_errors=True)
    other = directory.parent / "other"
    cluster_init.initialise(other, cluster_init.Plan([cluster_init.parse_peer(peer_arguments("a")[1])]), offline=True)
    fill(config.load(other / "a"), IMAGES + 1)
    later = directory.parent / "later.backup"
    backup.create(config.load(other / "a"), later)
    assert "move the store away" in restore(later, directory / "a", "--yes", status=1)
    assert "move the store away" in restore(file, directory / "a", "--yes", "--epoch", 9, status=1)


def test_a_repeated_epoch_starts_higher_whichever_state_it_begins_from(
    directory: Path, restore: Restore, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer, now_us, offsets = directory / "a", new_epoch.now_us(), []
    older, newer = directory.parent / "older", directory.parent / "newer"
    for file in (older, newer):
        backup.create(config.load(peer), file)
    monkeypatch.setattr(new_epoch, "now_us", lambda: now_us + 60_000_000 + len(offsets) * 10)
    for verb in [("recover", "--from-survivor"), *(("restore", file) for file in (older, newer, older, newer))]:
        assert "a begins epoch 3" in restore(peer, "--yes", verb=verb)
        with stored_peer.opened(config.load(peer)) as store:
            *_, last = store.log_after(machine.applied_index(store.view()))
        offsets.append(msgpack.unpackb(last.command[1:])[2][0]["id_offset"])
        shutil.rmtree(peer / "store")
    assert offsets == sorted(set(offsets))


def test_two_restores_of_one_backup_make_registries_that_do_not_mix(
    directory: Path, file: Path, restore: Restore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A voter that joined the first one may still run."""
    restore(file, directory / "a", "--yes")
    first = stored(directory / "a").identity
    shutil.rmtree(directory / "a" / "store")
    later_us = new_epoch.now_us() + 2_000_000
    monkeypatch.setattr(new_epoch, "now_us", lambda: later_us)
    restore(file, directory / "a", "--yes")
    second = stored(directory / "a").identity
    assert first.epoch == second.epoch
    assert first.membership_generation < second.membership_generation


def test_copies_that_were_never_started_are_made_anew_for_a_recovery(directory: Path, restore: Restore) -> None:
    """They lie beside ca.key; the peers themselves ran elsewhere, and were lost."""
    disk = directory.parent / "a on its machine"
    (directory / "a").rename(disk)
    own = config.load(disk)
    peers = ["--peer", f"a={own.raft_listen},{own.api_listen}", *peer_arguments("bc")]
    said = restore("--from-survivor", disk, *peers, "--yes", verb=("recover",))
    (line,) = (line for line in said.splitlines() if "on the machine with ca.key, to create b, c" in line)
    command = shlex.split(line.partition("raftreg ")[2].replace("CLUSTER-DIR", shlex.quote(str(directory))))
    said = restore(*command, verb=())
    for name in "bc":
        assert f"{name} is new: move" in said
        found = stored(directory / name).identity
        assert (found.epoch, found.peers) == (3, ("a", "b", "c"))
        assert found.membership_generation == stored(disk).identity.membership_generation


def test_the_schedule_of_backups_outlives_a_restore(directory: Path, file: Path, restore: Restore) -> None:
    toml = directory / "a" / config.FILE_NAME
    toml.write_text(toml.read_text() + '\n[backup]\ndirectory = "saved"\nevery_s = 3600\n')
    restore(file, directory / "a", "--yes")
    assert config.load(toml).backup == BackupSchedule((directory / "a" / "saved").resolve(), 3600.0)


def test_a_restore_that_would_lose_more_than_necessary_is_refused(
    directory: Path, file: Path, restore: Restore
) -> None:
    def refused(sentence: str, *arguments: object) -> None:
        assert sentence in restore(*arguments, "--yes", status=1)
        assert not any((directory / name / "store").exists() for name in "abc")

    a, b, c = (directory / name for name in "abc")
    refused("an odd number", file, a, b)
    refused("both belong to peer a", file, a, b, a)
    refused("belongs to an observer", file, directory / "ams")
    refused("--epoch must be 3 or higher", file, a, "--epoch", 2)
    refused("1 or more", file, a, "--id-floor", 0)
    refused("--peer must also list a", file, a, *peer_arguments("bcd"))
    refused("--peer must also list b", file, a, b, *peer_arguments("acd"))
    refused("No such file", directory / "nowhere", a)
    other = directory.parent / "other"
    cluster_init.initialise(other, cluster_init.Plan([cluster_init.PlannedPeer("x", "h:1", "h:2")]), offline=True)
    refused("are from different clusters", file, a, b, other / "x")
    # Another one of those that are named has a store: nothing is begun.
    (c / "store").mkdir()
    (c / "store" / "data.mdb").write_bytes(b"a store")
    assert "has a store" in restore(file, a, b, c, "--yes", status=1)
    assert not any((directory / name / "store").exists() for name in "ab")


def test_recover_from_a_backup_is_the_same_command(directory: Path, file: Path, restore: Restore) -> None:
    said = restore(file, directory / "a", "--yes", verb=("recover", "--from-backup"))
    assert "a begins epoch 3" in said
    assert "--from-backup needs DIR" in restore(file, status=1, verb=("recover", "--from-backup"))


@pytest.mark.parametrize("now_us", [10**15, 2 * 10**15])
def test_uncertain_entries_of_a_recovered_registry_keep_their_date(directory: Path, now_us: int) -> None:
    """They were written long before the recovery, or by a wrong clock. Their epoch begins with it."""
    survivor = stored_peer.load_peers(directory / "a")[0]
    recovery.from_survivor(survivor, id_floor=None, now_us=now_us)
    with stored_peer.opened(survivor.settings) as store:
        log = [*store.log_after(machine.applied_index(store.view()))]
    dates = [msgpack.unpackb(entry.command[1:])[1] for entry in log]
    assert dates == [dates[1], dates[1], now_us]
    assert dates[1] != now_us


@pytest.mark.parametrize("behind_s", [0, 3600])
def test_it_warns_of_lost_revocations_and_of_a_clock_that_is_behind(directory, file, restore, monkeypatch, behind_s):
    made_us = backup.verify(file)[0].created_us
    monkeypatch.setattr("raftreg.cli.new_epoch.now_us", lambda: made_us - behind_s * 10**6)
    said = restore(file, directory / "a", status=1)
    assert "revoked later are accepted again" in said
    assert (f"dates go back by {behind_s} s" in said) == bool(behind_s)
