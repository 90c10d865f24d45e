"""Checks that all voters and observers have the same state digest at the same applied index."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from chaos.checker.results import Check


def check_digests(digests_of: Mapping[str, Mapping[str, str]], expected: Iterable[str]) -> Check:
    """Check that the peers' state digests are equal at each applied index.

    `digests_of` is process -> applied index (as a string) -> digest. If several processes are `expected` and one shares
    no index with another, the check is undecided.
    """
    check = Check("all peers hold the same state", "P1", is_partial=True)
    by_index: dict[str, dict[str, str]] = defaultdict(dict)
    for name, digests in digests_of.items():
        for index, digest in digests.items():
            by_index[index][name] = digest
    compared: set[str] = set()
    for index, digests in by_index.items():
        if len(digests) > 1:
            compared |= digests.keys()
            listed = ", ".join(f"{name} {digest[:12]}" for name, digest in sorted(digests.items()))
            check.verify(len(set(digests.values())) == 1, f"digests differ at index {index}: {listed}")
    names = set(expected)
    missing = sorted(names - compared)
    if missing and len(names) > 1:
        check.unknown.append(f"no state digest could be compared for {', '.join(missing)}")
    return check
