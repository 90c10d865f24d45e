"""The interface of data stores, the protocols for their optional capabilities, and the rules for object names."""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, runtime_checkable
from uuid import uuid4

from raftreg.service.workers import Workers
from zonegw.stores.checksums import Checksums, Recorder
from zonegw.stores.hashing import Digest, digested

KEY_CHARS = frozenset("0123456789abcdef")
# Valid object names: data keys, and names that other services have given.
NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}"
# The names of manifests and packs, which hold deduplicated data.
CONTAINER_PATTERN = r"[0-9a-f]{32}\.manifest|[0-9a-f]{48}\.[0-9a-f]\.pack"
# Zone and name of a store; None is the zone's default store.
Target = tuple[str, str | None]
# The store of a zone without [[stores]], and of data whose row names no store.
DEFAULT_STORE = "default"


@dataclass(frozen=True, slots=True)
class Stored:
    """The result of a durable write: the key, size and digests of the data, and the name of their data store.

    There are no `checksums` of data that are verified otherwise: of packs and manifests, and in a `Verifying` store.
    """

    key: str
    size: int
    md5: str
    sha512: str
    store: str = DEFAULT_STORE
    checksums: Checksums | None = field(default=None, compare=False, repr=False)


class DataStore(Protocol):
    """A backend that keeps named objects, each written as a whole.

    A key is readable only after all of its data are durable. Every wait for the backend has a timeout. If the store
    doesn't respond or denies access, reads, writes and deletes raise DataUnavailable.
    """

    name: str
    # The type that the Images API shows to administrators.
    kind: str

    async def write(self, key: str, body: AsyncIterator[bytes], size: int | None = None) -> Stored:
        """Store `body` under `key`; `size` is the size that the client announced.

        A failure leaves no partial data readable, and `delete` removes any remains. Raises StorageFull, and errors of
        `body`.
        """
        ...

    def path(self, key: str) -> Path | None:
        """Return the path of the key's file, or None if this store doesn't keep the data as a local file."""
        ...

    def read(self, key: str, start: int, end: int) -> AsyncGenerator[bytes]:
        """Stream the bytes from `start` up to `end`. Raises NotFound before the first piece if the key has no data."""
        ...

    async def size(self, key: str) -> int | None:
        """Return the size of the key's data in bytes, or None if they don't exist."""
        ...

    async def delete(self, key: str) -> None:
        """Delete the key's data, and the remains of an unfinished write. Missing data are not an error."""
        ...

    async def reachable(self) -> bool:
        """Return whether the store responds."""
        ...

    async def properties(self) -> dict[str, Any]:
        """Return the details of the store that administrators see, such as its directory or bucket."""
        ...

    async def close(self) -> None: ...


@runtime_checkable
class Listing(Protocol):
    """A data store that can list its objects, as the search for orphaned data requires."""

    name: str

    def names(self) -> AsyncGenerator[tuple[str, int, float]]:
        """Yield the name, size and Unix time of writing of the store's objects.

        Depending on the store, the list may include unfinished uploads and other services' objects.
        """
        ...


@runtime_checkable
class Addressed(Protocol):
    """A store whose objects other services can read without a gateway."""

    def url(self, name: str) -> str | None: ...


@runtime_checkable
class Cloning(Protocol):
    """A store whose objects other services can clone."""

    async def list_clones(self, name: str) -> list[str] | None:
        """Return the sorted IDs of the object's clones, or None if the object can't be cloned."""
        ...


@runtime_checkable
class Identified(Protocol):
    """A data store whose backend reports a unique identity, such as Ceph's cluster ID and pool.

    Other stores are identified by a marker object (`zonegw.blobs.places`).
    """

    async def identity(self) -> str:
        """Return a string that identifies the storage: two stores return the same one exactly if they share objects."""
        ...


@runtime_checkable
class Checked(Protocol):
    """A data store that can be probed, so that the status shows a fault before an upload meets it."""

    name: str
    # The store sets this event when the last results of the two methods may be outdated, as after a failed transfer.
    recheck: asyncio.Event

    async def check(self) -> None:
        """Test whether the store accepts uploads, and raise an error that states why not. A successful test leaves no
        object.

        A file store passes even if it is full or unmounted, because the status reports that separately.
        """
        ...

    async def space_kept(self) -> str | None:
        """Return why deleted data still take space, with the remedy; None if they don't. Raises DataUnavailable."""
        ...


@runtime_checkable
class Maintained(Protocol):
    """A data store that needs background maintenance, such as emptying Ceph's trash."""

    def workers(self) -> Workers:
        """Return the workers that maintain the store. Their names contain the store's name."""
        ...


@runtime_checkable
class GlanceLayout(Protocol):
    """A data store that can read the objects that Glance has written to the same backend."""

    async def glance_names(self, url: str) -> list[str]:
        """Return the candidate object names for a Glance location URL, best first; none if it is in another store."""
        ...

    async def foreign_names(self) -> list[str]:
        """List the names that may be Glance's objects, in the store's directories, containers, bucket or pool."""
        ...


@runtime_checkable
class Buffering(Protocol):
    """A data store that buffers large parts of an upload in the gateway until they are sent (`part_memory`)."""

    holds_parts: bool


@runtime_checkable
class Verifying(Protocol):
    """A data store whose backend compares each read with checksums of its own, so that the gateway needs none."""

    verifies_reads: bool


def mint_key() -> str:
    """Return a new random data key. It is never reused and reveals nothing about the image."""
    return uuid4().hex


def is_key(text: str) -> bool:
    return len(text) == 32 and set(text) <= KEY_CHARS


def is_container(name: str) -> bool:
    """Return whether `name` is the name of a pack or a manifest."""
    return re.fullmatch(CONTAINER_PATTERN, name) is not None


def is_own(name: str) -> bool:
    """Return whether `name` has a form that gateways generate: a data key, a pack name or a manifest name."""
    return is_key(name) or is_container(name)


def is_plain(name: str) -> bool:
    """Return whether another service's object name is safe to use in a data store.

    It must be valid, must not begin with a data key, and must not clash with the `..` separator that `placed` adds.
    """
    return re.fullmatch(NAME_PATTERN, name) is not None and ".." not in f"{name}." and not is_key(name[:32].lower())


def placed(name: str, place: str) -> str:
    """Return the object name `NAME..PLACE`, or just `name` if `place` is empty.

    The suffix tells a store where to find another service's object, such as in an additional directory or container.
    """
    return f"{name}..{place}" if place else name


def split_place(name: str) -> tuple[str, str]:
    """Split an object name of the form `NAME..PLACE` into its two parts. The place is "" if there is no suffix."""
    plain, _, place = name.partition("..")
    return plain, place


async def gather(body: AsyncIterator[bytes], size: int) -> AsyncIterator[bytes]:
    """Yield `body` with small pieces joined to at least `size` bytes, except at the end.

    Larger pieces reduce the calls to worker threads, while memory stays bounded.
    """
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
    """Computes the size, md5 and sha512 of a stream, and the block checksums of an object with a `name`.

    If `name` is that of a pack or manifest, which has its own digests, the reported md5 and sha512 are empty.
    """

    def __init__(self, name: str = "") -> None:
        self.size = 0
        self._are_needed = not is_container(name)
        self._md5 = Digest("md5")
        self._recorder = Recorder() if name and self._are_needed else None
        self._sha512 = Digest("sha512", self._recorder)

    async def passing(self, body: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """Yield `body` unchanged, while counting and hashing it. Threads hash large pieces, to keep the loop free."""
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
        checksums = self._recorder.finish() if self._recorder else None
        return Stored(key, self.size, md5, sha512, store, checksums)
