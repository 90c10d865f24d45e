"""Stores the tokens that Keystone has validated, so that they keep working while Keystone is unreachable.

The table `tokens` maps a token's SHA-256 hash to its `SeenToken`. The table `tokens_due` is an index by expiry: its
keys are the expiry in microseconds, followed by the hash.
"""

from typing import Protocol

from zonegw.database import schema
from zonegw.database.store import Store, Txn, u64
from zonegw.errors import StorageFull
from zonegw.records import SeenToken

# How many old tokens may be dropped with each new one, so that the table shrinks faster than it grows.
_DROPPED_MAX = 2
# How many new tokens may wait for a slow commit. Further tokens are stored when Keystone validates them again.
_WAITING_MAX = 1000


class TokenStore(Protocol):
    """The interface to a zone's stored token validations. `SeenTokens` documents the methods."""

    async def ready(self) -> None: ...

    def get(self, key: bytes) -> SeenToken | None: ...

    def put(self, key: bytes, seen: SeenToken, ended_before: int) -> None: ...

    def drop(self, key: bytes) -> None: ...


class SeenTokens:
    """Stores up to `tokens_max` token validations in the zone's database. Writes don't wait for the disk."""

    def __init__(self, store: Store, tokens_max: int) -> None:
        self._store = store
        self._tokens_max = tokens_max
        self._waiting = 0

    async def ready(self) -> None:
        """Wait until `get` and `drop` don't block the event loop. `put` never does."""
        await self._store.ready()

    def get(self, key: bytes) -> SeenToken | None:
        """Return the last successful validation of the token whose SHA-256 hash is `key`, if one is stored."""
        return self._store.read().row(schema.TOKENS, key)

    def put(self, key: bytes, seen: SeenToken, ended_before: int) -> None:
        """Store a token's validation, and drop a few tokens that expired before `ended_before` (microseconds)."""
        if self._waiting < _WAITING_MAX:
            self._waiting += 1
            self._store.when_ready(lambda: self._put(key, seen, ended_before))

    def _put(self, key: bytes, seen: SeenToken, ended_before: int) -> None:
        self._waiting -= 1
        try:
            with self._store.transaction() as txn:
                self._drop(txn, key)
                txn.put_row(schema.TOKENS, key, seen)
                txn.put(schema.TOKENS_DUE, u64(seen["expires_at"]) + key, b"")
                surplus = txn.count(schema.TOKENS) - self._tokens_max
                due = u64(max(0, ended_before))
                for row, _ in list(zip(txn.scan(schema.TOKENS_DUE), range(_DROPPED_MAX), strict=False)):
                    if row[0] < due or surplus > 0:
                        self._drop(txn, row[0][8:])
                        surplus -= 1
        except StorageFull:
            return  # tokens are not worth the space that is left

    def drop(self, key: bytes) -> None:
        """Forget a token that Keystone has refused."""
        if self.get(key) is not None:
            with self._store.transaction(reserved=True) as txn:
                self._drop(txn, key)

    @staticmethod
    def _drop(txn: Txn, key: bytes) -> None:
        seen = txn.row(schema.TOKENS, key)
        if seen is not None:
            txn.delete(schema.TOKENS, key)
            txn.delete(schema.TOKENS_DUE, u64(seen["expires_at"]) + key)
