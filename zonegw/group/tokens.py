"""Shares validated Keystone tokens within the group, so that all gateways accept them while Keystone is unreachable.

They are rows of the zone's database, so a follower has the leader write them. No request waits for that.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice

import msgspec

from raftreg.service.workers import AT_ONCE, Delays, Due, Worker
from zonegw.database import schema
from zonegw.database.store import Store, Txn
from zonegw.errors import GatewayError
from zonegw.identity.seen_tokens import SeenTokens
from zonegw.records import SeenToken

# Changes that wait for a leader. Above it new tokens are only remembered in this gateway's memory.
WAITING_MAX = 4096
_BATCH_MAX = 64
_RETRY_S = 0.5


class TokenChange(msgspec.Struct, array_like=True):
    """A change of the shared token cache for the leader to store: a `SeenTokens.put`, or a `drop` if `seen` is None."""

    key: bytes
    seen: SeenToken | None = None
    ended_before: int = 0


Send = Callable[[list[TokenChange]], Awaitable[None]]


class GroupTokens:
    """The group's shared cache of validated Keystone tokens.

    It reads from the zone's database, `rows`, and buffers its changes until the leader has stored them.
    """

    def __init__(self, rows: Txn) -> None:
        self._rows = rows
        self._waiting: dict[bytes, TokenChange] = {}
        self._changed = asyncio.Event()

    async def ready(self) -> None:
        """Return at once: unlike a single gateway's token cache, this cache never waits for a commit."""

    def get(self, key: bytes) -> SeenToken | None:
        token: SeenToken | None = (
            self._waiting[key].seen if key in self._waiting else self._rows.row(schema.TOKENS, key)
        )
        return token

    def put(self, key: bytes, seen: SeenToken, ended_before: int) -> None:
        if len(self._waiting) < WAITING_MAX:
            self._add(TokenChange(key, seen, ended_before))

    def drop(self, key: bytes) -> None:
        if self.get(key) is not None:
            self._add(TokenChange(key))

    def _add(self, change: TokenChange) -> None:
        self._waiting[change.key] = change
        self._changed.set()

    def worker(self, send: Send) -> Worker:
        """Return the worker that sends the buffered token changes to the leader in batches."""
        retry = Delays(_RETRY_S, _RETRY_S)
        return Worker(partial(self._send_batch, send), wake=self._changed, retry_on=(GatewayError,), retry=retry)

    async def _send_batch(self, send: Send) -> Due | None:
        changes = list(islice(self._waiting.values(), _BATCH_MAX))
        if not changes:
            return None
        await send(changes)
        for change in changes:
            if self._waiting.get(change.key) is change:
                del self._waiting[change.key]
        return AT_ONCE


async def record(store: Store, changes: list[TokenChange]) -> None:
    """Store token changes in the zone's database, and wait until they are durable. Only the leader can call this."""
    tokens = SeenTokens(store, store.limits.tokens_max)
    for change in changes:
        if change.seen is None:
            tokens.drop(change.key)
        else:
            tokens.put(change.key, change.seen, change.ended_before)
    await store.durable()
