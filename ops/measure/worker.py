"""Worker processes that answer each JSON line on standard input with one on standard output."""

from __future__ import annotations

import asyncio
import contextlib
import json
import subprocess
from collections.abc import AsyncIterator, Sequence
from typing import Any

from chaos.checkout import ROOT
from chaos.cluster.processes import python_command

# After the end of its input a worker stops what it runs.
STOP_MAX_S = 60.0


class Worker:
    """A module of this checkout in its own process. All methods block."""

    def __init__(self, module: str, *arguments: object) -> None:
        self._module = module
        command = python_command(module, *arguments)
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, text=True)

    def read(self) -> str:
        """Return the next line of output. Raises RuntimeError if the process has ended."""
        line = self._process.stdout.readline() if self._process.stdout else ""
        if not line:
            raise RuntimeError(f"{self._module} has ended; its errors are printed above")
        return line

    def request(self, request: object) -> dict[str, Any]:
        """Send a request and wait for its response."""
        if self._process.stdin:
            self._process.stdin.write(json.dumps(request) + "\n")
            self._process.stdin.flush()
        response: dict[str, Any] = json.loads(self.read())
        return response

    def close(self) -> None:
        """End the input and wait for the end of the process; kill it after STOP_MAX_S."""
        try:
            self._process.communicate(timeout=STOP_MAX_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


@contextlib.asynccontextmanager
async def ready(workers: Sequence[Worker]) -> AsyncIterator[Sequence[Worker]]:
    """Wait until each worker has printed a line, and close all of them after the block."""
    try:
        await asyncio.gather(*(asyncio.to_thread(worker.read) for worker in workers))
        yield workers
    finally:
        await asyncio.gather(*(asyncio.to_thread(worker.close) for worker in workers))
