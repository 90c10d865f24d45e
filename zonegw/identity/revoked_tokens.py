"""Records revoked static tokens in the zone's database, so that all its gateways refuse them whatever their files say.

A token is named by its ID. A revocation is permanent, because a tokens file may be deployed again at any time.
"""

from zonegw.access.identity import Identity
from zonegw.database import schema
from zonegw.database.store import Store, Txn
from zonegw.errors import Unauthenticated


def is_revoked(txn: Txn, token_id: str) -> bool:
    return txn.get(schema.REVOKED_TOKENS, token_id.encode()) is not None


def revoked_ids(txn: Txn) -> frozenset[str]:
    return frozenset(key.decode() for key, _ in txn.scan(schema.REVOKED_TOKENS))


class RevokedTokens:
    """Revokes static tokens, and checks clients that were authenticated earlier or by another gateway.

    A gateway of a group authenticates a client before it has caught up with the leader. So it checks a read again
    afterwards, and the leader checks each write.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        # The IDs that were found not to be revoked in `_version` of the database.
        self._valid: set[str] = set()
        self._version: object = None

    async def add(self, token_id: str) -> bool:
        """Revoke a token, wait until that is durable, and return whether it is new. Only the leader can call this."""
        with self._store.transaction(reserved=True) as txn:
            is_new = not is_revoked(txn, token_id)
            txn.put_row(schema.REVOKED_TOKENS, token_id.encode(), True)
        await self._store.durable()
        return is_new

    def check(self, who: Identity | None) -> None:
        """Raise Unauthenticated if `who` was authenticated by a static token that is revoked."""
        if who is None or who.token_id is None:
            return
        version = self._store.version()
        if version != self._version:
            self._valid.clear()
            self._version = version
        if who.token_id not in self._valid:
            if is_revoked(self._store.committed(), who.token_id):
                raise Unauthenticated("the X-Auth-Token is not valid")
            self._valid.add(who.token_id)
