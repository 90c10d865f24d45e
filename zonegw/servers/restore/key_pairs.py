"""Gives a restored server its key pair.

Nova looks for a pair among those of the token's user, and copies it into the server. So the operator's user holds the
tenant's public key for the one request. A second pair, the *receipt*, shows a later run that the first is temporary.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from urllib.parse import quote

import msgspec

from zonegw.servers.cloud import NOVA, Cloud, Document
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.model.details import KeyPair


class KeyPairs:
    """Those of the operator's user. Methods raise ServerError, and may be called from any thread."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud
        self._locks: dict[str, threading.Lock] = defaultdict(threading.Lock)

    def _all(self) -> dict[str, KeyPair]:
        rows = self._cloud.ask(NOVA, "GET", "os-keypairs")["keypairs"]
        return {row["keypair"]["name"]: msgspec.convert(row["keypair"], KeyPair) for row in rows}

    def permanent(self) -> dict[str, KeyPair]:
        pairs = self._all()
        return {name: pair for name, pair in pairs.items() if pair.receipt not in pairs and not pair.is_receipt}

    def remove_leftovers(self) -> None:
        pairs = self._all()
        for pair in sorted(pairs.values(), key=lambda pair: pair.is_receipt):
            if pair.is_receipt or pair.receipt in pairs:
                self._delete(pair.name)

    @contextmanager
    def holding(self, pair: KeyPair, undo: Callable[[], None]) -> Iterator[str]:
        """Yields the name for Nova's request. Calls `undo` if a concurrent run has replaced the pair meanwhile."""
        with self._locks[pair.name.lower()]:
            shown = self._shown(pair.name)
            if pair.is_receipt or (shown and msgspec.convert(shown, KeyPair) != pair):
                temporary = [pair.receipt]
            else:
                temporary = [] if shown else [pair.receipt, pair.name]
            try:
                for name in temporary:
                    self._create(pair, name)
                before = self._shown(name := temporary[-1] if temporary else pair.name)
                if before and before["public_key"] == pair.public_key:
                    yield name
                    if self._shown(name) == before:
                        return
                    undo()
                raise ServerError(f"another run has changed the key pair {name!r}: repeat the command")
            finally:
                for name in reversed(temporary):
                    self._delete(name)

    def _create(self, pair: KeyPair, name: str) -> None:
        fields = msgspec.to_builtins(pair) | {"name": name}
        try:
            self._cloud.ask(NOVA, "POST", "os-keypairs", {"keypair": fields}, version=self._cloud.nova_version)
        except Refused as error:
            if error.status != 409:
                raise

    def _shown(self, name: str) -> Document | None:
        found = self._cloud.find(NOVA, _path(name))
        return dict(found["keypair"]) if found else None

    def _delete(self, name: str) -> None:
        self._cloud.find(NOVA, _path(name), "DELETE")


def _path(name: str) -> str:
    return f"os-keypairs/{quote(name, safe='')}"
