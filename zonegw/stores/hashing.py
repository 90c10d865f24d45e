"""Computes digests of image data outside the event loop, in a few threads that all transfers share.

hashlib releases the interpreter's lock, so threads suffice. Their number must not grow with the transfers: the loop
waits for each thread that starts, and competes with all that run.
"""

import asyncio
import hashlib
import os
import threading
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor

from zonegw.stores.checksums import Recorder

# One core is left to the event loop, but md5 and sha512 of one upload always run side by side.
_THREADS = ThreadPoolExecutor(max(2, min(16, (os.cpu_count() or 1) - 1)), "digests")
# Hashing this many bytes takes less time than waking a thread.
_IN_LOOP_MAX_BYTES = 16 << 10
_TURN_BATCHES = 16


class Digest:
    """The digest of one stream, computed in shared threads. Its batches are hashed in order; streams take turns.

    The same threads pass the stream to `recorder`.
    """

    def __init__(self, algorithm: str, recorder: Recorder | None = None) -> None:
        self._hash = hashlib.new(algorithm, usedforsecurity=False)
        self._recorder = recorder
        self._lock = threading.Lock()
        self._waiting: deque[tuple[list[bytes], Future[None]]] = deque()

    def add(self, batch: list[bytes]) -> Future[None]:
        """Submit the next batch for hashing, and return a future that completes when the batch is hashed.

        The caller bounds the queue by awaiting these futures with `digested`.
        """
        done: Future[None] = Future()
        done.set_running_or_notify_cancel()
        if not self._waiting and sum(map(len, batch)) <= _IN_LOOP_MAX_BYTES:
            self.update(batch)
            done.set_result(None)
            return done
        with self._lock:
            self._waiting.append((batch, done))
            if len(self._waiting) == 1:
                _THREADS.submit(self._hash_queued)
        return done

    def update(self, batch: list[bytes]) -> None:
        """Hash the batch in the calling thread."""
        for piece in batch:
            self._hash.update(piece)
            if self._recorder is not None:
                self._recorder.update(piece)

    def _hash_queued(self) -> None:
        """Hash several queued batches, then yield the thread to other streams. Taking several at once keeps a single
        stream on its CPU core.
        """
        for _ in range(_TURN_BATCHES):
            batch, done = self._waiting[0]
            self.update(batch)
            with self._lock:
                self._waiting.popleft()
                is_last = not self._waiting
            done.set_result(None)
            if is_last:
                return
        _THREADS.submit(self._hash_queued)

    def hexdigest(self) -> str:
        return self._hash.hexdigest()


async def digested(*added: Future[None]) -> None:
    """Wait until the given futures from `Digest.add` are complete."""
    for future in added:
        if not future.done():
            await asyncio.wrap_future(future)
