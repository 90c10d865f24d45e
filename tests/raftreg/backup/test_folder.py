"""Scheduled backups keep archive files in a folder beside them."""

import json
import shutil
from contextlib import closing

import pytest

from raftreg import config
from raftreg.archive.directory import Directory, Files
from raftreg.archive.file import digest_of
from raftreg.backup import create as backup
from raftreg.backup import retention, run
from raftreg.backup.file import BackupError, names_beside
from raftreg.backup.folder import files_beside, folder_name
from raftreg.cli.main import main
from raftreg.offline import init
from raftreg.raft.engine import regular_entry
from raftreg.state import machine
from raftreg.state.history.archived import File
from raftreg.storage.store import Store
from tests.harness.state.stored_peers import entry_of, fill
from tests.harness.state_life import delete

HOUR_US = 3600 * 10**6


class Peer:
    """A stopped peer with two archive files."""

    def __init__(self, directory, cluster_id, name):
        self.settings, self.cluster_id = config.load(directory / "registry" / name), cluster_id
        self.backups, self.own = directory / "backups", Directory(self.settings.data_dir)
        self.folder = Files(self.backups / folder_name(cluster_id, name))
        fill(self.settings, 3)
        self.apply(delete(1), delete(2), {"op": "compact_changes", "floor": 1000})
        for serial, data in enumerate((b"first history", b"second history"), 1):
            self.own.write(File(serial, digest_of(data), len(data)).name, data)
            self.apply(
                {"op": "add_archive_file", "digest": digest_of(data), "size": len(data)},
                {"op": "archive_images", "serial": serial, "numbers": [serial]},
            )
        self.names = self.own.names()

    def apply(self, *commands):
        with closing(Store(self.settings.data_dir, map_size_bytes=1 << 30)) as store:
            index = machine.applied_index(store.view()) + 1
            assert all("ok" in result for result in machine.apply(store.view(), index, entry_of(*commands)))
            store.delete_log(index, index)
            store.put_log(index, 3, regular_entry(entry_of(*commands)))
            store.commit()

    def expire_first(self):
        self.apply({"op": "expire_archive", "serials": [1], "history_keep_s": 0})
        (self.own.path / self.names[0]).unlink()

    def back_up(self, hour, keep=1):
        name = self.settings.name
        job = run.Job(
            str(self.settings.data_dir), self.cluster_id, name, str(self.backups), 3600, keep, 0, {}, hour * HOUR_US
        )
        run.run(job, lambda event, **facts: None, hour * HOUR_US)
        return self.backups / retention.file_name(self.cluster_id, name, hour * HOUR_US)


@pytest.fixture
def peer(tmp_path):
    peers = [init.PlannedPeer(name, f"127.0.0.1:{at}1", f"127.0.0.1:{at}2") for at, name in enumerate("abc", 1)]
    return Peer(tmp_path, init.initialise(tmp_path / "registry", init.Plan(peers), offline=True), "a")


def found(file):
    return [name for name, data in files_beside(file) if data]


def test_peers_keep_a_file_once_until_none_of_their_backups_names_it(peer, tmp_path):
    other = Peer(tmp_path, peer.cluster_id, "b")
    first, of_other, _ = peer.back_up(0), other.back_up(0), peer.back_up(1, keep=2)
    assert b"first history" not in first.read_bytes()
    assert len({path.stat().st_ino for path in peer.backups.glob("*.archive/*")}) == 2
    renamed, whole = peer.backups / "before the upgrade.backup", first.read_bytes()
    first.rename(renamed)
    peer.expire_first()
    assert names_beside(peer.back_up(2)) == peer.names[1:]
    assert peer.folder.names() == peer.names
    renamed.unlink()
    first.write_bytes(whole[:-1])
    peer.back_up(3)
    assert peer.folder.names() == peer.names, "an unreadable backup may name it"
    first.unlink()
    (peer.folder.path / f"{peer.names[0]}.new").touch()
    (peer.folder.path / "notes").touch()
    peer.back_up(4)
    assert sorted(path.name for path in peer.folder.path.iterdir()) == [peer.names[1], "notes"]
    assert found(of_other) == peer.names


def test_the_folder_is_repaired_and_keeps_what_the_peer_has_lost(peer):
    peer.back_up(0)
    path = peer.folder.path / peer.names[0]
    (peer.own.path / peer.names[1]).unlink()
    for hour, spoil in enumerate((path.unlink, lambda: path.write_bytes(b"short")), 1):
        spoil()
        assert found(peer.back_up(hour)) == peer.names
    path.write_bytes(b"FIRST history")
    assert [found(peer.back_up(2 + 56 * third)) for third in (1, 2, 3)][-1] == peer.names
    (peer.folder.path / peer.names[1]).unlink()
    assert backup.verify(peer.back_up(200))[0].archive_missing == 1


def test_no_backup_counts_whose_archive_file_is_not_read_back(peer, monkeypatch):
    before, write = peer.back_up(0), Files.write
    shutil.rmtree(peer.folder.path)
    monkeypatch.setattr(Files, "write", lambda self, name, data: write(self, name, data.upper()))
    with pytest.raises(BackupError, match="not read back"):
        peer.back_up(1)
    assert [path for path in peer.backups.rglob("*") if path.is_file()] == [before]


def test_a_backup_restores_with_its_folder_and_says_what_it_lacks_alone(peer, tmp_path, capsys):
    file, alone, link = peer.back_up(0), tmp_path / "alone", tmp_path / "latest"
    link.symlink_to(file)
    whole = file.read_bytes()
    start = whole.index(peer.names[0].encode())
    for at in range(start - 9, start + 91, 3):
        alone.write_bytes(whole[:at] + bytes((whole[at] ^ 1,)) + whole[at + 1 :])
        with pytest.raises(BackupError, match="corrupt"):
            backup.verify(alone)
    alone.write_bytes(whole)
    advice = f"2 archive files are missing, unreadable or corrupt in {tmp_path / peer.folder.path.name}"
    for path, lacking, words in ((link, [], "is complete"), (alone, peer.names, advice)):
        assert main(["backup", "verify", str(path), "--json"]) == bool(lacking)
        assert json.loads(capsys.readouterr().out)["archive_not_found"] == lacking
        shutil.rmtree(peer.own.path.parent)
        assert main(["restore", str(path), str(tmp_path / "registry" / "a"), "--offline", "--yes"]) == 0
        assert words in capsys.readouterr().out
        assert peer.own.names() + lacking == peer.names
