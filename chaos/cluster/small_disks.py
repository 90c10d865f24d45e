"""Small file systems in image files on loop devices, so that the disk of one process can be full or lose power.

A directory can also be made read-only. Where nothing can be mounted, `SmallDisks.missing` contains the reason.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from chaos import config
from chaos.cluster.processes import ProcessError, wait_until
from raftreg.offline.copied_directory import ORIGIN_FILE

# Writes within this interval can get the same time stamp.
_TICK_S = 0.02
# The kernel's statistics of a block device: the position of a counter, and its unit.
_WRITTEN_SECTORS = 6
_SECTOR_BYTES = 512
_FILLER = "filler"
# A disk is filled with pieces of the first size, then of the next ones.
_PIECES = (64 << 20, 1 << 20, 4 << 10)


class SmallDisks:
    """Small loop-mounted ext4 file systems that faults can fill, freeze or power off. `directory` has their images."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._images: dict[Path, Path] = {}
        self._read_only: set[Path] = set()
        self._numbers = itertools.count()
        self.missing = self._probe_mounting()

    def _probe_mounting(self) -> str | None:
        """Test whether a small disk can be mounted here. Return the reason if not, or else None."""
        if not sys.platform.startswith("linux") or os.geteuid() != 0 or shutil.which("mkfs.ext4") is None:
            return "a small file system needs Linux, root and mkfs.ext4"
        place = self._directory / "trial"
        try:
            self._mount(place, config.SMALL_DISK_BYTES_MIN)
            self.remove(place)
        except ProcessError as error:
            return f"a small file system can't be mounted: {error}"
        return None

    def move_to_small_disk(self, store: Path, size: int) -> None:
        """Move the directory `store`, which must not be in use, onto a new small disk at the same path. Raises
        ProcessError.
        """
        aside = _aside(store)
        store.rename(aside)
        self._mount(store, size)
        _copy(aside, store)
        shutil.rmtree(aside)

    def move_to_host(self, store: Path) -> None:
        """Move `store` from its small disk back to the host's file system, even if `move_to_small_disk` failed. Raises
        ProcessError.
        """
        aside = _aside(store)
        if store in self._images:
            if not aside.exists():
                self.remove_filler(store)
                _copy(store, aside)
            self.remove(store)
        if aside.exists():
            aside.rename(store)

    def written_bytes(self, place: Path) -> int:
        """Sync the small disk at `place`, and return how many bytes its device has been sent so far."""
        _run("sync", "-f", str(place))
        device = place.stat().st_dev
        counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text(encoding="ascii")
        return int(counters.split()[_WRITTEN_SECTORS]) * _SECTOR_BYTES

    def fill(self, store: Path, left: int) -> None:
        """Fill the small disk that is mounted at `store` until about `left` bytes are free."""
        handle = os.open(store / _FILLER, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            for piece in _PIECES:
                with contextlib.suppress(OSError):
                    while shutil.disk_usage(store).free - left >= piece:
                        os.posix_fallocate(handle, os.fstat(handle).st_size, piece)
        finally:
            os.close(handle)

    def remove_filler(self, store: Path) -> None:
        """Delete the file with which `fill` used up the disk's free space."""
        (store / _FILLER).unlink(missing_ok=True)

    @contextlib.contextmanager
    def frozen(self, place: Path) -> Iterator[None]:
        """Block all writes to the small disk at `place` during the block. Raises ProcessError."""
        if place not in self._images:
            raise ProcessError(
                f"{place} is not a small disk of this run, and freezing it would stop a file system of the host"
            )
        _run("fsfreeze", "--freeze", str(place))
        try:
            yield
        finally:
            _run("fsfreeze", "--unfreeze", str(place))

    def make_read_only(self, directory: Path) -> None:
        """Mount any directory read-only over itself. Files that are open stay writable. Raises ProcessError."""
        _run("mount", "--bind", "-o", "ro", str(directory), str(directory))
        self._read_only.add(directory)

    def make_writable(self, directory: Path) -> None:
        """Remove the mount that `make_read_only` put over the directory, if there is one. Raises ProcessError."""
        if directory in self._read_only:
            _run("umount", "--lazy", str(directory))
            self._read_only.remove(directory)

    def lose_power(self, *places: Path) -> None:
        """Simulate a power failure of the small disks mounted at `places`, which must not be in use.

        Writes that are only in the page cache are lost, and the file systems replay their journals. Raises
        ProcessError.
        """
        states = {place: _snapshot(self._images[place]) for place in places}
        for place, state in states.items():
            _run("umount", str(place))
            image = state.replace(self._images.pop(place))
            _run("mount", "-o", "loop", str(image), str(place))
            self._images[place] = image

    def remove_all(self) -> None:
        """Remove all read-only mounts, and all small disks with their contents."""
        for directory in list(self._read_only):
            self.make_writable(directory)
        for place in list(self._images):
            self.remove(place)

    def remove(self, place: Path) -> None:
        """Unmount the small disk at `place`, and delete its image file and its mount point."""
        _run("umount", str(place))
        self._images.pop(place).unlink()
        place.rmdir()

    def _mount(self, place: Path, size: int) -> None:
        place.mkdir(parents=True)
        self._directory.mkdir(parents=True, exist_ok=True)
        image = self._directory / f"{next(self._numbers)}.img"
        with image.open("xb") as file:
            file.truncate(size)
        try:
            # -m 0 reserves no blocks for root, because the processes under test may run as root. Lazy
            # initialization would go on writing after the mount.
            _run("mkfs.ext4", "-q", "-m", "0", "-E", "lazy_itable_init=0,lazy_journal_init=0", str(image))
            _run("mount", "-o", "loop", str(image), str(place))
        except ProcessError:
            image.unlink()
            place.rmdir()
            raise
        self._images[place] = image
        (place / "lost+found").rmdir()


def _snapshot(image: Path) -> Path:
    """Copy a disk's image file at a time when the kernel does not write to it, and return the copy's path."""
    state = image.with_suffix(".state")

    def is_copied() -> bool:
        written_at = image.stat().st_mtime_ns
        time.sleep(_TICK_S)
        _run("cp", "--sparse=always", str(image), str(state))
        return image.stat().st_mtime_ns == written_at

    if not wait_until(is_copied, config.COMMAND_TIMEOUT_S):
        raise ProcessError(f"the disk image {image} can't be copied, because it is still being written")
    return state


def _aside(store: Path) -> Path:
    return store.with_name(f"{store.name} of before")


def _copy(source: Path, target: Path) -> None:
    """Copy a directory's contents, keeping files sparse. The copy is synced, so that later faults can't lose it.

    A voter takes it for its original, as after `raftreg adopt`.
    """
    target.mkdir(exist_ok=True)
    _run("cp", "-a", "--sparse=always", f"{source}/.", str(target))
    for file in list(target.rglob(ORIGIN_FILE)):
        file.unlink()
    _run("sync", "-f", str(target))


def _run(*command: str) -> None:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=config.COMMAND_TIMEOUT_S, check=False)
    except subprocess.TimeoutExpired as error:
        raise ProcessError(str(error)) from error
    if done.returncode != 0:
        raise ProcessError(f"{' '.join(command)} failed: {done.stderr.strip()}")
