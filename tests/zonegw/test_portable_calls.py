"""Both programs work without the system calls that macOS lacks. Linux imitates their absence."""

import errno
import os
import socket
import stat

import lmdb
import pytest

from raftreg.service import mapped_file
from raftreg.storage import snapshot_file
from tests.harness.restoring import restorable, zone_of
from zonegw.operators import socket as control
from zonegw.stores import file_writer


@pytest.fixture(autouse=True)
def as_on_macos(monkeypatch, tmp_path):
    fchmod = os.fchmod

    def of_files_only(handle, mode):
        if stat.S_ISSOCK(os.fstat(handle).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")
        fchmod(handle, mode)

    monkeypatch.setattr(os, "fchmod", of_files_only)
    for name in ("fdatasync", "posix_fallocate", "posix_fadvise", "sched_getaffinity", "splice", "copy_file_range"):
        monkeypatch.delattr(os, name, raising=False)
    monkeypatch.delattr(socket, "TCP_INFO", raising=False)
    monkeypatch.setattr(control, "_DESCRIPTORS", tmp_path / "no proc")


@pytest.mark.slow
async def test_an_image_is_stored_served_and_backed_up(tmp_path, monkeypatch):
    monkeypatch.setattr(file_writer, "SYNC_BYTES", 1)
    monkeypatch.setattr(snapshot_file, "_UNSYNCED_BYTES_MAX", 1)
    data = b"image" * 300_000
    async with restorable(tmp_path) as registry, zone_of(registry, tmp_path / ("long" * 30)) as zone:
        assert await zone.data(await zone.create_active(data)) == data
        assert (await registry.save()).stat().st_size
        directory = zone.gateway.config.data_dir
        assert stat.S_IMODE((directory / control.SOCKET).stat().st_mode) == 0o600
        with socket.socket(socket.AF_UNIX) as operator, control.address_of(directory) as address:
            operator.connect(address)


def test_a_database_that_was_cut_off_is_extended_and_keeps_its_bytes(tmp_path):
    file = tmp_path / "data.mdb"
    with lmdb.open(str(tmp_path)) as environment:
        with environment.begin(write=True) as txn:
            txn.put(b"key", b"x" * 300_000)
        whole = file.read_bytes()
        os.truncate(file, 100_000)
        mapped_file.pad_truncated(environment, tmp_path)
    assert file.read_bytes()[: len(whole)] == whole[:100_000].ljust(len(whole), b"\0")
