"""Inspection during uploads: unsafe data and data of another format are refused and leave nothing."""

import asyncio
import bz2
import gzip
import http.client
import io
import lzma
import struct
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st
from oslo_utils.imageutils.format_inspector import ALL_FORMATS, QcowInspector, VHDXInspector

from raftreg.service.settings import read
from tests.harness import disk_images as disks
from tests.harness.disk_images import SAFE
from tests.harness.gateway import OCTETS, Zone, running, until
from tests.harness.images_api.imports import imported, last_message, method, stage
from tests.harness.stores.data_files import files, no_bytes
from tests.harness.web_source import web_source
from zonegw.config.inspection import InspectionRules
from zonegw.data.inspection import HEAD_BYTES, Inspection
from zonegw.errors import BadRequest, ConfigError

pytestmark = pytest.mark.slow

# Declared format, and data.
DIFFERENT = [(declared, real) for declared in SAFE for real in SAFE if declared not in ("raw", real)]
UNSAFE = {
    "a backing file": ("qcow2", disks.qcow2(backing=True), "backing file"),
    "data in another file": ("qcow2", disks.qcow2(data_file=True), "another file"),
    "unknown features": ("qcow2", disks.qcow2(features=1 << 20), "features"),
    "a VMDK of an absolute path": ("vmdk", disks.vmdk(extent="/etc/passwd"), "descriptor"),
    "a VMDK of another kind": ("vmdk", disks.vmdk(kind="twoGbMaxExtentFlat"), "descriptor"),
    "a VMDK that is only a text": ("vmdk", disks.vmdk_text("/etc/passwd"), "descriptor"),
    "a VMDK of text behind a long comment": ("vmdk", disks.vmdk_text("/etc/passwd", comment_bytes=9000), "descriptor"),
    "a VMDK of text behind a byte order mark": ("vmdk", b"\xef\xbb\xbf" + disks.vmdk_text("/etc/passwd"), "descriptor"),
    "a VMDK of text without line feeds": ("vmdk", disks.vmdk_text("/etc/passwd").replace(b"\n", b"\r"), "descriptor"),
    "a VMDK that is cut off": ("vmdk", disks.vmdk()[:600], "can't be read"),
    "a VHDX without a region table": ("vhdx", b"vhdxfile".ljust(300_000, b"\0"), "can't be read"),
    "a size that nobody can have": ("qcow2", disks.qcow2(size=(1 << 64) - 1), "virtual disk's size"),
}


async def inspected(
    disk_format: str, data: bytes, *, container: str = "bare", piece: int = 65_536, rules: InspectionRules | None = None
) -> int | None:
    """Inspect data; returns the virtual size."""

    async def body() -> AsyncIterator[bytes]:
        for start in range(0, len(data), piece):
            yield data[start : start + piece]

    image = {"disk_format": disk_format, "container_format": container}
    inspection = Inspection(rules or InspectionRules(), image)
    passed = b"".join([one async for one in inspection.inspect_stream(body())])
    assert passed == data
    return inspection.virtual_size(len(data))


@pytest.mark.parametrize("piece", [pytest.param(100, marks=pytest.mark.slow), 65_536, 4 << 20])
@pytest.mark.parametrize("disk_format", SAFE)
async def test_safe_data_pass_unchanged_and_their_virtual_size_is_found(disk_format: str, piece: int) -> None:
    data, size = SAFE[disk_format]
    assert await inspected(disk_format, data, piece=piece) == size


@pytest.mark.parametrize("what", UNSAFE)
async def test_unsafe_data_are_refused_in_every_container_with_advice(what: str) -> None:
    disk_format, data, said = UNSAFE[what]
    with pytest.raises(BadRequest, match=said):
        await inspected(disk_format, data)
    if said != "virtual disk's size":
        with pytest.raises(BadRequest, match=said):
            await inspected(disk_format, data, container="ovf")


@pytest.mark.parametrize(("declared", "real"), DIFFERENT)
async def test_data_that_do_not_match_the_disk_format_are_refused_unless_mismatches_are_allowed(
    declared: str, real: str
) -> None:
    data, _ = SAFE[real]
    with pytest.raises(BadRequest, match=rf"The data are {real}( .*)?, but|The data are not {declared}"):
        await inspected(declared, data)
    assert await inspected(declared, data, rules=InspectionRules(allow_mismatch=True)) is None


