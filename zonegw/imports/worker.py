"""The child process that unpacks, checks or converts the data of an import.

worker.py SIZE_MAX unpack KIND SOURCE TARGET
worker.py SIZE_MAX whole DRIVER SOURCE
worker.py SIZE_MAX run COMMAND...

It limits memory and file sizes, and exits when its standard input closes, so it never outlives the gateway. It imports
nothing of the gateway, and prints its progress as `qemu-img -p` does.
"""

import bz2
import errno
import gzip
import json
import lzma
import os
import resource
import signal
import subprocess
import sys
import threading
import zipfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, BinaryIO

# What Nova and Glance grant qemu-img. `xz -9` needs 65 MiB.
MEMORY_MAX_BYTES = 1 << 30
_BLOCK_BYTES = 64 << 10
# zstandard has no bound for what one call returns: so much input gives at most 64 MiB.
_ZSTD_INPUT_BYTES = 2048


def _gzip(file: BinaryIO) -> Iterator[bytes]:
    yield from iter(partial(gzip.GzipFile(fileobj=file).read, _BLOCK_BYTES), b"")


def _zip(file: BinaryIO) -> Iterator[bytes]:
    archive = zipfile.ZipFile(file)
    members = [
        entry for entry in archive.infolist() if not entry.is_dir() and not entry.filename.startswith("__MACOSX/")
    ]
    if len(members) != 1:
        raise ValueError(f"the archive has {len(members)} files, and must contain only the disk image")
    if members[0].flag_bits & 1:
        raise ValueError("the archive is encrypted")
    yield from iter(partial(archive.open(members[0]).read, _BLOCK_BYTES), b"")


def _streams(new: Callable[[], Any], file: BinaryIO, *, is_bounded: bool = True) -> Iterator[bytes]:
    """Decompress a file that may consist of several concatenated streams, as parallel compressors write it.

    `new` creates the decompressor for one stream. The libraries' own readers mistake a corrupt stream for the end of
    the file.
    """
    stream = None
    while data := file.read(_BLOCK_BYTES if is_bounded else _ZSTD_INPUT_BYTES):
        while data:
            if not stream:
                data = data.lstrip(b"\0")  # padding between streams
                if not data:
                    break
                stream = new()
            yield stream.decompress(data, _BLOCK_BYTES) if is_bounded else stream.decompress(data)
            while is_bounded and not (stream.eof or stream.needs_input):
                yield stream.decompress(b"", _BLOCK_BYTES)
            if not stream.eof:
                break
            data = stream.unused_data
            stream = None
    if stream:
        raise EOFError("the file is incomplete")


def _zstd(file: BinaryIO) -> Iterator[bytes]:
    import zstandard

    new = zstandard.ZstdDecompressor(max_window_size=MEMORY_MAX_BYTES // 2).decompressobj
    return _streams(new, file, is_bounded=False)


# The keys are the commands that `zonegw.data.inspection.PACKED` names for these formats.
UNPACKERS: dict[str, Callable[[BinaryIO], Iterator[bytes]]] = {
    "gunzip": _gzip,
    "unxz": partial(_streams, partial(lzma.LZMADecompressor, lzma.FORMAT_XZ)),
    "unzstd": _zstd,
    "bunzip2": partial(_streams, bz2.BZ2Decompressor),
    "unzip": _zip,
}


def unpack(kind: str, source: str, target: str, size_max: int) -> None:
    """Decompress `source` into the sparse file `target`, and print the progress. Fails beyond `size_max` bytes."""
    zeros = bytes(_BLOCK_BYTES)
    size = 0
    shown = 0
    with open(source, "rb") as packed, open(target, "wb") as plain:
        packed_size = packed.seek(0, os.SEEK_END)
        packed.seek(0)
        for piece in filter(None, UNPACKERS[kind](packed)):
            size += len(piece)
            if size > size_max:
                raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
            for start in range(0, len(piece), _BLOCK_BYTES):
                block = piece[start : start + _BLOCK_BYTES]
                if zeros.startswith(block):
                    plain.seek(len(block), os.SEEK_CUR)
                else:
                    plain.write(block)
            percent = 100 * packed.tell() // packed_size
            if percent != shown:
                shown = percent
                print(f"({percent}.00/100%)", flush=True)
        plain.truncate()
    if not size:
        raise ValueError("the unpacked file is empty")


def check_whole(driver: str, source: str) -> None:
    """Raise EOFError if the disk image `source` is truncated, judging by the extents that `qemu-img map` lists.

    QEMU reads zeros past the end of a truncated file. `qemu-img check` misses that in a VDI, and within the last
    cluster of other formats. The map is streamed, because it may have millions of lines.
    """
    command = ["qemu-img", "map", "-f", driver, "--output=json", source]
    end = 0
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, close_fds=False) as child:
        for line in child.stdout or ():
            extent = json.loads(line.strip(b"[],\n") or b"{}")
            if extent.get("data") and "offset" in extent:
                end = max(end, extent["offset"] + extent["length"])
    if child.returncode:
        sys.exit(child.returncode)
    size = os.path.getsize(source)
    if end > size:
        raise EOFError(f"the file is incomplete: it has {size} of at least {end} bytes")


def _end_with_gateway() -> None:
    os.read(0, 1)
    os.killpg(os.getpid(), signal.SIGKILL)


def main(size_max: str, action: str, *arguments: str) -> int:
    threading.Thread(target=_end_with_gateway, daemon=True).start()
    os.nice(10)
    bounds = {resource.RLIMIT_DATA: MEMORY_MAX_BYTES, resource.RLIMIT_FSIZE: int(size_max), resource.RLIMIT_CORE: 0}
    for which, bound in bounds.items():
        with suppress(ValueError):  # it is lower already
            resource.setrlimit(which, (bound, bound))
    try:
        if action == "run":  # SIGXFSZ stays ignored, so that the command reports a file that is too large
            return subprocess.call(arguments, stdin=subprocess.DEVNULL, close_fds=False, restore_signals=False)
        if action == "whole":
            check_whole(*arguments)
        else:
            kind, source, target = arguments
            unpack(kind, source, target, int(size_max))
    except MemoryError:
        sys.exit(f"processing the file takes more than {MEMORY_MAX_BYTES >> 20} MiB of memory")
    except Exception as error:  # each library has errors of its own
        sys.exit(str(error))
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
