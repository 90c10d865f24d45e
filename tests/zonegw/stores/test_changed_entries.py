"""`zonegw config check` on a change of [[stores]]."""

import asyncio
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.formats.make import HERE
from tests.harness.ceph import entry as pool_entry
from tests.harness.cli.in_process import run_main
from tests.harness.gateway import NOWHERE, running, until
from tests.harness.group import group
from tests.harness.stores.entries import ACCEPTED, REFUSED, check, directory_entry, entry
from tests.harness.stores.rbd import pool
from zonegw.cli.main import main
from zonegw.stores.interface import mint_key

__all__ = ["pool"]  # a fixture

pytestmark = pytest.mark.slow


async def upload(at: Path, stores: str, count: int = 2) -> None:
    async with running(at, more=stores) as zone:
        for number in range(count):
            await zone.create_active(b"image %d" % number)


def contents(at: Path) -> dict[Path, bytes | bool]:
    return {path: path.is_file() and path.read_bytes() for path in at.rglob("*") if path.name != "zonegw.toml"}


MISTAKES = {
    "dropped": (directory_entry(), ""),
    "renamed": (directory_entry(), directory_entry("imgs")),
    "mistyped": (directory_entry(), directory_entry(directory="typo")),
    "deduplicated": (directory_entry(more="deduplicate = true"), directory_entry(directory="typo")),
    "swapped": (directory_entry() + directory_entry("b", "b"), directory_entry(directory="b") + directory_entry("b")),
    "given to another zone": (directory_entry(), directory_entry(more='zone = "ams"')),
    "implicit store replaced": ("", directory_entry("default")),
    "back to the implicit store": (directory_entry("default"), ""),
}


@pytest.mark.parametrize(("right", "wrong"), MISTAKES.values(), ids=MISTAKES)
async def test_a_change_that_loses_data_is_refused_and_can_be_undone(tmp_path, right, wrong):
    await check(tmp_path, right, ACCEPTED)
    await upload(tmp_path, right)
    (tmp_path / "typo").mkdir()
    (tmp_path / "data/store/lock.mdb").unlink()
    before = contents(tmp_path)
    assert "the data of 2 images" in await check(tmp_path, wrong, REFUSED)
    assert contents(tmp_path) == before
    await upload(tmp_path, wrong, 0)
    await check(tmp_path, right, ACCEPTED)


async def test_uploads_under_a_wrong_name_do_not_prevent_the_undo(tmp_path):
    await upload(tmp_path, directory_entry())
    await upload(tmp_path, directory_entry("imgs"), 1)
    assert "stores[imgs]: the store has the data of 1 image " in await check(tmp_path, directory_entry(), ACCEPTED)


async def test_a_store_that_was_added_can_be_dropped_while_it_is_empty_or_if_it_is_abandoned(tmp_path):
    await upload(tmp_path, "")
    assert "is valid" in await check(tmp_path, directory_entry("default", "data/data") + directory_entry(), ACCEPTED)
    await upload(tmp_path, directory_entry(), 0)
    assert "is valid" in await check(tmp_path, "", ACCEPTED)
    await upload(tmp_path, directory_entry())
    assert (line := 'abandoned_stores = ["images"]') in await check(tmp_path, "", REFUSED)
    assert "remove its name" in await check(tmp_path, "", ACCEPTED, f"{line}\n")
    await upload(tmp_path, "", 0)
    assert "is valid" in await check(tmp_path, "", ACCEPTED)


@pytest.mark.parametrize("more", ["", "deduplicate = true"])
async def test_a_move_is_accepted_once_it_is_complete(tmp_path, more):
    await upload(tmp_path, directory_entry(more=more))
    shutil.copytree(tmp_path / "images", tmp_path / "new")
    await upload(tmp_path, directory_entry(more=more), 1)
    assert "1 image are in" in await check(tmp_path, directory_entry(directory="new"), REFUSED)
    shutil.rmtree(tmp_path / "new")
    (tmp_path / "images").rename(tmp_path / "new")
    assert "is valid" in await check(tmp_path, directory_entry(directory="new"), ACCEPTED)
    (tmp_path / "new/store.id").unlink()
    assert "to store.id" in await check(tmp_path, directory_entry(directory="new"), REFUSED)


