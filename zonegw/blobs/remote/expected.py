"""The expected size, digests and sources of an image's data, and the verification of received bytes against them."""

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
# The most prefetched copies to try after the first. During a partition, a client waits for each source in turn.
_SPARE_SOURCES_MAX = 4


class WrongData(DataUnavailable):
    """The received bytes don't match the image's size or digest."""


def is_plain_key(key: str) -> bool:
    """Return whether the key is safe to use in a URL, and as the name of a file in the cache."""
    return _PLAIN_KEY.fullmatch(key) is not None and key not in (".", "..", INCOMING)


class Copy(msgspec.Struct, frozen=True):
    zone: str
    key: str
    is_lost: bool = False


class Expected(msgspec.Struct, frozen=True):
    """The expected size and digests of an image's data, and the `copies` from which they can be fetched.

    All copies have the same bytes. Lost copies come last.
    """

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
        """A hash that identifies the expected content. Without a sha512, it is specific to this image's UUID."""
        known = self.sha512 or f"{self.uuid} {self.md5 or self.key}"
        return hashlib.blake2b(f"{self.size} {known}".encode(), digest_size=16).hexdigest()

    def check(self, size: int | None, sha512: str | None, md5: str | None) -> None:
        """Raise WrongData unless the given size and the strongest known digest match the expected values."""
        has_digest = sha512 == self.sha512 if self.sha512 else self.md5 in (None, md5)
        if size != self.size or not has_digest:
            raise WrongData(
                f"the source's bytes do not match their {'sha512' if self.sha512 else 'md5'} or size and were discarded"
            )

    async def verified(self, body: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        """Yield `body` while verifying it. Wrong data raise WrongData before their last piece, so no reader keeps
        them.
        """
        check = Check(self)
        async with aclosing(body):
            async for piece in body:
                await asyncio.to_thread(check.add, piece)
                if check.size >= self.size:
                    check.verify()
                yield piece
        check.verify()


def expected_of(uuid: str, locations: Sequence[Location], image_size: int | None = None) -> Expected:
    """Derive the expected size, digests and sources of an image's data from its locations.

    Locations that contradict an earlier usable one are ignored. Raises DataUnavailable if none is usable.
    """
    problem = "the image has no data in any zone"
    copies = []
    size = sha512 = md5 = None
    spare = [location["key"] for location in locations if "prefetched" in location and location["status"] == "active"][
        1:
    ]
    left_out = random.sample(spare, max(0, len(spare) - _SPARE_SOURCES_MAX))
    for location in locations:
        if location["key"] in left_out:
            continue
        own_size = image_size if location["size"] is None else location["size"]
        pairs = ((size, own_size), (sha512, location["sha512"]), (md5, location["md5"]))
        if not is_plain_key(location["key"]):
            problem = f"the data in zone {location['zone']} have a key that this gateway can't read"
        elif location["zone"] is None or own_size is None:
            problem = f"the location with data key {location['key']} has no zone or no size"
        elif all(known is None or own is None or known == own for known, own in pairs):
            size = own_size
            sha512 = sha512 or location["sha512"]
            md5 = md5 or location["md5"]
            copies.append(Copy(location["zone"], location["key"], location.get("status", "active") != "active"))
    if size is None:
        raise DataUnavailable(problem)
    return Expected(uuid, size, sha512, md5, tuple(sorted(copies, key=lambda copy: copy.is_lost)))


class Check:
    """Hashes received bytes, to verify them against the expected digest. It computes md5 only if no sha512 is known."""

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

    def verify(self) -> tuple[str, str | None]:
        """Verify the bytes added so far, and return their sha512 and, if it was computed, their md5. Raises
        WrongData.
        """
        sha512 = self._sha512.hexdigest()
        md5 = None if self._md5 is None else self._md5.hexdigest()
        self._expected.check(self.size, sha512, md5)
        return sha512, md5
