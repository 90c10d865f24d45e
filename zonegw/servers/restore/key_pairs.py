"""Gives a restored server its key pair.

Nova looks for a pair among those of the token's user, and copies it into the server. So the operator's user holds the
tenant's public key for the one request. A second pair, the *receipt*, shows a later run that the first is temporary.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from zonegw.servers.adapters.client import ignoring
from zonegw.servers.adapters.nova import Nova
from zonegw.servers.adapters.nova_records import NovaKeyPair
from zonegw.servers.errors import ServerError
from zonegw.servers.model.details import KeyPair


class KeyPairs:
    """The key pairs of the operator's user. Methods raise ServerError, and may be called from any thread."""

    def __init__(self, nova: Nova) -> None:
        self._nova = nova
        self._locks: dict[str, threading.Lock] = defaultdict(threading.Lock)

    def _list_all(self) -> dict[str, KeyPair]:
        return {pair.name: _as_saved(pair) for pair in self._nova.list_key_pairs()}

    def list_permanent(self) -> dict[str, KeyPair]:
        """Return the user's own pairs by name, without the temporary pairs of restores."""
        pairs = self._list_all()
        return {name: pair for name, pair in pairs.items() if pair.receipt not in pairs and not pair.is_receipt}

    def delete_leftovers(self) -> None:
        """Delete the temporary pairs of earlier runs, and then their receipts."""
        pairs = self._list_all()
        for pair in sorted(pairs.values(), key=lambda pair: pair.is_receipt):
            if pair.is_receipt or pair.receipt in pairs:
                self._nova.delete_key_pair(pair.name)

    @contextmanager
    def holding(self, pair: KeyPair, undo: Callable[[], None]) -> Iterator[str]:
        """Give the user the pair during the block, and yield its name in Nova.

        If a concurrent run replaces the pair during the block, this calls `undo` and raises ServerError.
        """
        with self._locks[pair.name.lower()]:
            namesake = self._nova.find_key_pair(pair.name)
            temporary_names = names_to_create(pair, _as_saved(namesake) if namesake else None)
            try:
                for name in temporary_names:
                    with ignoring(409):
                        self._nova.create_key_pair(name, pair.public_key, pair.type)
                name = temporary_names[-1] if temporary_names else pair.name
                before = self._nova.find_key_pair(name)
                if before and before.public_key == pair.public_key:
                    yield name
                    if self._nova.find_key_pair(name) == before:
                        return
                    undo()
                raise ServerError(f"another run has changed the key pair {name!r}: repeat the command")
            finally:
                for name in reversed(temporary_names):
                    self._nova.delete_key_pair(name)


def names_to_create(pair: KeyPair, namesake: KeyPair | None) -> list[str]:
    """Return the names under which to create the pair, in order. `namesake` is the user's pair of the same name."""
    if pair.is_receipt or (namesake and namesake != pair):
        return [pair.receipt]
    return [] if namesake else [pair.receipt, pair.name]


def _as_saved(pair: NovaKeyPair) -> KeyPair:
    return KeyPair(pair.name, pair.public_key, pair.type)