@pytest.mark.parametrize("real", SAFE)
async def test_a_backup_of_a_raw_disk_is_accepted_whatever_the_guest_wrote_to_its_start(real: str) -> None:
    data, _ = SAFE[real]
    for declared in ("raw", "ami"):
        assert await inspected(declared, data) == len(data)
    assert await inspected("ploop", data) is None
    assert await inspected("vhd", disks.fixed_vhd(data)) == len(data)


# QEMU takes these for a VMDK only if it is told so, and a size matters only if the format is used.
SAFE_AS_RAW = {
    "a VMDK of text behind a byte order mark", "a VMDK of text without line feeds", "a size that nobody can have",
}  # fmt: skip


@pytest.mark.parametrize("what", sorted(UNSAFE.keys() - SAFE_AS_RAW))
async def test_unsafe_data_are_refused_as_a_raw_disk_too(what: str) -> None:
    _, data, said = UNSAFE[what]
    for declared in ("raw", "ami", "ploop"):
        with pytest.raises(BadRequest, match=said):
            await inspected(declared, data)


async def test_a_vhd_of_fixed_size_is_known_by_its_footer() -> None:
    data = disks.fixed_vhd(disks.partitioned())
    assert await inspected("vhd", data) == len(data) - 512
    with pytest.raises(BadRequest, match="not vhd"):
        await inspected("vhd", data[:-1])


@pytest.mark.parametrize("piece", [100_000, 4 << 20])
async def test_a_vmdk_with_a_footer_is_checked_at_both_ends(piece: int) -> None:
    assert await inspected("vmdk", disks.vmdk_stream(), piece=piece) == disks.GIB
    with pytest.raises(BadRequest, match="header and footer do not agree"):
        await inspected("vmdk", disks.vmdk_stream(descriptor_sectors=21), piece=piece)


@pytest.mark.parametrize("disk_format", ["raw", "ami", "vhd"])
async def test_a_raw_disk_may_be_encrypted_and_an_unsupported_format_is_refused(disk_format: str) -> None:
    data = disks.luks() if disk_format != "vhd" else disks.fixed_vhd(disks.luks())
    assert await inspected(disk_format, data) == 8192
    with pytest.raises(BadRequest, match="qed"):
        await inspected(disk_format, disks.qed(), rules=InspectionRules(allow_mismatch=True))


async def test_data_that_are_two_formats_at_once_are_refused() -> None:
    data = bytearray(disks.iso())
    data[:1024] = disks.qcow2()[:1024]
    for declared in ("iso", "qcow2"):
        with pytest.raises(BadRequest, match="The data are"):
            await inspected(declared, bytes(data))


async def test_an_iso_with_a_partition_table_is_an_iso() -> None:
    data = bytearray(disks.iso())
    data[:512] = disks.partitioned(disks.FAT_PARTITION)[:512]
    assert await inspected("iso", bytes(data)) == 2_048_000


async def test_inspection_can_be_turned_off_for_a_format() -> None:
    rules = read(InspectionRules, {"off": ["qcow2"]}, Path(), "inspection")
    assert await inspected("qcow2", b"anything", rules=rules) is None
    with pytest.raises(BadRequest, match="not vmdk"):
        await inspected("vmdk", b"anything", rules=rules)


@pytest.mark.parametrize("table", [{"off": ["qcow3"]}, {"off": "qcow2"}, {"allow_mismatch": 1}, {"on": ["raw"]}])
def test_invalid_inspection_settings_are_refused_at_start(table: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"inspection\."):
        read(InspectionRules, table, Path(), "inspection")


# Through the gateway.


async def test_a_refused_upload_leaves_nothing_and_can_be_repeated_with_valid_data(zone: Zone) -> None:
    image = await zone.create(name="n", disk_format="qcow2", container_format="bare")
    for data, said in ((disks.qcow2(backing=True), "backing file"), (disks.vdi(), "set disk_format")):
        async with zone.ask("PUT", f"{image['self']}/file", data=data, headers=OCTETS) as answer:
            assert answer.status == 400
            assert said in await answer.text()
        await until(lambda: not files(zone), "the bytes to go")
        assert zone.gateway.store.read().count("uploads") == zone.gateway.blobs.own_stores.local.used_bytes == 0
        assert (await zone.get(image["self"]))["status"] == "queued"
    await zone.upload(image, disks.qcow2())
    shown = await zone.get(image["self"])
    assert (shown["status"], shown["virtual_size"]) == ("active", disks.GIB)


