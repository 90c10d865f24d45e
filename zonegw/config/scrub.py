"""[scrub] of zonegw.toml: how stored image data are checked for corruption."""

from __future__ import annotations

from dataclasses import dataclass

from raftreg.service.settings import Amount, Count


@dataclass(frozen=True, slots=True)
class ScrubRules:
    """Settings of the scrub, which periodically reads the data stores and the cache to detect corrupt image data."""

    period_h: Amount = 30 * 24
    """Time from the start of one pass over all data to the start of the next."""
    bytes_per_s: Count = 32 << 20
    """Read throughput of the scrub at each gateway. The default covers 79 TiB in 30 days."""
    object_stores: bool = True
    """Whether Ceph, Swift and S3 stores are scrubbed too. Turn it off where each byte that is read costs money. In a
    deduplicating store, a new backup then verifies the stored chunks that it reuses, if their last verification is
    older than twice `period_h`.
    """
