"""The interface of data stores: named objects, each written as a whole. Further protocols are their capabilities."""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, runtime_checkable
from uuid import uuid4

from zonegw.stores.hashing import Digest, digested

KEY_CHARS = frozenset("0123456789abcdef")
# The names of objects: keys, and those that other services have given.
NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}"
# Those of deduplicated data.
CONTAINER_PATTERN = r"[0-9a-f]{32}\.manifest|[0-9a-f]{48}\.[0-9a-f]\.pack"
# Zone and name of a store; None is the zone's default store.
Target = tuple[str, str | None]
# The store of a zone without [[stores]], and of data from releases without store names.
DEFAULT_STORE = "default"


@dataclass(frozen=True, slots=True)
class Stored:
    """Durable data under `key` in the store with this name."""

    key: str
    size: int
    md5: str
    sha512: str
    store: str = DEFAULT_STORE


class DataStore(Protocol):
    """A key is readable only after all of its data are durable. Every call ends within a deadline; if the store does
    not answer or refuses the gateway, it raises DataUnavailable with the store's name."""

    name: str
    # The type that the Images API shows to administrators.
    kind: str

    async def write(self, key: str, body: AsyncIterator[bytes], size: int | None = None) -> Stored:
        """Store `body`; `size` is what the client announced. After a failure nothing is readable, and after `delete`
        nothing is left. Raises StorageFull, and errors of `body`."""
        ...

    def path(self, key: str) -> Path | None:
        """The file with the data, if this store has files."""
        ...

    def read(self, key: str, start: int, end: int) -> AsyncGenerator[bytes]:
        """The data from `start` up to `end`. Raises NotFound before the first piece if the key has no data."""
        ...

    async def size(self, key: str) -> int | None:
        """Bytes under the key; None if there are none."""
        ...

    async def delete(self, key: str) -> None:
        """Delete the data, and the remains of an unfinished write; it is no error if there are none."""
        ...

    async def reachable(self) -> bool:
        """Whether the store answers."""
        ...

    async def properties(self) -> dict[str, Any]:
        """Details for administrators."""
        ...

    async def close(self) -> None: ...


@runtime_checkable
class Listing(Protocol):
    """A store that the audit can read."""

    name: str

    def names(self) -> AsyncGenerator[tuple[str, int, float]]:
        """Name, size and Unix time of the last change of each complete object."""
        ...


@runtime_checkable
class Addressed(Protocol):
    """A store whose objects other services can read without a gateway."""

    def url(self, name: str) -> str | None: ...


@runtime_checkable
class Identified(Protocol):
    """A store whose service says which one it is. Others get an object that does (`zonegw.blobs.places`)."""

    async def identity(self) -> str:
        """The same for all who use these objects, and for nobody else."""
        ...


@runtime_checkable
class Checked(Protocol):
    """A data store that can be probed, so that the status shows a fault before an upload meets it."""

    name: str
    # The store sets it when the last answers of the two methods may be outdated, as after a failed transfer.
    recheck: asyncio.Event

    async def check(self) -> None:
        """Raises the error that an upload would meet, and leaves nothing."""
        ...

    async def space_kept(self) -> str | None:
        """Why deleted data still take space, and what to do; None if they don't. Raises DataUnavailable."""
        ...


@runtime_checkable
class Maintained(Protocol):
    """A store with work in the background."""

    async def maintain(self) -> None:
        """Never returns."""
        ...


@runtime_checkable
class GlanceLayout(Protocol):
    """A store that can read what Glance has written there."""

    async def glance_names(self, url: str) -> list[str]:
        """The names that the object at a location of Glance's may have, the best first; none if it is elsewhere."""
        ...

    async def foreign_names(self) -> list[str]:
        """The names of all objects in the places where Glance puts its own, without those that gateways have given."""
        ...


@runtime_checkable
class Buffering(Protocol):
    """A store that holds large parts of an upload until they are sent (`part_memory`)."""

    holds_parts: bool


def mint_key() -> str:
    """A new random key; it is never reused and reveals nothing about the image."""
    return uuid4().hex


def is_key(text: str) -> bool:
    return len(text) == 32 and set(text) <= KEY_CHARS


def is_container(name: str) -> bool:
    """Whether this is the name of a pack or a manifest."""
    return re.fullmatch(CONTAINER_PATTERN, name) is not None


def is_own(name: str) -> bool:
    """Whether a gateway has given this name."""
    return is_key(name) or is_container(name)


def is_plain(name: str) -> bool:
    """Whether another service's name can be that of an object, and is not `placed`, nor begins with a key."""
    return re.fullmatch(NAME_PATTERN, name) is not None and ".." not in f"{name}." and not is_key(name[:32].lower())


def placed(name: str, place: str) -> str:
    """The name for another service's object that lies beside the store's own, as in a further directory."""
    return f"{name}..{place}" if place else name


def split_place(name: str) -> tuple[str, str]:
    """The inverse of `placed`."""
    plain, _, place = name.partition("..")
    return plain, place


async def gather(body: AsyncIterator[bytes], size: int) -> AsyncIterator[bytes]:
    """The body in pieces of about `size` bytes: few calls of worker threads, bounded memory."""
    held = bytearray()
    async for piece in body:
        if not held and len(piece) >= size:
            yield bytes(piece)
            continue
        held += piece
        if len(held) >= size:
            yield bytes(held)
            held.clear()
    if held:
        yield bytes(held)


class Digests:
    """Size and digests of a stream. A pack or manifest has its own digests, so with such a `name` these stay empty."""

    def __init__(self, name: str = "") -> None:
        self.size = 0
        self._are_needed = not is_container(name)
        self._md5 = Digest("md5")
        self._sha512 = Digest("sha512")

    async def passing(self, body: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """The body, while its digests are computed in worker threads, because large pieces would block the loop."""
        async for piece in body:
            self.size += len(piece)
            if self._are_needed:
                await digested(self._sha512.add([piece]), self._md5.add([piece]))
            yield piece

    def add(self, piece: bytes) -> None:
        self._md5.update([piece])
        self._sha512.update([piece])
        self.size += len(piece)

    @property
    def md5(self) -> str:
        return self._md5.hexdigest()

    def stored(self, key: str, store: str) -> Stored:
        md5, sha512 = (self.md5, self._sha512.hexdigest()) if self._are_needed else ("", "")
        return Stored(key, self.size, md5, sha512, store)
