"""Deletes expired idempotency keys, and reports how much of the capacity for keys is in use."""

from __future__ import annotations

import asyncio
from operator import attrgetter

from raftreg import errors
from raftreg.model.status import (
    KeyStatus,
)
from raftreg.peer.peer import Peer
from raftreg.service.limit_use import Limit, Use
from raftreg.service.workers import Worker
from raftreg.state import idempotency, key_shares, limits
from raftreg.state.encoding.tables import View, read_shared_head

_CHECK_PERIOD_S = 10.0
# Clients' writes go first. With this pause, keys still expire faster than any client can store them.
_STEP_PAUSE_S = 0.05
# Keys age only with log entries, by at most CLOCK_STEP_MAX_US each. So an idle registry needs an entry this often.
_IDLE_MAX_US = limits.CLOCK_STEP_MAX_US * 9 // 10


class KeyExpiry:
    """Deletes expired idempotency keys while this peer leads.

    Commands with a key delete expired keys too, but only a few each, and such commands may have stopped.
    """

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self.limit = Limit(
            "idempotency_keys",
            "idempotency keys",
            lambda: _fullest_share(peer.reads.view()),
            refused="writes with a key are refused",
            remedy="allocate IDs without a key, and put several writes into one atomic batch",
        )

    def worker(self) -> Worker:
        """Return the worker that checks regularly for expired idempotency keys."""
        return Worker(self.check, _CHECK_PERIOD_S, waits_first=True, retry_on=(errors.RegistryError,))

    async def check(self) -> None:
        """As leader, delete the expired idempotency keys in bounded steps."""
        is_due = self._has_expired_keys() or self._is_idle_with_keys()
        while is_due and self._peer.raft.is_leader:
            await self._step()
            await asyncio.sleep(_STEP_PAUSE_S)
            is_due = self._has_expired_keys()

    async def _step(self) -> None:
        (result,) = await self._peer.proposer.propose([{"op": "expire_keys", "actor": {}}])
        if "error" in result:
            raise errors.refusal(result["error"])

    def _has_expired_keys(self) -> bool:
        return idempotency.has_expired_keys(self._peer.reads.view())

    def _is_idle_with_keys(self) -> bool:
        head = read_shared_head(self._peer.reads.view())
        return head.keys > 0 and self._peer.time.now_us() - head.time_us >= _IDLE_MAX_US


def key_status(view: View) -> KeyStatus:
    fullest = max(key_shares.accounts(view), key=attrgetter("keys"), default=None)
    return {
        "count": read_shared_head(view).keys,
        "max": limits.IDEMPOTENCY_ROWS_MAX,
        "caller": None if fullest is None else fullest.name,
        "caller_count": 0 if fullest is None else fullest.keys,
        "used_ratio": _fullest_share(view).ratio,
    }


def _fullest_share(view: View) -> Use:
    """Return the use of idempotency keys by the certificate that holds the most, or by all if no key is charged."""
    fullest = max(key_shares.accounts(view), key=attrgetter("keys"), default=None)
    if fullest is None:
        return Use(read_shared_head(view).keys, limits.IDEMPOTENCY_ROWS_MAX)
    return Use(fullest.keys, key_shares.share(view, fullest), f"the certificate '{fullest.name}'")
