"""[cache] of zonegw.toml: how image data of other zones are fetched."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from raftreg.service.settings import CountOrZero, require

# A piece of 1 MiB must pass within the time for which the sending zone waits for progress.
BANDWIDTH_MIN = 64 << 10


@dataclass(frozen=True, slots=True)
class PrefetchRules:
    """Which images are fetched before a client asks for them. Without the table [cache.prefetch]: none."""

    visibility: tuple[Literal["public", "community"], ...] = ("public",)
    """Images of these visibilities are fetched as soon as they have data."""
    max_image_bytes: CountOrZero = 10 << 30
    """Larger images are fetched only when a client asks."""
    pin: bool = True
    """Keep fetched images until an operator unpins them or they are deleted."""
    again: bool = False
    """Fetch evicted images again."""
    store: str | None = None
    """Copy prefetched images into this store of the zone instead of the cache; `pin` and `again` don't apply. Default:
    the zone's default store if that is of type "rbd"."""

    def match(self, image: Mapping[str, Any]) -> bool:
        return image["visibility"] in self.visibility and (image["size"] or 0) <= self.max_image_bytes


@dataclass(frozen=True, slots=True)
class CacheRules:
    """The data cache."""

    bandwidth_max_bytes_per_s: CountOrZero = 0
    """Total bandwidth for image data from other zones; 0: no limit."""
    prefetch: PrefetchRules | None = None
    """Which images are fetched before a client asks for them."""

    def __post_init__(self) -> None:
        rate = self.bandwidth_max_bytes_per_s
        sentence = f"cache.bandwidth_max_bytes_per_s must be 0 (no bound) or at least {BANDWIDTH_MIN}, not {rate}"
        require((rate == 0 or rate >= BANDWIDTH_MIN, sentence))
