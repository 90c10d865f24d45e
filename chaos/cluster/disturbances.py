"""Injects disk, clock and DNS faults into a running process through a preloaded library (`disturbance.c`)."""

from __future__ import annotations

import shutil
import struct
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from chaos import config
from raftreg.storage.identity import WRITE_AHEAD

SOURCE = Path(__file__).with_name("disturbance.c")
_NUMBERS = struct.Struct("qqqqqq")
# The name whose lookups can be disturbed. Operators' commands run without the library, and must resolve it too.
NAME_IN_DNS = "localhost"
# The library always resolves this name at once.
NAME_IN_HOSTS_FILE = "keystone.localhost"


class Disturbances:
    """The controller of the preloaded library that injects disk, clock and DNS faults.

    `directory` holds the compiled library, and a parameter file for each process. If the library can't be built,
    `missing` is the reason.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.missing = self._build()

    @property
    def _library(self) -> Path:
        return self._directory / "disturbance.so"

    def _build(self) -> str | None:
        """Compile the library. Returns the reason if that is impossible."""
        compiler = shutil.which("cc") or shutil.which("gcc")
        if compiler is None or not sys.platform.startswith("linux"):
            return "slow disks, wrong clocks and bad DNS need a preloaded library, hence Linux and a C compiler"
        if " " in str(self._directory):
            return f"a library can't be preloaded from {self._directory}, which contains a space"
        self._directory.mkdir(parents=True, exist_ok=True)
        command = [compiler, "-shared", "-fPIC", "-O1", "-o", str(self._library), str(SOURCE), "-ldl"]
        command += [f'-DNAME_IN_DNS="{NAME_IN_DNS}"', f'-DNAME_IN_HOSTS_FILE="{NAME_IN_HOSTS_FILE}"']
        command += [f'-DWRITE_AHEAD="{WRITE_AHEAD}"']
        done = subprocess.run(command, capture_output=True, text=True, timeout=config.COMPILE_TIMEOUT_S, check=False)
        return None if done.returncode == 0 else f"disturbance.c can't be compiled: {done.stderr.strip()}"

    def environment(self, name: str) -> Mapping[str, str]:
        """Return the environment variables that make the process `name` preload the fault injection library.

        The result is empty if the library could not be built.
        """
        if self.missing:
            return {}
        numbers = self._directory / name
        if not numbers.exists():
            numbers.write_bytes(bytes(_NUMBERS.size))
        return {"LD_PRELOAD": str(self._library.resolve()), "DISTURBANCE": str(numbers.resolve())}

    def set(
        self,
        name: str,
        *,
        sync_delay_ms: int = 0,
        clock_ahead_s: int = 0,
        disk_full: bool = False,
        lookup_delay_s: int = 0,
        lookups_fail: bool = False,
        write_ahead_delay_ms: int = 0,
    ) -> None:
        """Set the disk, clock and DNS faults of a process, and end those that are omitted.

        `write_ahead_delay_ms` precedes each write to a peer's write-ahead file. Ending a delay also releases the calls
        that are waiting in it.
        """
        packed = _NUMBERS.pack(
            sync_delay_ms * 1000,
            clock_ahead_s * 1_000_000_000,
            disk_full,
            lookup_delay_s * 1_000_000,
            lookups_fail,
            write_ahead_delay_ms * 1000,
        )
        with (self._directory / name).open("r+b") as file:
            file.write(packed)
