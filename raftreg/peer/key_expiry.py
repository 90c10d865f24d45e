"""Deletes expired idempotency keys, and reports how much of the capacity for keys is in use."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from raftreg import errors
from raftreg.model import feature_levels
from raftreg.peer.peer import Peer
from raftreg.state import idempotency, key_shares, limits
from raftreg.state.encoding.tables import View, read_shared_head

logger = logging.getLogger(__name__)

WARNING_RATIO = 0.75
"""The used part of a share at which the status has an error. The alert `RegistryLimitNear` has the same threshold."""
_CHECK_PERIOD_S = 10.0
# Clients' writes go first. With this pause, keys still expire faster than any client can store them.
_STEP_PAUSE_S = 0.05
# Keys age only with log entries, by at most CLOCK_STEP_MAX_US each. So an idle registry needs an entry this often.
_IDLE_MAX_US = limits.CLOCK_STEP_MAX_US * 9 // 10


class KeyExpiry:
    """Deletes expired idempotency keys while this peer leads. `run` is a background task.

    Commands with a key delete expired keys too, but only a few each, and such commands may have stopped.
    """

    def __init__(self, peer: Peer) -> None:
        self._peer = peer

    async def run(self) -> None:
        """Check regularly for expired idempotency keys. Runs until cancelled."""
        while True:
            await asyncio.sleep(_CHECK_PERIOD_S)
            try:
                await self.check()
            except errors.RegistryError as error:
                logger.info("deleting expired idempotency keys failed: %s; the next check tries again", error.message)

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


def key_status(view: View) -> dict[str, Any]:
    """Return the status of the idempotency keys: their `count` and `max`, and the `caller` that holds the most.

    `used_ratio` is the used part of that caller's share. Without such a caller it is the used part of `max`.
    """
    count = read_shared_head(view).keys
    status = {"count": count, "max": limits.IDEMPOTENCY_ROWS_MAX, "caller": None, "caller_count": 0}
    largest = key_shares.largest_account(view)
    if largest is None:
        return status | {"used_ratio": min(1.0, count / limits.IDEMPOTENCY_ROWS_MAX)}
    used_ratio = min(1.0, largest.keys / max(1, key_shares.share_of(view, largest)))
    return status | {"caller": largest.name, "caller_count": largest.keys, "used_ratio": used_ratio}


def key_errors(status: dict[str, Any]) -> list[str]:
    """Return a warning if a result of `key_status` shows that writes with a key will soon be refused."""
    if status["used_ratio"] < WARNING_RATIO:
        return []
    if status["caller"] is None:
        used = f"{status['count']:,} of {status['max']:,} idempotency keys are in use; at the limit, writes with a key"
        return [f"{used} are refused. At feature level 8, each caller has its own share. {key_shares.REMEDY}"]
    used = (
        f"{status['caller']} holds {status['caller_count']:,} idempotency keys, {status['used_ratio']:.0%} of its share"
    )
    return [f"{used}; at 100%, its writes with a key are refused. {key_shares.REMEDY}"]


def _has_shares(view: View) -> bool:
    return read_shared_head(view).level >= feature_levels.KEY_SHARES
