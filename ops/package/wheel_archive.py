"""The wheel archive, for systems without a Debian package: the wheel, its locks, the package's other files, and a
script that installs them."""

from __future__ import annotations

import importlib.metadata
import shutil
import tarfile
import tempfile
from pathlib import Path

from ops.dev import setup
from ops.package import deb, release

_HERE = Path(__file__).parent


def build(wheel: Path) -> Path:
    """Build the archive beside the wheel, and return its path. Raises BuildError."""
    product = importlib.metadata.version("raftreg")
    revision, date = deb.last_commit()
    archive = wheel.with_name(f"raftreg_{product}_wheel.tar.gz")
    with tempfile.TemporaryDirectory(prefix="raftreg-wheel-") as directory:
        root = Path(directory)
        deb.add_files(root, date, "opt/raftreg")
        (root / "lib").rename(root / "usr/lib")
        for file in (wheel, setup.LOCKS / "build.txt", _HERE / "debian/postinst"):
            shutil.copy(file, root)
        shutil.copy(_HERE / "install-wheel.sh", root / "install.sh")
        lock = release.run_time_lock((setup.LOCKS / "dev.txt").read_text(encoding="utf-8"))
        (root / "requirements.txt").write_text(lock, encoding="utf-8")
        (root / "version").write_text(f"{product}-{revision}+wheel\n", encoding="utf-8")
        with tarfile.open(archive, "w:gz") as members:
            members.add(root, "raftreg", filter=_owned_by_root)
    return archive


def _owned_by_root(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = 0
    member.gid = 0
    member.uname = "root"
    member.gname = "root"
    member.mode = 0o755 if member.mode & 0o100 else 0o644
    return member
