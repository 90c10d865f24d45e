"""Assembles an image from the chunks that this zone has, and the byte ranges that it must fetch from another zone.

The caller checks the result against the image's own digest, which therefore covers every stage.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, suppress
from dataclasses import dataclass
from io import BytesIO
from itertools import accumulate, pairwise
from typing import TypeVar

from zonegw.blobs.dedup.chunks import ZEROS, Entry
from zonegw.blobs.dedup.known import ChunkIndex
from zonegw.blobs.remote.pull import Pull
from zonegw.errors import GatewayError

Result = TypeVar("Result")

# The size of one read from this zone's store.
_RUN_BYTES = 1 << 20


@dataclass(slots=True)
class _Run:
    """Consecutive chunks of an image that are either all available in this zone, or all to be fetched."""

    is_here: bool
    start: int
    end: int
    entries: list[Entry]


class _NoChunks(Exception):
    """Local chunks can't be used, because this zone's store, or the disk with the chunk index, fails or is too slow."""


async def read_from(
    pull: Pull, chunks: AbstractAsyncContextManager[ChunkIndex | None], offset: int = 0, timeout_s: float | None = None
) -> AsyncGenerator[bytes]:
    """Yield the image's data from `offset` on, fetching only what the local index `chunks` lacks.

    Everything is fetched if `pull` gets no list of chunks, or if this zone's store fails or takes longer than
    `timeout_s`. Raises DataUnavailable.
    """

    async def here(work: Awaitable[Result]) -> Result:
        try:
            async with asyncio.timeout(timeout_s):
                return await work
        except (GatewayError, OSError) as error:
            raise _NoChunks from error

    with suppress(_NoChunks):
        async with AsyncExitStack() as stack:
            known = await here(stack.enter_async_context(chunks))
            if known is not None and offset:
                await here(known.advance(offset))
            while known is not None and offset < pull.size:
                entries = await pull.chunks(offset)
                if not entries:
                    break
                runs = list(_runs(offset, entries, await here(known.has(entries))))
                async with aclosing(pull.read([(run.start, run.end) for run in runs if not run.is_here])) as missing:
                    for run in runs:
                        while offset < run.end:
                            if run.is_here:
                                stored = [entry for entry in run.entries if entry.digest != ZEROS]
                                # A variable for the chunks would keep their 1 MiB alive across the `yield`.
                                piece = await _joined(pull, run, await here(known.read(stored)) if stored else [])
                            else:
                                piece = await anext(missing)
                            offset += len(piece)
                            yield piece
                    await anext(missing, None)  # finish the response, so that its connection can be reused
    async with aclosing(pull.read([(offset, pull.size)])) as pieces:
        async for piece in pieces:
            yield piece


def _runs(offset: int, entries: list[Entry], are_known: list[bool]) -> Iterator[_Run]:
    run = _Run(True, offset, offset, [])
    for entry, is_known in zip(entries, are_known, strict=True):
        is_here = is_known or entry.digest == ZEROS
        if is_here != run.is_here or (is_here and run.end - run.start >= _RUN_BYTES):
            yield run
            run = _Run(is_here, run.end, run.end, [])
        run.entries.append(entry)
        run.end += entry.size
    yield run


async def _joined(pull: Pull, run: _Run, stored: list[bytes | None]) -> bytes:
    """Join the locally read chunks in `stored` into the run's data, and fetch those that were deleted or corrupt."""
    chunks = iter(stored)
    starts = accumulate((entry.size for entry in run.entries), initial=run.start)
    parts = [bytes(entry.size) if entry.digest == ZEROS else next(chunks) for entry in run.entries]
    lacking = [span for span, part in zip(pairwise(starts), parts, strict=True) if part is None]
    fetched = BytesIO(b"".join([piece async for piece in pull.fetch(lacking)]))
    return b"".join(part or fetched.read(entry.size) for part, entry in zip(parts, run.entries, strict=True))
