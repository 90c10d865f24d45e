"""Many consumers of one peer's changefeed: `python -m ops.soak.load.feed_consumers URL TLS_DIR COUNT CURSOR`.

It prints "ready" when all have caught up, and then reads a revision from standard input. When all have reached it, or
after a timeout, it prints {"consumers", "complete", "wrong", "lag_p50_ms", "lag_p99_ms"} as JSON. `error` contains a
sentence for each consumer that missed, repeated or reordered a change, or lost its connection. The lag is the time from
a change to its arrival. Consumers parse as little as possible, because they share the CPUs with the registry.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import uvloop

from ops.measure.latencies import quantiles_ms
from raftreg.config import TlsFiles
from raftreg.credentials import certificates
from raftreg.protocol import wire

_CONNECT_AT_ONCE = 16
_CAUGHT_UP_MAX_S = 60.0
_COMPLETE_MAX_S = 15.0
_POLL_S = 0.05
_NICE = 10
_MESSAGE = re.compile(rb'\{"type":"(\w+)",(?:"cursor":"\d+\.(\d+)")?(?:,"revision":\d+,"time":(\d+))?')


class Consumer(asyncio.Protocol):
    """One connection to the changefeed.

    `revision` is that of its last change, and `error` describes its first error.
    """

    def __init__(self, request: bytes, revision: int, lags: list[float]) -> None:
        self._request = request
        self._lags = lags
        self._rest = b""
        self.revision = revision
        self.has_heartbeat = False
        self.error = ""
        self.ended = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.write(self._request)  # type: ignore[attr-defined]

    def connection_lost(self, error: Exception | None) -> None:
        if not self.ended:
            self.error = self.error or f"lost its connection at revision {self.revision}: {error!r}"

    def data_received(self, data: bytes) -> None:
        # A message is one line.
        whole, _, self._rest = (self._rest + data).rpartition(b"\n")
        now = time.time()
        for kind, revision, at_us in _MESSAGE.findall(whole):
            if kind == b"heartbeat":
                self.has_heartbeat = True
            elif kind == b"change" and int(revision) == self.revision + 1:
                self.revision += 1
                self._lags.append(now - int(at_us) / 1e6)
            else:
                self.error = self.error or f"got {kind.decode()} {revision.decode()} after revision {self.revision}"


async def run(url: str, tls_dir: Path, count: int, cursor: str) -> dict[str, Any]:
    """Follow the feed with `count` consumers up to the revision on standard input, and return their results."""
    parts = urlsplit(url)
    context = certificates.api_client_context(TlsFiles(*(tls_dir / f"{name}.pem" for name in ("ca", "cert", "key"))))
    request = f"GET {wire.PREFIX}/changes?after={cursor} HTTP/1.1\r\nHost: registry\r\nAccept: {wire.NDJSON}\r\n\r\n"
    lags: list[float] = []
    consumers = [Consumer(request.encode(), wire.parse_cursor(cursor).revision, lags) for _ in range(count)]
    semaphore = asyncio.Semaphore(_CONNECT_AT_ONCE)
    loop = asyncio.get_running_loop()

    async def connect(consumer: Consumer) -> None:
        async with semaphore:
            await loop.create_connection(lambda: consumer, parts.hostname or "", parts.port or 443, ssl=context)

    await asyncio.gather(*(connect(consumer) for consumer in consumers))
    await _until_all(_CAUGHT_UP_MAX_S, consumers, lambda consumer: consumer.has_heartbeat)
    lags.clear()
    print("ready", flush=True)
    end = int(await loop.run_in_executor(None, sys.stdin.readline))
    await _until_all(_COMPLETE_MAX_S, consumers, lambda consumer: consumer.revision >= end)
    for consumer in consumers:
        consumer.ended = True
        if consumer.revision < end:
            consumer.error = consumer.error or f"was at revision {consumer.revision} instead of {end} at the end"
    return {
        "consumers": count,
        "complete": sum(not consumer.error for consumer in consumers),
        "wrong": [consumer.error for consumer in consumers if consumer.error],
        **{f"lag_{name}": value for name, value in quantiles_ms(lags).items()},
    }


async def _until_all(timeout_s: float, consumers: list[Consumer], holds: Any) -> None:
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        if all(consumer.error or holds(consumer) for consumer in consumers):
            return
        await asyncio.sleep(_POLL_S)


if __name__ == "__main__":
    os.nice(_NICE)  # real consumers run elsewhere: these must not slow down the registry
    peer_url, directory, how_many, after = sys.argv[1:]
    print(json.dumps(uvloop.run(run(peer_url, Path(directory), int(how_many), after))))
