"""Decides whether anything has grown from year three to year ten (guarantee P15)."""

from collections.abc import Sequence
from statistics import median_low

from ops.soak.decade.sizes import Quantity, Sizes, Unit

GROWTH_MAX = 1.2
# Differences up to these are noise, such as a request in flight or a number with a further digit. One leaked entry in
# each round exceeds them.
_NOISE: dict[Unit, int] = {
    "rows": 4,
    "bytes": 256,
    "files": 4,
    "file bytes": 4096,
    "entries": 16,
    "objects": 16,
    "blocks": 0,
    "calls": 500,
}

PERMANENT = {
    "deleted images": ("table ARCHIVED_NUMBERS", "table ARCHIVED_UUIDS"),
    "ID blocks": ("table BLOCKS",),
    "revocations": (
        "table REVOCATIONS",
        "table REVOCATION_BUCKETS",
        "raftreg.credentials.revocations.RevocationList._by_name",
        "raftreg.peer.revocations.RevocationWatch._shard_revisions",
    ),
    "former gateways": ("table GATEWAYS",),
    "retired zones": ("table ZONES", "table RETIRED_ZONES", "table PLACES", "zonegw.sync.zones.Zones._listed_versions"),
}
"""The names of the quantities that grow by design, by their row in "Permanent entries" of the capacity guide."""


def find_growth(early: Sequence[Sizes], late: Sequence[Sizes]) -> list[str]:
    """Return a sentence for each quantity that is over 20 % larger in the `late` samples than in the `early` ones.

    It compares the late median with the early peak, because a single sample may catch unfinished background work.
    """
    found = []
    for quantity in sorted(set().union(*late)):
        if any(quantity.name in names for names in PERMANENT.values()):
            continue
        before = max(sample[quantity] for sample in early)
        after = median_low(sample[quantity] for sample in late)
        if after > before * GROWTH_MAX and after - before > _noise(quantity, early[-1]):
            found.append(_describe(quantity, before, after))
    return found


def _noise(quantity: Quantity, sample: Sizes) -> int:
    """Return the growth of a quantity that is noise. For a table of many rows, that includes the bytes of a few."""
    rows = sample[quantity._replace(unit="rows")]
    if quantity.unit == "bytes" and rows > _NOISE["rows"]:
        return _NOISE["bytes"] + _NOISE["rows"] * sample[quantity] // rows
    return _NOISE[quantity.unit]


def _describe(quantity: Quantity, before: int, after: int) -> str:
    return f"{quantity.process}: {quantity.name} has grown from {before:,} to {after:,} {quantity.unit}"
