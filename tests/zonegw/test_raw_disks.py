"""The prediction of which raw disks Nova refuses to download, compared with Nova's own code."""

import itertools
import subprocess
from pathlib import Path

import pytest

from ops.dev import setup
from tests.harness import disk_images as disks
from zonegw.raw_disks import HEAD_BYTES, why_nova_refuses

NOVA = """
import sys
from oslo_utils import netutils
# Nova's defaults would look for a route to an outside address.
netutils.get_my_ipv4 = lambda: "127.0.0.1"
netutils.get_my_ipv6 = lambda: "::1"
from nova import exception
from nova.virt import images
for path in sys.argv[1:]:
    try:
        images.do_image_deep_inspection({"disk_format": "raw"}, "backup", path)
        print("accepts")
    except exception.ImageUnacceptable:
        print("refuses")
"""
ISO = disks.SAFE["iso"][0]
NONSTANDARD = "its protective MBR has a nonstandard start address"
CASES = {
    "zeros": (bytes(1 << 20), None),
    "less than a sector": (b"\1" * 100, None),
    "text": (b"some text\n" * 100_000, None),
    "MBR": (disks.partitioned(disks.FAT_PARTITION), None),
    "GPT": (disks.STANDARD_GPT, None),
    "FAT without a table": (bytes(16) + b"\2\0\0\0\0\xf8" + disks.partitioned()[22:], None),
    "VHD of fixed size": (disks.fixed_vhd(disks.STANDARD_GPT), None),
    "hybrid MBR": (disks.HYBRID_MBR, "it has a hybrid MBR"),
    "GPT from CHS 0/1/0": (disks.partitioned((0, b"\0\1\0", 0xEE, 1)), NONSTANDARD),
    "GPT from LBA 2": (disks.partitioned((0, b"\0\2\0", 0xEE, 2)), NONSTANDARD),
    "boot flag 1": (disks.partitioned((1, b"\0\2\0", 0x83, 2048)), "its MBR has an invalid boot flag"),
    "empty MBR": (disks.partitioned(), "its MBR has no partitions"),
    "bootable ISO": (disks.STANDARD_GPT[:512] + ISO[512:], "it begins with a header of the format iso"),
    "LUKS": (b"LUKS\xba\xbe\0\2".ljust(1 << 20, b"\0"), "it begins with a header of the format luks"),
    "VMDK descriptor": (disks.vmdk_text("disk.raw"), "it begins with a header of the format vmdk"),
    "text, then binary": (b"a" * 512 + b"\xff" * (1 << 20), "its first sectors can't be inspected"),
    **{
        name: (disks.SAFE[name][0], f"it begins with a header of the format {name}")
        for name in ("iso", "qcow2", "vdi", "vhd", "vhdx", "vmdk")
    },
}


@pytest.mark.parametrize("name", CASES)
def test_the_first_bytes_of_a_disk_give_the_reason(name):
    disk, reason = CASES[name]
    assert why_nova_refuses(disk[:HEAD_BYTES]) == reason
    assert why_nova_refuses(disk) == reason


@pytest.mark.needs("openstack")
def test_nova_refuses_exactly_the_disks_that_have_a_reason(tmp_path: Path):
    entries = [(0, bytes(3), 0, 0), disks.PROTECTIVE_PARTITION, disks.FAT_PARTITION, (0x80, b"\0\2\0", 0xEE, 1)]
    tables = {str(table): disks.partitioned(*table)[:4096] for table in itertools.product(entries, repeat=3)}
    samples = tables | {name: disk for name, (disk, _) in CASES.items()}
    paths = [tmp_path / str(number) for number in range(len(samples))]
    for path, disk in zip(paths, samples.values(), strict=True):
        path.write_bytes(disk)
    command = [setup.OPENSTACK.path / "bin/python", "-B", "-c", NOVA, *paths]
    verdicts = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    predicted = {
        name: "refuses" if why_nova_refuses(disk[:HEAD_BYTES]) else "accepts" for name, disk in samples.items()
    }
    assert predicted == dict(zip(samples, verdicts, strict=True))
