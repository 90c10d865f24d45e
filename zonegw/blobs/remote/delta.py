"""Puts an image together from the chunks that this zone has, and the ranges that it must fetch.

The result is checked against the image's own digest, which so covers every step.
"""

from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from dataclasses import dataclass

from zonegw.blobs.dedup.chunks import ZEROS, Entry
from zonegw.blobs.dedup.known import Known
from zonegw.blobs.remote.pull import Pull

# Of one read from this zone's store.
_RUN_BYTES = 1 << 20


@dataclass(slots=True)
class _Run:
    """Neighbouring chunks that are all here, or all missing."""

    is_here: bool
    start: int
    end: int
    entries: list[Entry]


def rest(pull: Pull, known: Known | None, offset: int = 0) -> AsyncGenerator[bytes]:
    """The image from `offset` on. Only what is not `known` crosses the link. Raises DataUnavailable."""
    return pull.read([(offset, pull.size)]) if known is None else _rebuilt(pull, known, offset, pull.size)


async def _rebuilt(pull: Pull, known: Known, offset: int, size: int) -> AsyncGenerator[bytes]:
    """What the source can't list is fetched as a whole."""
    await known.advance(offset)
    while offset < size:
        entries = await pull.chunks(offset)
        runs = list(_runs(offset, entries, await known.has(entries))) if entries else [_Run(False, offset, size, [])]
        async with aclosing(pull.read([(run.start, run.end) for run in runs if not run.is_here])) as missing:
            for run in runs:
                while offset < run.end:
                    piece = await (_from_here(pull, known, run) if run.is_here else anext(missing))
                    offset += len(piece)
                    yield piece
            await anext(missing, None)  # the end of the answer, so that its connection serves the next page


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


async def _from_here(pull: Pull, known: Known, run: _Run) -> bytes:
    """A run with a chunk that was collected or damaged meanwhile is fetched after all."""
    stored = [entry for entry in run.entries if entry.digest != ZEROS]
    found = iter(await known.read(stored) if stored else ())
    data = b"".join(bytes(entry.size) if entry.digest == ZEROS else next(found) or b"" for entry in run.entries)
    if len(data) == run.end - run.start:
        return data
    return b"".join([piece async for piece in pull.fetch([(run.start, run.end)])])
