"""[cache] of zonegw.toml: how image data of other zones are fetched."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from raftreg.service.settings import CountOrZero, require

# In bytes per second. A piece of 1 MiB must arrive before the sending zone times out for lack of progress.
BANDWIDTH_MIN = 64 << 10


@dataclass(frozen=True, slots=True)
class PrefetchRules:
    """The rules for prefetching other zones' images before a client requests them. They apply only if the table
    [cache.prefetch] exists.
    """

    visibility: tuple[Literal["public", "community"], ...] = ("public",)
    """Visibilities of the images that are prefetched as soon as they have data."""
    max_image_bytes: CountOrZero = 10 << 30
    """Size of the largest image that is prefetched. Larger images are fetched only on demand."""
    pin: bool = True
    """Whether prefetched images stay in the cache until an operator unpins them or they are deleted."""
    again: bool = False
    """Whether an image is prefetched again after it was evicted from the cache."""
    store: str | None = None
    """Data store of this zone into which prefetched images are copied, instead of the cache; `pin` and `again` then
    don't apply. Default: the zone's default store if that is of type "rbd".
    """

    def match(self, image: Mapping[str, Any]) -> bool:
        return image["visibility"] in self.visibility and (image["size"] or 0) <= self.max_image_bytes


@dataclass(frozen=True, slots=True)
class CacheRules:
    """Settings of the data cache, which holds other zones' image data on this gateway's disk."""

    bandwidth_max_bytes_per_s: CountOrZero = 0
    """Total bandwidth for image data from other zones; 0: no limit."""
    prefetch: PrefetchRules | None = None
    """Rules for the images that are fetched before a client requests them."""

    def __post_init__(self) -> None:
        rate = self.bandwidth_max_bytes_per_s
        sentence = f"cache.bandwidth_max_bytes_per_s must be 0 (no limit) or at least {BANDWIDTH_MIN}, not {rate}"
        require((rate == 0 or rate >= BANDWIDTH_MIN, sentence))
