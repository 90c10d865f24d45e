"""The status of peers that run as processes.

The test's own process requests it, since starting a command for each request takes too long on a busy machine.
"""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from raftreg import errors, stored_peer
from raftreg.client.client import Client
from raftreg.client.configured import operator_files
from raftreg.credentials.certificates import api_client_context

READY_S = 90.0
ANSWER_S = 10.0
POLL_S = 0.2


def client(directory: Path, **options: Any) -> Client:
    """Return an operator's client of the cluster in `directory`, which may also be the directory of one peer."""
    settings = stored_peer.load_peers(directory)[0].settings
    files = operator_files(directory) or operator_files(directory.parent) or settings.tls
    learnt = directory / "registry-endpoints.json"  # as the commands do
    return Client(list(settings.api_peers.values()), ssl=api_client_context(files), learnt=learnt, **options)


async def peer_statuses(directory: Path) -> dict[str, dict[str, Any]]:
    """Return the status of the peers that respond, by name."""
    async with client(directory) as registry:
        statuses = await registry.peer_status(ANSWER_S)
    return {status["name"]: status for status in statuses.values() if not isinstance(status, errors.RegistryError)}


def wait_until_ready(directory: Path, names: str) -> dict[str, dict[str, Any]]:
    """Wait until these peers respond, know a leader, and vote.

    Return the status of all peers that respond, by name. Blocks the event loop.
    """
    deadline = time.monotonic() + READY_S
    with ThreadPoolExecutor(1) as own_loop:
        while True:
            statuses = own_loop.submit(asyncio.run, peer_statuses(directory)).result()
            if set(statuses) >= set(names) and all(_is_ready(statuses[name]) for name in names):
                return statuses
            assert time.monotonic() < deadline, f"not ready: {statuses}"
            time.sleep(POLL_S)


def _is_ready(status):
    return status["leader"] and not status["recovering"]
