"""Real peers whose directories are put back from a copy, moved, or copied again from those of `raftreg init`."""

import asyncio
import contextlib
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

from chaos.cluster.processes import wait_until
from raftreg.offline import copied_directory
from raftreg.storage.empty_disk import permit_file
from tests.harness.cli.processes import peer_arguments, raftreg, serving, terminate
from tests.harness.serving_peers import READY_S, peer_statuses, wait_until_ready

pytestmark = pytest.mark.slow


@dataclass
class Peers:
    """The directories of a cluster. Each character of `names` is a peer."""

    directory: Path
    names: str

    def __post_init__(self):
        raftreg("init", self.directory, *peer_arguments(self.names))

    @contextlib.contextmanager
    def running(self):
        with contextlib.ExitStack() as stack:
            processes = [stack.enter_context(serving(self.directory / name)) for name in self.names]
            yield
            terminate(*processes)

    def allocate(self):
        """Run the peers until they have issued an ID and all vote, and return the ID."""
        with self.running():
            wait_until_ready(self.directory, self.names)
            return int(raftreg("id", "allocate", "--config", self.directory))

    def copy(self, name):
        return shutil.copytree(self.directory / name, self.directory.parent / f"copy of {name}")


def replace(copy, directory):
    shutil.rmtree(directory)
    shutil.copytree(copy, directory)


def overwrite(copy, directory):
    shutil.copytree(copy, directory, dirs_exist_ok=True)


def overwrite_database(copy, directory):
    shutil.copyfile(copy / "store/data.mdb", directory / "store/data.mdb")


def test_a_sole_voter_refuses_an_old_copy_however_it_was_put_back_until_a_new_epoch(tmp_path):
    peers = Peers(tmp_path / "registry", "a")
    directory = peers.directory / "a"
    peers.allocate()
    copy = peers.copy("a")
    issued = peers.allocate()
    for put_back in (overwrite_database, overwrite, replace):
        put_back(copy, directory)
        assert "`raftreg recover --from-survivor DIR`" in raftreg("serve", directory, status=1), put_back
    raftreg("recover", "--from-survivor", directory, "--yes")
    assert peers.allocate() > issued


def test_a_sole_voter_that_was_moved_needs_one_command(tmp_path):
    peers = Peers(tmp_path / "registry", "a")
    directory = peers.directory / "a"
    issued = peers.allocate()
    assert "nothing was changed" in raftreg("adopt", directory)
    replace(peers.copy("a"), directory)
    assert "`raftreg adopt DIR`" in raftreg("serve", directory, status=1)
    raftreg("adopt", directory)
    assert peers.allocate() == issued + 1


def test_one_copied_voter_recovers_from_the_others_and_three_wait_for_an_operator(tmp_path):
    peers = Peers(tmp_path / "registry", "abc")
    peers.allocate()
    old = peers.copy("a")
    issued = peers.allocate()
    replace(old, peers.directory / "a")
    shutil.rmtree(old)
    assert peers.allocate() == issued + 1
    assert "this peer votes again" in (peers.directory / "a.log").read_text()

    for name in peers.names:
        replace(peers.copy(name), peers.directory / name)

    def all_name_the_remedies():
        statuses = asyncio.run(peer_statuses(peers.directory))
        # The message about the missing leader, which comes once the voters are connected, has that command too.
        messages = [text for status in statuses.values() for text in status["errors"] if "is a copy" in text]
        return ["`raftreg adopt DIR`" in text for text in messages] == [True] * 3

    def status():
        return raftreg("status", "--json", "--config", peers.directory, status=1)

    for _ in range(2):  # a restart doesn't end the wait
        with peers.running():
            assert wait_until(all_name_the_remedies, READY_S)
            assert wait_until(lambda: "No leader can be elected" in status(), READY_S)
            assert all_name_the_remedies()
            assert "stop it first" in raftreg("adopt", peers.directory / "a", status=1)
    for name in peers.names:
        raftreg("adopt", peers.directory / name)
    assert peers.allocate() == issued + 2


@pytest.mark.parametrize(
    ("changes", "is_same"),
    [
        ({"device": 9}, True),
        ({"device": 9, "file_system": None}, True),
        ({"file_system": 9}, True),
        ({"born_ns": None}, True),
        ({"device": 9, "file_system": 9}, False),
        ({"inode": 9}, False),
        ({"born_ns": 9}, False),
    ],
)
def test_a_volume_that_is_mounted_again_is_no_copy(changes, is_same):
    recorded = {"inode": 1, "born_ns": 2, "device": 3, "file_system": 4}
    assert copied_directory._File(**recorded).is_same(copied_directory._File(**recorded | changes)) == is_same


def expire(_copy, directory):
    _, identity = permit_file(directory).read_text().split(" ", 1)
    permit_file(directory).write_text(f"1 {identity}")


def deploy_again(copy, directory):
    shutil.rmtree(directory / "store")
    permit_file(directory).unlink()
    overwrite(copy, directory)


@pytest.mark.parametrize("change", [expire, replace, deploy_again])
def test_the_empty_store_of_an_old_or_copied_init_starts_only_on_request(tmp_path, change):
    peers = Peers(tmp_path / "registry", "a")
    directory = peers.directory / "a"
    change(peers.copy("a"), directory)
    assert f"`raftreg bootstrap {directory}`" in raftreg("serve", directory, status=1)
    raftreg("bootstrap", directory)
    assert peers.allocate() == 1
    assert "nothing was changed" in raftreg("bootstrap", directory)
    assert not permit_file(directory).exists()