async def test_unacceptable_data_are_refused_before_the_upload_ends(zone: Zone) -> None:
    """The client never ends its upload."""
    image = await zone.create(name="n", disk_format="vdi", container_format="bare")
    never = asyncio.Event()

    async def body() -> AsyncIterator[bytes]:
        yield disks.qcow2().ljust(2 << 20, b"\0")
        await never.wait()

    assert await zone.status("PUT", f"{image['self']}/file", data=body(), headers=OCTETS) == 400
    assert not files(zone)


async def test_a_client_that_sends_everything_before_it_reads_gets_the_reason_of_the_refusal(zone: Zone) -> None:
    """Most clients do so; if the connection were closed, they would not get the response."""
    image = await zone.create(name="n", disk_format="vdi", container_format="bare")

    def put() -> tuple[int, str]:
        client = http.client.HTTPConnection(*zone.gateway.address, timeout=60)
        headers = OCTETS | {"X-Auth-Token": zone.tokens["alice"]}
        client.request("PUT", f"{image['self']}/file", disks.qcow2().ljust(12 << 20, b"\0"), headers)
        with client.getresponse() as answer:
            return answer.status, answer.read().decode()

    status, said = await asyncio.to_thread(put)
    assert (status, "set disk_format" in said) == (400, True)


async def test_v1_refuses_unsafe_data(zone: Zone) -> None:
    headers = OCTETS | {"x-image-meta-disk_format": "vmdk", "x-image-meta-container_format": "bare"}
    seed = zone.gateway
    with seed.store.transaction() as txn:
        seed.db.ids.add(txn, 1, 10, 1)
    bad, good = disks.vmdk(extent="/etc/shadow"), disks.vmdk()
    async with zone.ask("POST", "/v1/images", data=bad, headers=headers | {"x-image-meta-name": "n"}) as answer:
        assert (answer.status, "descriptor" in await answer.text()) == (400, True)
    assert await zone.names() == []
    async with zone.ask("POST", "/v1/images", data=good, headers=headers | {"x-image-meta-name": "n"}) as answer:
        assert answer.status == 201, await answer.text()
    [image] = (await zone.get("/v2/images"))["images"]
    assert image["virtual_size"] == disks.GIB


@pytest.mark.parametrize("declared", ["qcow2", "raw"])
@pytest.mark.parametrize("safe", [True, False])
async def test_staged_and_downloaded_data_are_inspected_before_their_import(
    tmp_path: Path, safe: bool, declared: str
) -> None:
    data = disks.qcow2(backing=not safe)
    async with web_source(data) as source, running(tmp_path, more=source.allowed()) as zone:
        for name in ("glance-direct", "web-download"):
            image = await zone.create(name=name, disk_format=declared, container_format="bare")
            if name == "glance-direct":
                assert await stage(zone, image, data) == 204
            body = method(name, **({"uri": source.url("/image")} if name == "web-download" else {}))
            shown = await imported(zone, image, body)
            if safe:
                assert (shown["status"], shown["virtual_size"]) == (
                    "active",
                    disks.GIB if declared == "qcow2" else len(data),
                )
                assert await zone.data(image) == data
            else:
                assert (shown["status"], shown["os_glance_failed_import"]) == ("queued", "fra")
                assert "backing file" in await last_message(zone, image)
                await no_bytes(zone)


async def test_the_formats_of_an_image_with_data_can_not_be_changed(zone: Zone) -> None:
    image = await zone.create_active(b"x")
    for name, value in (("disk_format", "qcow2"), ("container_format", "ovf")):
        assert await zone.patch(image, {"op": "replace", "path": f"/{name}", "value": value}) == 403
        assert await zone.patch(image, {"op": "replace", "path": f"/{name}", "value": image[name]}) == 200


# -- what QEMU opens although the header is unusual -----------------------------------------------------------------

line_ends = st.sampled_from((b"\n", b"\r\n"))
comments = st.binary(max_size=60).map(lambda text: b"#" + text.replace(b"\n", b""))
descriptors = st.builds(
    lambda lines, end, version, kind: end.join([*lines, version, kind, b'RW 4 FLAT "/etc/hostname" 0', b""]),
    st.lists(comments | st.just(b"") | st.just(b"  "), max_size=4), line_ends,
    st.sampled_from((b"version=1", b"version=3", b"VERSION=1", b" version = 1")),
    st.sampled_from((b'createType="monolithicFlat"', b'createType="\xe9"', b"")),
)  # fmt: skip


@given(descriptors, st.sampled_from(("raw", "vmdk", "qcow2", "iso", "ami", "ploop")), st.booleans())
def test_no_text_descriptor_of_a_vmdk_passes(data: bytes, declared: str, is_lenient: bool) -> None:
    rules = InspectionRules(allow_mismatch=is_lenient)
    with pytest.raises(BadRequest, match="not safe"):
        asyncio.run(inspected(declared, data, rules=rules))


