"""What the catalogue says about an image's data, and the check of received bytes against it."""

import asyncio
import hashlib
import random
import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing

import msgspec

from zonegw.errors import DataUnavailable
from zonegw.records import Location

# The cache's directory for unfinished files. No key may have its name.
INCOMING = "incoming"
_PLAIN_KEY = re.compile(r"[A-Za-z0-9._-]{1,170}")
# Beside the first prefetched copy. During a partition, a client waits for each source in turn.
_SPARE_SOURCES_MAX = 4


class WrongData(DataUnavailable):
    """Received bytes have another digest than the image."""


def is_plain_key(key: str) -> bool:
    """Whether the key can be part of a URL, and the name of a file in the cache."""
    return _PLAIN_KEY.fullmatch(key) is not None and key not in (".", "..", INCOMING)


class Copy(msgspec.Struct, frozen=True):
    zone: str
    key: str
    is_lost: bool = False


class Expected(msgspec.Struct, frozen=True):
    """The data of the image `uuid`. All `copies` have the same bytes; those that are lost come last."""

    uuid: str
    size: int
    sha512: str | None
    md5: str | None
    copies: tuple[Copy, ...]

    @property
    def key(self) -> str:
        """The key under which the data are cached."""
        return self.copies[0].key

    @property
    def fingerprint(self) -> str:
        """Equal only for the same bytes. Without a sha512 that is certain only within one image."""
        known = self.sha512 or f"{self.uuid} {self.md5 or self.key}"
        return hashlib.blake2b(f"{self.size} {known}".encode(), digest_size=16).hexdigest()

    def check(self, size: int | None, sha512: str | None, md5: str | None) -> None:
        """Raises WrongData unless data have the size and the strongest digest that is known."""
        if size != self.size or not (sha512 == self.sha512 if self.sha512 else self.md5 in (None, md5)):
            raise WrongData(f"the source's bytes do not match their {'sha512' if self.sha512 else 'md5'}: dropped")

    async def verified(self, body: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        """All the data. In place of the last piece of wrong ones comes WrongData, so that nobody keeps them."""
        check = Check(self)
        async with aclosing(body):
            async for piece in body:
                await asyncio.to_thread(check.add, piece)
                if check.size >= self.size:
                    check.verified()
                yield piece
        check.verified()


def expected_of(uuid: str, locations: Sequence[Location], image_size: int | None = None) -> Expected:
    """All that is known from the first usable location, and from those that don't contradict it. Raises
    DataUnavailable if none is usable."""
    problem = "the image has no data in any zone"
    copies = []
    size = sha512 = md5 = None
    spare = [at["key"] for at in locations if "prefetched" in at and at["status"] == "active"][1:]
    left_out = random.sample(spare, max(0, len(spare) - _SPARE_SOURCES_MAX))
    for at in (at for at in locations if at["key"] not in left_out):
        own_size = image_size if at["size"] is None else at["size"]
        pairs = ((size, own_size), (sha512, at["sha512"]), (md5, at["md5"]))
        if not is_plain_key(at["key"]):
            problem = f"the data in zone {at['zone']} have a key that this gateway can't read"
        elif at["zone"] is None or own_size is None:
            problem = f"zone or size of the data {at['key']} are not known"
        elif all(known is None or own is None or known == own for known, own in pairs):
            size = own_size
            sha512 = sha512 or at["sha512"]
            md5 = md5 or at["md5"]
            copies.append(Copy(at["zone"], at["key"], at.get("status", "active") != "active"))
    if size is None:
        raise DataUnavailable(problem)
    return Expected(uuid, size, sha512, md5, tuple(sorted(copies, key=lambda copy: copy.is_lost)))


class Check:
    """Digests of received bytes. The md5 is computed only if no sha512 is known."""

    def __init__(self, expected: Expected) -> None:
        self._expected = expected
        self.size = 0
        self._sha512 = hashlib.sha512()
        self._md5 = None if expected.sha512 else hashlib.md5(usedforsecurity=False)

    def add(self, piece: bytes) -> None:
        self.size += len(piece)
        self._sha512.update(piece)
        if self._md5 is not None:
            self._md5.update(piece)

    def verified(self) -> tuple[str, str | None]:
        """sha512 and md5 of all bytes. Raises WrongData."""
        sha512 = self._sha512.hexdigest()
        md5 = None if self._md5 is None else self._md5.hexdigest()
        self._expected.check(self.size, sha512, md5)
        return sha512, md5
