"""Real Debian disks, which `debian.sh` and `builds.sh` build once below .run/soak, and their snapshots."""

import os
import zlib
from dataclasses import dataclass
from pathlib import Path

from chaos.cluster.programs import program
from ops.bench import programs
from ops.bench.load import Missing
from ops.dev import setup
from ops.soak.images import made_once

WEEK = 7
UPGRADE_DAY = 3
BASE = "base"
NEW_SERVER = "new"
BUILDS = ("release", "updated")
# With their Debian packages.
_BUILDERS = {"debootstrap": "debootstrap", "mke2fs": "e2fsprogs", "qemu-img": "qemu-utils", "unshare": "util-linux"}


@dataclass(frozen=True)
class Disks:
    """A directory with NAME.qcow2 for BASE, NEW_SERVER and each day from 1 on, or for BUILDS. Methods raise Missing."""

    directory: Path

    def snapshot(self, name: str | int, to: Path, *options: str) -> Path:
        """Write the whole disk as qcow2."""
        source = self.directory / f"{name}.qcow2"
        programs.run([programs.installed("qemu-img", "qemu-utils"), "convert", "-O", "qcow2", *options, source, to])
        return to

    def compressed(self, name: str | int, compression: str) -> Path:
        """Return the disk as compressed qcow2. Compression is slow, so the file is kept for later runs."""
        kept = self.directory / f"{name}.{compression}.qcow2"
        if not kept.exists():
            self.snapshot(name, kept.with_suffix(".making"), "-c", "-o", f"compression_type={compression}").rename(kept)
        return kept


def disks(days: int) -> Disks:
    """Return a server's disks for at least `days` days. Raises Missing if they don't exist and can't be built here."""
    days = max(days, WEEK)
    return _build_once(
        f"debian-disks-{days}", f"{days} days of a Debian server", "debian.sh", str(days), str(UPGRADE_DAY)
    )


def builds() -> Disks:
    """Return a base image before and after its updates. Raises Missing, as `disks` does."""
    return _build_once("debian-builds", "two Debian base images", "builds.sh")


def _build_once(name: str, what: str, script_name: str, *arguments: str) -> Disks:
    script = Path(__file__).with_name(script_name)

    def build(directory: Path) -> None:
        needs = [f"the package {package}" for name, package in _BUILDERS.items() if program(name) is None]
        needs += ["root, to mount them"] if os.geteuid() else []
        if needs:
            raise Missing(f"the first run builds Debian disks, and for that it needs {' and '.join(needs)}")
        setup.say(f"building {what} in .run/soak; that takes some minutes, and Debian's mirror")
        apart = ("unshare", "--mount", "--pid", "--kill-child")
        programs.run([*apart, "bash", script, *arguments], cwd=str(directory))

    return Disks(made_once(f"{name}-{zlib.crc32(script.read_bytes()):08x}", build))
