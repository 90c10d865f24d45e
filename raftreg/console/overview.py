"""Builds the console's overview: the status of every peer, and the leader's view of zones and recent changes."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from raftreg import errors
from raftreg.backup import newest
from raftreg.client.client import Client
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt, Document
from raftreg.client.status import PeerStatus
from raftreg.protocol import wire

ANSWER_MAX_S = 1.0
"""The timeout after which a peer counts as unreachable. It suffices for a new connection across an ocean."""
FAR_ANSWER_MAX_S = 3.0
"""The timeout of a second attempt if no peer has responded within `ANSWER_MAX_S`, as over a satellite link."""
REUSE_S = 0.2
"""How long an overview is cached, so that the peers' load does not grow with the number of open consoles."""
_STATUS_FIELDS: Final = ("name", "role", "term", "leader", "applied", "revision", "staleness_s", "errors")


class Overview:
    """Collects and caches the status of all peers for the console. `close` also closes the client `registry`."""

    def __init__(self, registry: Client) -> None:
        self._registry = registry
        self._query_lock = asyncio.Lock()
        self._last: tuple[float, Document | str] = float("-inf"), {}

    async def close(self) -> None:
        await self._registry.close()

    async def document(self) -> Document:
        """Return the overview: {"leader", "peers", "activity", "recent_backup"}. Raises Unavailable if no peer
        responds.

        `activity` comes from the peer that `_authority` ranks first, normally the leader. It is None if that fails.
        """
        async with self._query_lock:
            if time.monotonic() - self._last[0] > REUSE_S:
                result = await self._query_peers()
                self._last = time.monotonic(), result
            _, result = self._last
        if isinstance(result, str):
            raise errors.Unavailable(result)
        return result

    async def _query_peers(self) -> Document | str:
        """Query the peers, and return the overview, or an error message if none responds.

        The error is returned so that it is cached too. Otherwise callers would queue up, each waiting for a timeout.
        """
        answers = await self._registry.peer_status(ANSWER_MAX_S)
        if not any(isinstance(answer, dict) for answer in answers.values()):
            answers = await self._registry.peer_status(FAR_ANSWER_MAX_S)
        statuses = {url: answer for url, answer in answers.items() if isinstance(answer, dict)}
        failures = {url: answer.message for url, answer in answers.items() if not isinstance(answer, dict)}
        if not statuses:
            return f"no peer responds: {'; '.join(failures.values())}"
        url = max(statuses, key=lambda url: _authority(statuses[url]))
        best = statuses[url]
        names = {endpoint.url: endpoint.name for endpoint in self._registry.endpoints}
        failures_by_name = {names.get(url): message for url, message in failures.items()}
        leads = best["role"] == "leader"
        return {
            # The others may still follow a leader that only this client can't reach.
            "leader": best["name"] if leads else best["leader"],
            "peers": _peers(best, {status["name"]: status for status in statuses.values()}, failures_by_name),
            "activity": await self._activity(url),
            "recent_backup": newest.has_recent(statuses.values()),
        }

    async def _activity(self, url: str) -> Document | None:
        attempt = Attempt("GET", f"{wire.PREFIX}/activity", None, None, dict(self._registry.headers))
        try:
            return await self._registry.once(attempt, Endpoint(url), ANSWER_MAX_S)
        except errors.RegistryError:
            return None


def _authority(status: PeerStatus) -> tuple[int, bool, bool, int, int]:
    """Return a sort key that is highest for the peer whose status is the most authoritative.

    The term breaks ties between leaders, since a deposed leader may not know its successor yet.
    """
    return status["epoch"], status["role"] == "leader", status["leader"] is not None, status["term"], status["applied"]


def _peers(best: PeerStatus, statuses: dict[str, PeerStatus], failures: dict[str | None, str]) -> list[Document]:
    """Return the overview's entry for each peer: voters first, then learners and observers.

    `connected` and `lag` come from the status `best`, and are None unless that is the leader's.
    """
    voters = best["voters"]["names"]
    learners = best["voters"]["learners"]
    links = best["peers"] | best["observers"] if best["role"] == "leader" else None
    others = sorted({*learners, *best["observers"], *statuses} - {*voters})
    peers = []
    for name in (*voters, *others):
        if name in voters:
            kind = "voter"
        elif name in learners:
            kind = "learner"
        else:
            kind = "observer"
        peer: Document = {"name": name, "kind": kind, "connected": None, "lag": None}
        if name == best["name"] and links is not None:
            peer |= {"connected": True, "lag": 0}
        elif links is not None:
            link = links.get(name, {"connected": False, "match": None})
            lag = None if link["match"] is None else max(0, best["commit"] - link["match"])
            peer |= {"connected": link["connected"], "lag": lag if link["connected"] else None}
        if name in statuses:
            peer["status"] = {field: statuses[name][field] for field in _STATUS_FIELDS}
            peer["status"]["db_bytes"] = statuses[name]["db"]["used_bytes"]
        elif kind == "voter":
            peer["failure"] = failures.get(name, "it does not respond")
        peers.append(peer)
    return peers
