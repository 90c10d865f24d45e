"""The row in which a machine records the data of other zones that it has cached."""

from dataclasses import dataclass


@dataclass(slots=True)
class CachedImage:
    """The data cache's record of one image.

    - `key`, `since_us`, `sha512`: the key of its cached data (None if not cached), their fetch time and digest.
    - `pinned`: who has protected the data from eviction, an operator or the prefetch policy.
    - `prefetched`: the policy has fetched it before, and repeats that only with its setting `again`.
    - `asked`: an operator has requested the data, and they are not fetched yet.
    """

    uuid: str
    size: int
    since_us: int
    key: str | None = None
    pinned: str | None = None
    prefetched: bool = False
    asked: bool = False
    sha512: str | None = None
    md5: str | None = None  # only if the catalogue had no sha512
