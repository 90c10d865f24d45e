"""The disk of a server that changes from day to day: a real ext4, written with e2fsprogs, so that no root is needed.

At 1 GiB it has 280 MiB of this machine's system files and a database of 64 MiB. A day rewrites 200 scattered pages of
the database, adds 1 MiB of log and 2 MiB of programs, and deletes 20 files. All of it scales with the size.
"""

import os
import random
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

from ops.bench import programs
from ops.bench.load import Missing

_BLOCK_BYTES, _PAGE_BLOCKS = 4096, 2
_SYSTEM = ("/usr/include", "/usr/lib/gcc", str(Path(os.__file__).parent), "/usr/share", sys.prefix, "/usr/lib")
_INSTALLED = ("/usr/bin", "/usr/sbin", "/usr/lib")
_DIRECTORIES = 64


def program(name: str, package: str) -> str:
    """Raises Missing."""
    found = shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")
    if found is None:
        raise Missing(f"{name} is not installed: install the package {package}, or run `make deps`")
    return found


def _files(roots: tuple[str, ...], sizes: range, taken: set[Path]) -> Iterator[Path]:
    for root in roots:
        for directory, below, names in os.walk(root):
            below.sort()
            for path in (Path(directory, name) for name in sorted(names)):
                is_plain = re.fullmatch(r"[\w./+-]+", str(path)) and not path.is_symlink() and os.access(path, os.R_OK)
                if is_plain and path not in taken and path.stat().st_size in sizes:
                    taken.add(path)
                    yield path
    raise Missing("this machine has too few system files for such a disk: choose a smaller one, or fewer days")


def _first(files: Iterator[Path], size: float) -> Iterator[Path]:
    while size > 0:
        yield (path := next(files))
        size -= max(path.stat().st_size, _BLOCK_BYTES)


class Series:
    """All methods block, and raise Missing."""

    def __init__(self, directory: Path, disk_mib: int) -> None:
        self._directory, self._disk, self._scale = directory, directory / "disk", disk_mib / 1024
        self._qemu_img, self._debugfs = program("qemu-img", "qemu-utils"), program("debugfs", "e2fsprogs")
        self._rng, self._day = random.Random(1), 0
        self._names: list[str] = []
        taken: set[Path] = set()
        self._installed = _files(_INSTALLED, range(4096, max(8192, int(self._scale * 500_000))), taken)
        tree = directory / "tree"
        for number in range(_DIRECTORIES):
            (tree / str(number)).mkdir(parents=True)
        for path in _first(_files(_SYSTEM, range(1, int(self._mib(40))), taken), self._mib(280)):
            self._names.append(f"{len(self._names) // 200 % _DIRECTORIES}/{len(self._names):06}")
            shutil.copyfile(path, tree / self._names[-1])
        with (tree / "database").open("wb") as database:
            database.writelines(self._rows() for _ in range(int(self._mib(64)) // _BLOCK_BYTES))
        options = ["-q", "-t", "ext4", "-b", str(_BLOCK_BYTES), "-N", str(4 * len(self._names) + 4096)]
        programs.run([program("mke2fs", "e2fsprogs"), *options, "-d", tree, self._disk, f"{disk_mib}M"])
        shutil.rmtree(tree)
        extents = re.findall(r"\([\d-]+\):(\d+)(?:-(\d+))?", self._edit(["stat database"]))
        self._blocks = [block for first, last in extents for block in range(int(first), int(last or first) + 1)]

    def _mib(self, count: float) -> float:
        return count * self._scale * 2**20

    def _rows(self) -> bytes:
        """A block that compresses to about half."""
        return self._rng.randbytes(_BLOCK_BYTES // 2).hex().encode()

    def _edit(self, commands: list[str]) -> str:
        script = self._directory / "commands"
        script.write_text("\n".join(commands) + "\n", encoding="utf-8")
        output = programs.run([self._debugfs, "-w", "-f", script, self._disk])
        if failure := re.search(r"(?m)^(write|rm|cd|stat|do_write_internal): .*", output):  # its status is always 0
            raise Missing(f"debugfs failed: {failure[0]}")
        return output

    def next_day(self) -> None:
        rng, log = self._rng, self._directory / "log"
        self._day += 1
        with self._disk.open("r+b") as disk:
            for first in rng.sample(range(0, len(self._blocks), _PAGE_BLOCKS), round(200 * self._scale)):
                for block in self._blocks[first : first + _PAGE_BLOCKS]:
                    os.pwrite(disk.fileno(), self._rows(), block * _BLOCK_BYTES)
        with log.open("wb") as lines:
            while lines.tell() < self._mib(1):
                line = f"{self._day} {lines.tell()} INFO req-{rng.randbytes(16).hex()} took {rng.randrange(9999)} ms\n"
                lines.write(line.encode())
        commands = [f"rm /{self._names.pop(rng.randrange(len(self._names)))}" for _ in range(round(20 * self._scale))]
        for number, path in enumerate([log, *_first(self._installed, self._mib(2))]):
            commands += [f"cd /{rng.randrange(_DIRECTORIES)}", f'write "{path}" new-{self._day}-{number}']
        self._edit(commands)

    def export(self, compression: str | None = None) -> Path:
        """Today's snapshot as qcow2, made as Nova does. It replaces yesterday's."""
        path = self._directory / f"{compression or 'backup'}.qcow2"
        options = ["-c", "-o", f"compression_type={compression}"] if compression else []
        path.unlink(missing_ok=True)
        programs.run([self._qemu_img, "convert", "-f", "raw", "-O", "qcow2", *options, self._disk, path])
        return path
