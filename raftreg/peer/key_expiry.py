"""Deletes expired idempotency keys, and reports how much of the capacity for keys is in use."""

from __future__ import annotations

import asyncio
import heapq
import math
from operator import attrgetter
from typing import Any

from raftreg import errors
from raftreg.model import feature_levels
from raftreg.peer.peer import Peer
from raftreg.service.workers import Worker
from raftreg.state import idempotency, key_shares, limits
from raftreg.state.encoding.tables import View, read_shared_head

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


def key_report(view: View) -> tuple[dict[str, Any], list[str]]:
    """Return the status of the idempotency keys, and a warning for each caller whose writes will soon be refused.

    The status has the `count` and `max` of keys, the `caller` that holds the most, and the `used_ratio` of its share.
    Without such a caller, the ratio is that of `max`.
    """
    count = read_shared_head(view).keys
    status: dict[str, Any] = {"count": count, "max": limits.IDEMPOTENCY_ROWS_MAX, "caller": None, "caller_count": 0}
    largest = heapq.nlargest(_CALLERS_NAMED_MAX, key_shares.accounts(view), key=attrgetter("keys"))
    ratios = {account: key_shares.used_ratio(view, account) for account in largest}
    warnings = [_warn_of_share(account, ratio) for account, ratio in ratios.items() if ratio >= WARNING_RATIO]
    if largest:
        fullest = largest[0]
        return status | {"caller": fullest.name, "caller_count": fullest.keys, "used_ratio": ratios[fullest]}, warnings
    status["used_ratio"] = min(1.0, count / limits.IDEMPOTENCY_ROWS_MAX)
    if status["used_ratio"] >= WARNING_RATIO:
        warnings.append(
            f"{count:,} of {status['max']:,} idempotency keys are in use; at the limit, writes with a key are refused; "
            f"{_ADVICE}"
        )
    return status, warnings


def _warn_of_share(account: key_shares.Account, ratio: float) -> str:
    held = f"the certificate '{account.name}' holds {account.keys:,} idempotency keys"
    if ratio < 1:
        return f"{held}, {math.floor(100 * ratio)}% of its share; {_ADVICE}"
    return f"{held}, its whole share, so its writes with a key are refused; {_ADVICE}"


def _has_shares(view: View) -> bool:
    return read_shared_head(view).level >= feature_levels.KEY_SHARES
