"""Gives the deduplication code access to the packs and manifests in another gateway's directory of a data store."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass
from typing import Protocol

from zonegw.errors import GatewaysAway
from zonegw.group.peers import PeerAway, Peers
from zonegw.stores.interface import KEY_CHARS

_POLL_INTERVAL_S = 0.1
_POLLS_MAX = 100
_RESPONSE_MAX_S = 30.0


class Copies(Protocol):
    """The operations on a given gateway's files that `AtGateway` needs. `ReplicatedStores` implements them."""

    async def sizes_at(self, gateway: str, store: str, keys: list[str], max_s: float, /) -> list[int | None]: ...

    def read_at(self, gateway: str, store: str, key: str, end: int, start: int, /) -> AsyncGenerator[bytes]: ...

    async def send(
        self, gateway: str, store: str, key: str, body: AsyncIterator[bytes], size: int | None, /
    ) -> str: ...

    async def delete_at(self, gateway: str, store: str, key: str, /) -> bool: ...

    async def containers_at(self, gateway: str, store: str, digit: str, /) -> list[tuple[str, int, float]]: ...


@dataclass(frozen=True, slots=True)
class AtGateway:
    copies: Copies
    peers: Peers
    gateway: str
    store: str

    async def _require_connected(self) -> None:
        """Raise GatewaysAway unless the gateway is connected, after waiting briefly if its link has only just
        broken.
        """
        for _ in range(_POLLS_MAX):
            if self.gateway not in self.peers.recently_disconnected():
                break
            await asyncio.sleep(_POLL_INTERVAL_S)
        if self.gateway not in self.peers.linked():
            raise GatewaysAway("a gateway of this zone is unreachable", cause=self.gateway, retry_after_s=1)

    async def size(self, name: str) -> int | None:
        await self._require_connected()
        return (await self.copies.sizes_at(self.gateway, self.store, [name], _RESPONSE_MAX_S))[0]

    def read(self, name: str, start: int, end: int) -> AsyncGenerator[bytes]:
        return self.copies.read_at(self.gateway, self.store, name, end, start)

    async def write(self, name: str, body: AsyncIterator[bytes], size: int | None) -> None:
        await self.copies.send(self.gateway, self.store, name, body, size)

    async def delete(self, name: str) -> None:
        await self._require_connected()
        if not await self.copies.delete_at(self.gateway, self.store, name):
            raise PeerAway(self.gateway, f"it can't delete {name}")

    async def names(self, prefix: str = "") -> AsyncGenerator[tuple[str, int, float]]:
        await self._require_connected()
        for digit in prefix[:1] or sorted(KEY_CHARS):
            for entry in await self.copies.containers_at(self.gateway, self.store, digit):
                if entry[0].startswith(prefix):
                    yield entry