@pytest.mark.parametrize("lost", ["images", "data"])
async def test_a_lost_disk_is_no_mistake(tmp_path, lost):
    await upload(tmp_path, directory_entry())
    shutil.rmtree(tmp_path / lost)
    assert "is valid" in await check(tmp_path, directory_entry(), ACCEPTED)


async def test_retained_data_count(tmp_path, cluster):
    async with running(tmp_path, registry=cluster, more=directory_entry() + "[deletion]\ndelay_h = 1\n") as zone:
        assert await zone.status("DELETE", (await zone.create_active(b"data"))["self"]) == 204
        await until(lambda: zone.gateway.store.committed().count("graves"), "the delete to be confirmed")
    await check(tmp_path, "", REFUSED)


@pytest.mark.release
async def test_the_next_file_is_checked_beside_a_running_group(tmp_path):
    async with group(tmp_path, more=directory_entry()) as three:
        image = await three["a"].create_active(b"data")
        await three["a"].create()  # a peer writes what it has applied with the next entry, or a moment later
        for name in "abc":
            file = three.file(name)
            shutil.copytree(file.parent / "images", file.parent / "moved")
            for directory, status in (("typo", REFUSED), ("moved", ACCEPTED)):
                following = file.with_suffix(".toml.new")
                following.write_text(file.read_text().replace('directory = "images"', f'directory = "{directory}"'))
                command = [Path(sys.executable).with_name("zonegw"), "config", "check", "--config", following]
                done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
                assert (done.returncode, "stores[images]" in done.stderr) == (status, bool(status)), done.stderr
            assert await three[name].data(image) == b"data"


def test_the_database_of_a_release_without_addresses_is_checked(tmp_path):
    def checked(name: str, text: str, status: int) -> str:
        (tmp_path / name).write_text(text)
        return run_main(main, "config", "check", "--config", tmp_path / name, status=status)

    with tarfile.open(HERE / "3c86735/group.tar.xz") as archive:
        archive.extractall(tmp_path)
    text = re.sub(r'(_listen = "127.0.0.1):\d+', r"\1:0", (tmp_path / "zonegw.toml").read_text())
    assert "stores[default]" in checked("zonegw.toml", text + directory_entry("default"), REFUSED)
    assert "is valid" in checked("zonegw.toml", text, ACCEPTED)
    assert "stores[default]" in checked("zonegw.toml.new", text.replace('= "data"', '= "typo"'), REFUSED)
    assert not list(tmp_path.rglob("lock.mdb"))
    shutil.rmtree(tmp_path / "data/data")
    assert "is valid" in checked("zonegw.toml.new", text, ACCEPTED)
    (tmp_path / "data/data/incoming").mkdir(parents=True)  # as a start on the new disk does
    assert "to store.id" in checked("zonegw.toml", text, ACCEPTED)


@pytest.mark.release
@pytest.mark.needs("openstack")
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("kind", "other"), [("swift", "s3"), ("s3", "swift")])
async def test_a_store_without_files_is_asked_for_its_data(tmp_path, swift_server, kind, other):
    def store(container: str, kind: str = kind, **more: str) -> str:
        return entry(kind, swift_server, container, name="images", **more)

    right, wrong = mint_key(), mint_key()
    for container in (right, wrong):
        await swift_server.ask("PUT", container)
    await upload(tmp_path, store(right))
    unreachable = store(right, **{"auth_url" if kind == "swift" else "endpoint": NOWHERE})
    for mistake in (store(wrong), store("absent"), directory_entry(), unreachable):
        assert "the data of 2 images" in await check(tmp_path, mistake, REFUSED)
    assert "is valid" in await check(tmp_path, store(right, other), ACCEPTED)
    await upload(tmp_path, store(wrong), 1)
    assert "lacks 1 of the 3" in await check(tmp_path, store(right), ACCEPTED)


@pytest.mark.release
@pytest.mark.needs("ceph")
@pytest.mark.timeout(300)
async def test_a_mistyped_pool_is_refused(tmp_path, ceph, pool):
    await upload(tmp_path, stores := pool_entry(ceph, pool=pool))
    assert "can't be read" in await check(tmp_path, pool_entry(ceph, pool="typo"), REFUSED)
    moved = shutil.copy(ceph.conf, tmp_path)
    assert "is valid" in await check(tmp_path, stores.replace(str(ceph.conf), str(moved)), ACCEPTED)
