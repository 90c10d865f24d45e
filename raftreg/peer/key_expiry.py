"""Deletes expired idempotency keys, and reports how much of the capacity for keys is in use."""

from __future__ import annotations

import asyncio
import heapq
import logging
import math
from operator import attrgetter

from raftreg import errors
from raftreg.model import feature_levels
from raftreg.model.status import (
    KeyStatus,
)
from raftreg.peer.peer import Peer
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker
from raftreg.state import idempotency, key_shares, limits
from raftreg.state.encoding.tables import View, read_shared_head

logger = logging.getLogger(__name__)

WARNING_RATIO = 0.75
"""The used part of a share at which the status has an error. The alert `RegistryLimitNear` has the same threshold."""
_CALLERS_NAMED_MAX = 5
_ADVICE = "see the runbook RegistryLimitNear"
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
        self.problem = Problem("idempotency keys", logger, lambda: _key_warnings(peer.reads.view()))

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
        view = self._peer.reads.view()
        return _has_shares(view) and idempotency.has_expired_keys(view)

    def _is_idle_with_keys(self) -> bool:
        view = self._peer.reads.view()
        head = read_shared_head(view)
        return _has_shares(view) and head.keys > 0 and self._peer.time.now_us() - head.time_us >= _IDLE_MAX_US


def key_status(view: View) -> KeyStatus:
    count = read_shared_head(view).keys
    fullest = max(key_shares.accounts(view), key=attrgetter("keys"), default=None)
    count_max = limits.IDEMPOTENCY_ROWS_MAX
    return {
        "count": count,
        "max": count_max,
        "caller": None if fullest is None else fullest.name,
        "caller_count": 0 if fullest is None else fullest.keys,
        "used_ratio": min(1.0, count / count_max) if fullest is None else key_shares.used_ratio(view, fullest),
    }


def _key_warnings(view: View) -> list[str]:
    """Return a warning for each caller whose writes with an idempotency key will soon be refused."""
    if largest := heapq.nlargest(_CALLERS_NAMED_MAX, key_shares.accounts(view), key=attrgetter("keys")):
        ratios = {account: key_shares.used_ratio(view, account) for account in largest}
        return [_warn_of_share(account, ratio) for account, ratio in ratios.items() if ratio >= WARNING_RATIO]
    status = key_status(view)
    if status["used_ratio"] < WARNING_RATIO:
        return []
    in_use = f"{status['count']:,} of {status['max']:,} idempotency keys are in use"
    return [f"{in_use}; at the limit, writes with a key are refused; {_ADVICE}"]


def _warn_of_share(account: key_shares.Account, ratio: float) -> str:
    held = f"the certificate '{account.name}' holds {account.keys:,} idempotency keys"
    if ratio < 1:
        return f"{held}, {math.floor(100 * ratio)}% of its share; {_ADVICE}"
    return f"{held}, its whole share, so its writes with a key are refused; {_ADVICE}"


def _has_shares(view: View) -> bool:
    return read_shared_head(view).level >= feature_levels.KEY_SHARES
