"""Every command takes a directory that is a new disk or a link, and leaves it where it is."""

import errno
import itertools
import os
import shutil
from pathlib import Path

import pytest

from raftreg import config
from raftreg.offline import joining
from raftreg.offline.init import InitError
from raftreg.storage.directories import fill_directory, is_vacant, move_aside
from raftreg.storage.identity import read_identity
from tests.harness.cli.processes import peer_arguments, raftreg
from zonegw.group.directory import PeerDirectory, PeerRecord


@pytest.fixture(params=["disk", "link"])
def prepare(request, tmp_path, monkeypatch):
    """Makes a path a new disk, or a link to one. Only root can mount, so renames get the kernel's errors here."""
    disks, rename = {}, os.rename

    def disk_of(path):
        return next((one for one in (path.parent.resolve() / path.name).parents if one in disks), None)

    def checked(source, target):
        if disk_of(Path(source)) != disk_of(Path(target)):
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        if {Path(source), Path(target)} & disks.keys():
            raise OSError(errno.EBUSY, "Device or resource busy")
        rename(source, target)

    def prepared(path):
        disk = path if request.param == "disk" else tmp_path / f"disk{len(disks)}"
        (disk / "lost+found").mkdir(parents=True)
        if disk != path:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.symlink_to(disk)
        disks[disk] = path
        return path

    monkeypatch.setattr(os, "rename", checked)
    yield prepared
    for disk, path in disks.items():
        assert (path / "lost+found").samefile(disk / "lost+found")


def invitation():
    raft, api = {"a": "127.0.0.1:1", "b": "127.0.0.1:2"}, {"a": "https://127.0.0.1:3", "b": "https://127.0.0.1:4"}
    return joining.Invitation("b", "c1", 1, 1, ["a"], [], 2, raft, api, b"ca", b"cert", b"key")


@pytest.mark.slow
def test_a_cluster_and_its_observer_are_made_on_prepared_directories(tmp_path, prepare):
    cluster = prepare(tmp_path / "cluster")
    for part in ("a", "b/store", "near"):
        prepare(cluster / part)
    raftreg("init", cluster, "--offline", *peer_arguments("abc"))
    raftreg("observer", "add", cluster, "near=127.0.0.1:1", "--offline")
    for name in ("a", "b", "c", "near"):
        assert read_identity(config.load(cluster / name).data_dir).peer == name
        assert not (cluster / name / "tls/key.pem").stat().st_mode & 0o077
    assert "exists already" in raftreg("init", cluster, "--offline", *peer_arguments("abc"), status=1)


@pytest.mark.parametrize("part", ["", "store"])
def test_a_peer_joins_on_a_prepared_directory_unless_it_has_content(tmp_path, prepare, part):
    theirs = prepare(tmp_path / "b" / part) / "theirs"
    theirs.touch()
    with pytest.raises(InitError, match="not empty"):
        joining.make_peer(tmp_path / "b", invitation())
    theirs.unlink()
    for _ in range(2):
        assert read_identity(joining.make_peer(tmp_path / "b", invitation()).data_dir).peer == "b"


def test_the_directory_of_a_group_is_made_on_a_prepared_one(tmp_path, prepare):
    directory, record = PeerDirectory(prepare(tmp_path / "group")), PeerRecord("a", "z", "g", "id", ["a"], {})
    directory.create(record, {"key.pem": b"key"})
    assert (directory.read(), directory.tls.key.read_bytes()) == (record, b"key")


def test_a_store_is_set_aside_on_its_own_disk_and_replaces_no_earlier_one(tmp_path, prepare):
    file = prepare(tmp_path / "store") / "data.mdb"
    file.write_text("first")
    aside = move_aside(file, "store.old")
    assert not file.exists()
    file.write_text("second")
    with pytest.raises(FileExistsError):
        move_aside(file, "store.old")
    assert (aside / "data.mdb").read_text() == "first"


def test_a_directory_is_complete_or_can_be_filled_again_after_an_interruption(tmp_path, monkeypatch):
    names, rename = ("a/key", "last", "z"), os.rename

    def fill(path, text):
        with fill_directory(path, "last") as unfinished:
            (unfinished / "a").mkdir()
            for name in names:
                (unfinished / name).write_text(text)

    for step in range(len(names) + 1):
        path, calls = tmp_path / str(step), itertools.count(-step)
        path.mkdir()

        def interrupted(source, target, calls=calls):
            if not next(calls):
                raise InterruptedError
            rename(source, target)

        with monkeypatch.context() as patch:
            patch.setattr(os, "rename", interrupted)
            patch.setattr(shutil, "rmtree", lambda *_, **__: None)  # a killed process cleans nothing up
            with pytest.raises(InterruptedError):
                fill(path, "old")
        assert is_vacant(path, "last")
        fill(path, "new")
        assert [(path / name).read_text() for name in names] == ["new"] * 3
        assert sorted(os.listdir(path)) == ["a", "last", "z"]
