"""Imports unpack, convert with the real qemu-img, and inject properties."""

import asyncio
import bz2
import gzip
import hashlib
import io
import lzma
import os
import random
import subprocess
import sys
import zipfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
import zstandard

from tests.harness import disk_images
from tests.harness.gateway import OCTETS, running, settings, until
from tests.harness.group import group
from tests.harness.images_api.imports import imported, job_is_over, last_message, method, stage, start, status_becomes
from tests.harness.stores.data_files import files, no_bytes
from tests.harness.web_source import web_source
from zonegw.errors import ConfigError
from zonegw.imports import preparation, runner, worker, workspace

pytestmark = pytest.mark.slow

MIB = 1 << 20
DISK = random.Random(1).randbytes(200_000).ljust(MIB, b"\0") + b"end".ljust(MIB, b"\0")
STEPS = '[import]\nunpack = true\nconvert_to = "raw"\ninject = { hw_disk_bus = "scsi" }\n'
DIRECT = method("glance-direct")


def zipped(*members):
    with zipfile.ZipFile(file := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for number, member in enumerate(members):
            archive.writestr(f"../{number}", member)
    return file.getvalue()


PACKERS = {
    "gunzip": gzip.compress, "unxz": lambda data: lzma.compress(data, preset=0), "bunzip2": bz2.compress,
    "unzstd": zstandard.ZstdCompressor(write_checksum=True).compress, "unzip": zipped,
}  # fmt: skip


def converted(directory, driver, *options, data=DISK):
    (directory / "in").write_bytes(data)
    subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", driver, *options, "in", "out"], cwd=directory, check=True)
    return (directory / "out").read_bytes()


async def staged(zone, data, disk_format, container_format="bare", user="alice"):
    image = await zone.create(disk_format=disk_format, container_format=container_format, user=user)
    assert await stage(zone, image, data, user=user) == 204
    return image


def work_files(directory):
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            found.append(os.readlink(link))
    return [name for name in found if name.startswith(str(directory)) and name.endswith("(deleted)")]


async def refusal(zone, data, disk_format):
    image = await staged(zone, data, disk_format)
    shown = await imported(zone, image, DIRECT)
    assert (shown["status"], shown["disk_format"], shown["size"]) == ("queued", disk_format, None)
    assert "hw_disk_bus" not in shown
    await no_bytes(zone)
    await until(lambda: not work_files(zone.gateway.config.data_dir), "the work files to be closed")
    return await last_message(zone, image)


@pytest.fixture
def stalled(monkeypatch):
    """The children of steps. They never end, until the patch is undone."""
    children, begin = [], workspace.Workspace._start

    def stalling(space, _arguments):
        children.append(begin(space, ("run", "sh", "-c", "echo '(42.00/100%)'; exec sleep 170")))
        return children[-1]

    monkeypatch.setattr(workspace.Workspace, "_start", stalling)
    monkeypatch.setattr(runner, "PROGRESS_S", 0.02)
    return children


@pytest.mark.parametrize("kind", PACKERS)
def test_packed_data_come_out_whole_or_not_at_all(tmp_path, kind):
    def unpacked(data):
        (tmp_path / "in").write_bytes(data)
        worker.unpack(kind, str(tmp_path / "in"), str(tmp_path / "out"), MIB)
        return (tmp_path / "out").read_bytes()

    chance, pack = random.Random(kind), PACKERS[kind]
    plain = chance.randbytes(3000) + bytes(140_000)
    first = b"" if kind == "unzip" else pack(plain[:2500])
    packed = first + pack(plain[2500:]) if first else pack(plain)
    assert unpacked(packed) == plain
    for at in (len(first) + 1, len(packed) - 1, *chance.sample(range(len(first) + 1, len(packed)), 10)):
        for damaged in (packed[:at], packed[:at] + bytes([packed[at] ^ 1]) + packed[at + 1 :]):
            try:
                found = unpacked(damaged)
            except Exception:
                continue
            assert found == plain, at


@pytest.mark.parametrize("driver", ["qcow2", "vmdk", "vdi"])
@pytest.mark.needs("qemu-img")
def test_a_disk_that_lacks_its_last_byte_is_not_whole(tmp_path, driver):
    size, file = len(converted(tmp_path, driver)), str(tmp_path / "out")
    worker.check_whole(driver, file)
    os.truncate(file, size - 1)
    with pytest.raises(EOFError, match=f"{size - 1} of at least {size} bytes"):
        worker.check_whole(driver, file)


@pytest.mark.release
@pytest.mark.needs("qemu-img")
async def test_many_imports_of_every_format_become_raw_disks(tmp_path):
    sources = [
        ("qcow2", PACKERS["unzstd"](converted(tmp_path, "qcow2", "-c"))),
        ("vmdk", zipped(converted(tmp_path, "vmdk", "-o", "subformat=streamOptimized"))),
        ("vhd", converted(tmp_path, "vpc", "-o", "subformat=fixed,force_size")),
        ("vhdx", gzip.compress(converted(tmp_path, "vhdx"), 1)),
        ("vdi", converted(tmp_path, "vdi")),
        ("raw", bz2.compress(DISK)),
        ("raw", DISK),
    ]
    async with (
        web_source(PACKERS["unxz"](converted(tmp_path, "qcow2"))) as source,
        running(tmp_path, more=STEPS + source.allowed(), imports_running_max=4) as zone,
    ):
        jobs = [(await staged(zone, data, disk_format), DIRECT) for disk_format, data in sources]
        by_url = await zone.create(disk_format="qcow2", container_format="bare", hw_disk_bus="ide")
        jobs.append((by_url, method("web-download", uri=source.url("/image"))))
        expected = {
            "disk_format": "raw", "size": len(DISK), "virtual_size": len(DISK), "hw_disk_bus": "scsi",
            "checksum": hashlib.md5(DISK).hexdigest(), "os_hash_value": hashlib.sha512(DISK).hexdigest(),
        }  # fmt: skip
        for shown in await asyncio.gather(*(imported(zone, *job) for job in jobs)):
            assert shown["status"] == "active", await last_message(zone, shown)
            assert {name: shown[name] for name in expected} == expected
            assert await zone.data(shown) == DISK
        await until(lambda: len(files(zone)) == len(jobs) and not work_files(tmp_path), "the originals to go")


async def test_uploads_isos_ramdisks_and_compressed_containers_keep_their_bytes(tmp_path):
    packed = gzip.compress(b"data")
    async with running(tmp_path, more=STEPS) as zone:
        for data, *formats in ((disk_images.iso(), "iso"), (packed, "ari"), (packed, "qcow2", "compressed")):
            shown = await imported(zone, await staged(zone, data, *formats, user="root"), DIRECT, user="root")
            assert (shown["disk_format"], await zone.data(shown, user="root")) == (formats[0], data)
            assert "hw_disk_bus" not in shown
        assert await zone.data(await zone.create_active(packed)) == packed


@pytest.mark.release
@pytest.mark.needs("qemu-img")
async def test_a_failed_step_leaves_a_queued_image_with_the_reason_and_no_data(tmp_path, monkeypatch):
    qcow2, unsafe = converted(tmp_path, "qcow2"), disk_images.qcow2(backing=True)
    async with running(tmp_path, more=f'{STEPS}result_max_bytes = {3 * MIB}\n[inspection]\noff = ["qcow2"]') as zone:
        for data, disk_format, reason in (
            (PACKERS["unxz"](qcow2)[:-100], "qcow2", "xz, and can't be unpacked: the file is incomplete"),
            (zipped(b"one", b"two"), "raw", "has 2 files"),
            (gzip.compress(gzip.compress(DISK)), "raw", "unpack them with `gunzip`"),
            (gzip.compress(bytes(4 * MIB)), "raw", "import.result_max_bytes"),
            (converted(tmp_path, "qcow2", data=bytes(4 * MIB)), "qcow2", "import.result_max_bytes"),
            (gzip.compress(unsafe), "qcow2", "backing file"),
            (converted(tmp_path, "qcow2", data=unsafe), "qcow2", "backing file"),
            (qcow2[:-140_000], "qcow2", "qemu-img check"),
            (converted(tmp_path, "vdi")[:100_000], "vdi", "the file is incomplete"),
            (disk_images.vdi(MIB), "vdi", "Could not open 'FILE'"),
            (qcow2, "raw", "are qcow2, but disk_format is raw"),
            (qcow2, "vdi", "are qcow2, but disk_format is vdi"),
        ):
            assert reason in await refusal(zone, data, disk_format)
        damaged = await staged(zone, qcow2, "qcow2")
        files(zone)[0].write_bytes(qcow2[:-1] + b"x")
        assert (await imported(zone, damaged, DIRECT))["status"] == "queued"
        assert "corrupted" in await last_message(zone, damaged)
        monkeypatch.setattr(workspace, "free_bytes", lambda _: 0)
        assert "no free space" in await refusal(zone, qcow2, "qcow2")
        monkeypatch.setenv("PATH", str(tmp_path))
        assert "install qemu-img" in await refusal(zone, qcow2, "qcow2")


@pytest.mark.needs("qemu-img")
async def test_a_conversion_to_qcow2_stays_within_the_quota(tmp_path):
    async with running(tmp_path, more='[import]\nconvert_to = "qcow2"\n[quotas]\nimage_size_total = 2') as zone:
        assert "quota image_size_total" in await refusal(zone, b"\xff" * 2 * MIB, "raw")
        shown = await imported(zone, await staged(zone, DISK, "raw"), DIRECT)
        assert (shown["disk_format"], shown["virtual_size"]) == ("qcow2", len(DISK))
        assert await zone.data(shown) == converted(tmp_path, "qcow2")


def test_a_child_has_bounded_memory_and_ends_with_its_gateway():
    command = [sys.executable, worker.__file__, "1", "run", "sh", "-c", "ulimit -d; exec sleep 200"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as child:
        assert int(child.stdout.readline()) == worker.MEMORY_MAX_BYTES >> 10
        child.stdin.close()
        assert child.stdout.read() == b""


async def test_a_step_that_takes_too_long_is_ended(tmp_path, stalled):
    async with running(tmp_path, more=f"{STEPS}step_max_s = 0.05") as zone:
        assert "unpacking took more than 0.05 s" in await refusal(zone, gzip.compress(b"data"), "raw")
        await until(lambda: stalled[0].returncode is not None, "the child to end")


@pytest.mark.release
@pytest.mark.needs("qemu-img")
async def test_steps_show_progress_end_with_their_image_and_pass_to_another_gateway(tmp_path, stalled, monkeypatch):
    packed = gzip.compress(converted(tmp_path, "qcow2"))
    async with group(tmp_path, more=STEPS, rules="drain_max_s = 0.01") as zone:
        deleted, kept = images = [await staged(zone["b"], packed, "qcow2") for _ in range(2)]
        jobs = zone.gateway("a").roles.current.activity.jobs
        for image in images:
            assert await start(zone["c"], image, DIRECT) == 202
            await until(lambda: all("42" in job.progress for job in jobs.committed()), "progress")
        assert (await zone["b"].get(f"{kept['self']}/tasks"))["tasks"][0]["message"] == "unpacking: 42 %"
        assert await zone["a"].status("DELETE", deleted["self"]) == 204
        await until(lambda: stalled[0].returncode is not None, "the child to end")
        monkeypatch.undo()
        # As at a gateway without a copy of the staged data.
        monkeypatch.setattr(
            runner, "Preparation", lambda *given: preparation.Preparation(*given[:-1], replace(given[-1], file=None))
        )
        await zone.stop("c")
        await status_becomes(zone["b"], kept, "active")
        assert await zone["b"].data(kept) == DISK
        await until(lambda: set(zone.holders(packed)) <= {"c"} and not work_files(tmp_path), "the originals to go")


@pytest.mark.parametrize("must_succeed", [True, False])
@pytest.mark.needs("qemu-img")
async def test_all_stores_get_the_same_bytes_over_a_restart(tmp_path, cluster, monkeypatch, must_succeed):
    more = STEPS + "".join(f'[[stores]]\nname = "{name}"\ntype = "filesystem"\ndirectory = "{name}"\n' for name in "xy")
    place, between = runner.Import._place, asyncio.Event()

    async def first_only(job, store):
        if store == "fra.y":
            between.set()
            await asyncio.Future()
        await place(job, store)

    monkeypatch.setattr(runner.Import, "_place", first_only)
    async with running(tmp_path, registry=cluster, more=more) as zone:
        await zone.drained()
        image = await staged(zone, converted(tmp_path, "qcow2"), "qcow2")
        assert await start(zone, image, DIRECT | {"all_stores": True, "all_stores_must_succeed": must_succeed}) == 202
        await between.wait()
    monkeypatch.undo()
    async with running(tmp_path, registry=cluster, more=more) as zone:
        await zone.drained()
        await until(lambda: job_is_over(zone, image), "the import to end")
        shown = await zone.get(image["self"])
        assert (shown["disk_format"], shown["stores"]) == ("raw", "fra.x,fra.y")
        assert [file.read_bytes() for file in tmp_path.glob("[xy]/??/*")] == [DISK, DISK]
        await no_bytes(zone)


async def test_disk_formats_that_are_not_allowed_get_no_new_images_or_data(tmp_path):
    async with running(tmp_path) as zone:
        earlier = await zone.create(disk_format="vdi", container_format="bare")
        waiting = await staged(zone, disk_images.vdi(), "vdi")
    async with running(tmp_path, images='disk_formats = ["raw", "qcow2"]') as zone:
        assert await zone.status("POST", "/v2/images", json={"disk_format": "vmdk"}) == 400
        assert await zone.status("PUT", f"{earlier['self']}/file", data=disk_images.vdi(), headers=OCTETS) == 400
        assert await start(zone, waiting, DIRECT) == 400
        assert await zone.rename(earlier, "kept") == 200
        for name, status in (("vmdk", 400), ("raw", 200)):
            assert await zone.patch(earlier, {"op": "replace", "path": "/disk_format", "value": name}) == status


@pytest.mark.parametrize("line", ['inject = { min_ram = "1" }', "inject = { a = true }", 'convert_to = "vmdk"'])
def test_steps_that_cannot_work_are_refused_at_the_start(tmp_path, line):
    with pytest.raises(ConfigError, match=f"import.{line.split()[0]}"):
        settings(tmp_path, images='disk_formats = ["raw"]', more=f"[import]\n{line}")
