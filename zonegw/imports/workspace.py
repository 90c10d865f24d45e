"""Provides the temporary files and the child processes that unpack and convert an import's data, within limits.

The files are anonymous, so the operating system frees them even if the gateway crashes.
"""

import asyncio
import errno
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from zonegw.blobs.data import Data
from zonegw.blobs.ingest import Allowance
from zonegw.config.imports import ImportRules
from zonegw.config.inspection import InspectionRules
from zonegw.config.limits import Limits
from zonegw.database.store import free_bytes
from zonegw.errors import BodyTooLarge, StorageFull, Unavailable
from zonegw.imports import worker
from zonegw.imports.meter import Meter
from zonegw.stores.sparse import write_sparse

# The interval of the free-space checks. It is so short that no disk fills its reserve in between.
_POLL_S = 0.05
# How much of the end of a child's output is kept.
_OUTPUT_MAX_BYTES = 64 << 10
_NO_SPACE = "the gateway has no free space to unpack or convert the data (import.work_directory): try again later"


@dataclass(frozen=True, slots=True)
class ImportEnvironment:
    """The settings that all imports share for unpacking and converting data.

    `make_room(directory, size)` tries to free space on the disk of that directory.
    """

    rules: ImportRules
    inspection: InspectionRules
    limits: Limits
    data_dir: Path
    make_room: Callable[[Path, int], object]

    @property
    def directory(self) -> Path:
        return self.rules.work_directory or self.data_dir


@dataclass(frozen=True, slots=True)
class ProcessResult:
    """The result of a child process: its exit status, the end of its output, and the last line of its error output."""

    status: int
    output: bytes
    complaint: str


class Workspace:
    """The temporary files and child processes with which one import unpacks and converts its data.

    A child can't grow a file beyond `largest`. Files are identified by the paths under which a child opens them.
    Methods can raise OSError.
    """

    def __init__(self, environment: ImportEnvironment, largest: Allowance, meter: Meter) -> None:
        self._environment = environment
        self.largest = largest
        self.meter = meter
        self._files: dict[str, IO[bytes]] = {}

    def create_file(self) -> str:
        self._environment.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        file = tempfile.TemporaryFile(dir=self._environment.directory, buffering=0)  # noqa: SIM115
        path = f"/dev/fd/{file.fileno()}"
        self._files[path] = file
        return path

    async def copy_of(self, pieces: AsyncIterator[bytes]) -> str:
        path = self.create_file()
        file = self._files[path]
        async for piece in pieces:
            self._check_free_space()
            # With a descriptor of its own, since the thread may outlive the file.
            await asyncio.shield(asyncio.to_thread(_append, os.dup(file.fileno()), piece))
        return path

    def data(self, path: str) -> Data:
        file = self._files[path]

        async def read(start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]:
            for offset in range(start, end, chunk_bytes):
                yield await asyncio.to_thread(os.pread, file.fileno(), min(chunk_bytes, end - offset), offset)

        return Data(os.fstat(file.fileno()).st_size, read)

    def free(self, *, but: str | None = None) -> None:
        """Delete all temporary files except `but`. That happens in a thread, because a large file takes seconds."""
        for path in self._files.keys() - {but}:
            asyncio.get_running_loop().run_in_executor(None, self._files.pop(path).close)

    def _check_free_space(self) -> None:
        """Ensure that twice the disk reserve is free in the work directory, or raise StorageFull.

        So imports fail well before the gateway refuses other writes.
        """
        directory = self._environment.directory
        wanted = 2 * self._environment.limits.disk_reserve_bytes
        if free_bytes(directory) < wanted:
            self._environment.make_room(directory, 2 * wanted)
            if free_bytes(directory) < wanted:
                raise StorageFull(_NO_SPACE)

    async def run(self, *arguments: str) -> ProcessResult:
        """Run `worker.py` with these arguments in a child process, and return its result.

        Raises BodyTooLarge if a file grows too large, StorageFull if the disk is full, Unavailable after the timeout,
        and the meter's error if the import must stop.
        """
        child = self._start(arguments)
        try:
            async with asyncio.timeout(self._environment.rules.step_max_s):
                ended = await self._watch(child)
        except TimeoutError:
            raise Unavailable(
                f"{self.meter.activity} took more than {self._environment.rules.step_max_s:g} s "
                "(import.step_max_s): do it before the import"
            ) from None
        finally:
            if child.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)
            asyncio.get_running_loop().run_in_executor(None, child.__exit__, None, None, None)
        if ended.status and os.strerror(errno.EFBIG) in ended.complaint:
            raise BodyTooLarge(self.largest.refusal)
        if ended.status and any(os.strerror(code) in ended.complaint for code in (errno.ENOSPC, errno.EDQUOT)):
            raise StorageFull(_NO_SPACE)
        return ended

    def _start(self, arguments: tuple[str, ...]) -> subprocess.Popen[bytes]:
        """Start the worker process with a minimal environment, because the gateway's may contain secrets."""
        kept = {name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH", "PYTHONHOME") if name in os.environ}
        return subprocess.Popen(
            [sys.executable, "-BPS", worker.__file__, str(self.largest.size), *arguments],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
            pass_fds=[file.fileno() for file in self._files.values()],
            env=kept | {"PYTHONPATH": os.pathsep.join(sys.path)},
        )

    async def _watch(self, child: subprocess.Popen[bytes]) -> ProcessResult:
        output = errors = b""
        while True:
            status = child.poll()
            output = _read_more(output, child.stdout)
            errors = _read_more(errors, child.stderr)
            if status is not None:
                complaint = errors.decode(errors="replace").strip().rpartition("\n")[2]
                return ProcessResult(status, output, complaint or "the program ended without a message")
            self._check_free_space()
            percentages = re.findall(rb"\((\d{1,3})\.\d+/100%\)", output[-64:])
            self.meter.reach(max(map(int, percentages), default=0))
            await asyncio.sleep(_POLL_S)


def _read_more(earlier: bytes, pipe: IO[bytes] | None) -> bytes:
    assert pipe is not None
    os.set_blocking(pipe.fileno(), False)
    return (earlier + (pipe.read(_OUTPUT_MAX_BYTES) or b""))[-_OUTPUT_MAX_BYTES:]


def _append(handle: int, piece: bytes) -> None:
    try:
        write_sparse(handle, [piece])
    finally:
        os.close(handle)
