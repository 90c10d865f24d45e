"""The retention period of a replication rule and of its copies, as the registry and the gateways read it."""

from __future__ import annotations

from collections.abc import Mapping

KEEP_DEFAULT_S = 7 * 86_400
"""The retention period of a rule that sets none: long enough to notice a wrong delete after a holiday weekend."""


def period_s(record: Mapping[str, object]) -> int:
    """Return for how many seconds a copy outlives its image, given a `Rule` or a `Replica`.

    A record without `keep_s` has the default, whichever release has written it.
    """
    keep_s = record.get("keep_s")
    return keep_s if isinstance(keep_s, int) else KEEP_DEFAULT_S
