"""A Linux guest with ext4 on three disks and with qemu's agent, built from the packages that `make deps` unpacks.

At its first boot it fills each disk with files, and never flushes them: a snapshot has them only if Nova has quiesced
the guest. At each later boot it verifies them. Its console shows a digest of each disk's files.
"""

from __future__ import annotations

import lzma
import re
import shutil
import struct
from pathlib import Path

from ops.cloud.machine import run
from ops.dev.deps import GUEST_AGENT, GUEST_DIR

RAM_MIB = 192
_MIB = 1 << 20
_BOOT_MIB = 31
_EXT4_MIB = 32
# In the order of their dependencies. A kernel may have some of them built in.
_MODULES = "virtio_ring virtio virtio_pci_modern_dev virtio_pci_legacy_dev virtio_pci virtio_blk virtio_console"
_INIT = """#!/bin/busybox sh
export PATH=/bin
busybox mkdir -p /dev /proc /sys /run
/bin/busybox --install -s /bin
mount -t proc none /proc && mount -t sysfs none /sys && mount -t devtmpfs none /dev
for module in /drivers/*; do insmod $module; done
sysctl -qw vm.dirty_writeback_centisecs=0
for disk in vda2 vdb vdc; do
    mkdir /$disk && mount -t ext4 -o commit=3600 /dev/$disk /$disk && cd /$disk || exit
    if [ -e SUMS ]; then
        sha256sum -cs SUMS && state=verified || state=corrupt
    else
        for number in $(seq 10); do head -c 100000 /dev/urandom >file$number; done
        sha256sum file* >SUMS && state=written
    fi
    report="$report $disk=$state:$(sha256sum SUMS | cut -c-16)"
done
qemu-ga --daemonize --path /dev/vport* --statedir /run --pidfile /run/agent
echo "files:$report."
exec sleep 1000000
"""


def files_in(console: str) -> list[str]:
    """Return a word like `vdb=verified:DIGEST` for each disk, once the guest has booted."""
    return line[1].split() if (line := re.search(r"files:(.*)\.", console)) else []


def build(directory: Path) -> tuple[Path, Path]:
    """Return two raw images in a new directory: the boot disk, and an empty data disk. Raises ProcessError."""
    directory.mkdir()
    disk, ext4, fat, menu = (directory / name for name in ("linux.raw", "ext4.raw", "fat.raw", "syslinux.cfg"))
    run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=0", ext4, f"{_EXT4_MIB}M")
    menu.write_text("default linux initrd=initrd console=ttyS0 loglevel=3 no_timer_check cryptomgr.notests\n")
    kernel = shutil.copy(next(GUEST_DIR.glob("boot/vmlinuz-*")), directory / "linux")
    run("mformat", "-i", fat, "-C", "-t", _BOOT_MIB, "-h", 64, "-s", 32, "-H", 2048, "::")
    run("mcopy", "-i", fat, kernel, _initrd(directory), menu, "::")
    run("syslinux", fat)
    partitions = (0x80, 0x0E, 1, _BOOT_MIB), (0, 0x83, 1 + _BOOT_MIB, _EXT4_MIB)
    table = b"".join(struct.pack("<B3xB3xII", *kind, start << 11, size << 11) for *kind, start, size in partitions)
    sector = Path("/usr/lib/SYSLINUX/mbr.bin").read_bytes().ljust(446, b"\0") + table.ljust(64, b"\0") + b"\x55\xaa"
    disk.write_bytes(sector.ljust(_MIB, b"\0") + fat.read_bytes().ljust(_BOOT_MIB * _MIB, b"\0") + ext4.read_bytes())
    return disk, ext4


def _initrd(directory: Path) -> Path:
    busybox = next(GUEST_DIR.glob("**/bin/busybox"))
    agent = GUEST_AGENT
    files = {"init": _INIT.encode(), "bin/busybox": busybox.read_bytes(), "bin/qemu-ga": agent.read_bytes()}
    files |= {library[1:]: Path(library).read_bytes() for library in re.findall(r"/\S+", run("ldd", agent))}
    for place, name in enumerate(_MODULES.split()):
        for module in GUEST_DIR.glob(f"**/{name}.ko*"):
            data = module.read_bytes()
            files[f"drivers/{place}.ko"] = lzma.decompress(data) if module.suffix == ".xz" else data
    for name, data in files.items():
        (file := directory / "tree" / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(data)
        file.chmod(0o755)
    run("sh", "-c", 'cd "$1/tree" && find . | "$0" cpio -o -H newc >../initrd', busybox, directory)
    return directory / "initrd"
