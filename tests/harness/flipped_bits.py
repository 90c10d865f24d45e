"""Flips bits in the files of a stopped gateway, and records what its clients get afterwards.

    python -m tests.harness.flipped_bits DIRECTORY < REQUESTS_AND_FLIPS

Each gateway runs in a forked process, because LMDB may crash on a corrupt page.
"""

import asyncio
import json
import logging
import os
import resource
import signal
import sys
from contextlib import suppress
from pathlib import Path

import aiohttp

from tests.harness.gateway import queued_commands, running
from zonegw.gateway.floor_file import FloorFile

ERROR = "error"
HUNG = -signal.SIGALRM
_CPU_MAX_S = 20
_RUN_MAX_S = 120


def flip(file: Path, bit: int) -> None:
    """Flip one bit in place, so that the file stays the same file, and a process that has mapped it sees the flip."""
    with file.open("r+b") as opened:
        opened.seek(bit // 8)
        (byte,) = opened.read(1)
        opened.seek(bit // 8)
        opened.write(bytes((byte ^ 1 << bit % 8,)))


def offsets_of(file: Path, content: bytes) -> list[int]:
    """Return each offset at which the file has `content`."""
    data = file.read_bytes()
    found = [data.find(content)]
    while found[-1] >= 0:
        found.append(data.find(content, found[-1] + 1))
    assert found[0] >= 0, f"{file} lacks {content}"
    return found[:-1]


async def _observe(directory: Path, requests: list[list[str]], report) -> None:
    with FloorFile(directory / "data").in_use():
        async with running(directory) as zone:
            for user, path in requests:
                result = ERROR
                with suppress(aiohttp.ClientError):
                    async with zone.ask("GET", path, user=user) as response:
                        if response.status < 500:
                            result = [response.status, await response.text("latin-1")]
                report(result)
            report(repr(queued_commands(zone)))


def _run_gateway(directory: Path, requests: list[list[str]]) -> dict:
    """Return the results of the requests and then the queued writes, as far as the gateway got, and its exit status."""
    reading, writing = os.pipe()
    if not (child := os.fork()):
        try:
            resource.setrlimit(resource.RLIMIT_CPU, (_CPU_MAX_S, _CPU_MAX_S))
            signal.alarm(_RUN_MAX_S)
            asyncio.run(_observe(directory, requests, lambda got: os.write(writing, f"{json.dumps(got)}\n".encode())))
        finally:
            os._exit(0 if sys.exception() is None else 1)
    os.close(writing)
    with os.fdopen(reading) as lines:
        results = [json.loads(line) for line in lines]
    return {"results": results, "status": os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])}


def _main(directory: Path) -> None:
    """Print a line for the intact files, and one for each flip."""
    logging.disable()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    requests, flips = json.load(sys.stdin)
    intact = {file: file.read_bytes() for file in (directory / "data").rglob("*") if file.is_file()}
    intact = {
        file: content for file, content in intact.items() if content.strip(b"\0")
    }  # without the large ballast file
    asyncio.run(_observe(directory, requests, lambda _got: None))  # so that no fork has to import and compile
    for chosen in (None, *flips):
        for file, content in intact.items():
            file.write_bytes(content)
        if chosen is not None:
            flip(Path(chosen[0]), chosen[1])
        print(json.dumps(_run_gateway(directory, requests)), flush=True)


if __name__ == "__main__":
    _main(Path(sys.argv[1]))