@pytest.mark.release
@given(st.integers(16, 600), st.sampled_from(("raw", "qcow2", "ami")))
def test_a_header_that_is_cut_off_still_counts(size: int, declared: str) -> None:
    with pytest.raises(BadRequest):
        asyncio.run(inspected(declared, disks.qcow2(backing=True)[:size]))


@pytest.mark.parametrize("declared", ["vmdk", "raw"])
@pytest.mark.parametrize(
    "data",
    [
        disks.vmdk().replace(b"version=1\n", b'version=1\nparentFileNameHint="/etc/hostname"\n'),
        disks.vmdk(size=0),
        b"COWD".ljust(4096, b"\0"),
        b"# \xe9\nversion=1\n",
    ],
    ids=["a parent", "no capacity", "version 3 of the format", "a comment that is no text"],
)
async def test_a_vmdk_that_may_name_other_files_is_refused(data: bytes, declared: str) -> None:
    with pytest.raises(BadRequest, match="not safe"):
        await inspected(declared, data, rules=InspectionRules(allow_mismatch=True))


class Failing(QcowInspector):
    """Fails for data that it does not expect."""

    def post_process(self) -> None:
        raise IndexError


async def test_an_inspector_that_fails_counts_as_unsafe(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(ALL_FORMATS, "qcow2", Failing)
    with pytest.raises(BadRequest, match="may be qcow2 and are not safe"):
        await inspected("raw", b"anything")


@given(st.binary(max_size=3000) | st.text(max_size=3000).map(str.encode))
def test_ordinary_data_pass_as_raw(data: bytes) -> None:
    asyncio.run(inspected("raw", b"data " + data))


@pytest.mark.parametrize("kind", ["regions", "metadata"])
async def test_long_tables_of_a_vhdx_are_searched_once(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    """Such data needn't be a VHDX: all inspectors see them."""
    data, table, entries = bytearray(HEAD_BYTES), 192 << 10, 2047
    if kind == "regions":
        data[table : table + 16] = struct.pack("<IIII", 0x69676572, 0, entries, 0)
    else:
        data[table : table + 16] = struct.pack("<IIII", 0x69676572, 0, 1, 0)
        data[table + 16 : table + 32] = UUID(VHDXInspector.METAREGION).bytes_le
        data[table + 32 : table + 48] = struct.pack("<QII", 256 << 10, 65536, 1)
        data[256 << 10 : (256 << 10) + 12] = struct.pack("<8sHH", b"metadata", 0, entries)
    searched, guid = Counter[str](), VHDXInspector._guid

    def counted(entry: bytes) -> str:
        searched["entries"] += 1
        return guid(entry)

    monkeypatch.setattr(VHDXInspector, "_guid", staticmethod(counted))
    await inspected("raw", bytes(data))
    assert searched["entries"] <= entries + 1


@pytest.mark.parametrize("declared", ["qcow2", "vmdk", "iso", "vhd"])
@pytest.mark.parametrize(("name", "library"), [("gzip", gzip), ("xz", lzma), ("bzip2", bz2), ("zstd", zstandard)])
async def test_a_compressed_image_is_refused_as_such_unless_its_container_says_so(declared, name, library):
    data = library.compress(SAFE[declared][0])
    with pytest.raises(BadRequest, match=f"compressed with {name}.*unpack") as refusal:
        await inspected(declared, data)
    assert "raw" not in refusal.value.message
    assert await inspected(declared, data, container="compressed") is None


@pytest.mark.parametrize("disk_format", ["raw", "qcow2", "vmdk", "iso"])
async def test_a_slow_upload_is_decided_without_holding_more_than_64_kib(disk_format):
    data = io.BytesIO(SAFE[disk_format][0].ljust(2 << 20, b"\0"))

    async def body():
        while piece := data.read(4096):
            yield piece

    inspection = Inspection(InspectionRules(), {"disk_format": disk_format, "container_format": "bare"})
    await anext(inspection.inspect_stream(body()))
    assert (data.tell(), inspection.decided) == (64 << 10, True)


@pytest.mark.parametrize("line", [b"\n", b" \r\n", b"#\xff\0\n"])
async def test_a_descriptor_after_very_many_lines_is_found(line):
    with pytest.raises(BadRequest, match="descriptor"):
        await inspected("raw", line * 200_000 + b"version=1\n")
