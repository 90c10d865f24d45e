"""Records the retention periods of replication rules in an image's replicas.

A replica without `keep_s` has the default period (`raftreg.model.retention`). Below `DEFAULT_RETENTION_LEVEL`, the
state machine takes such a replica for one with a period of 0, and omits a `keep_s` of 0, as the previous release does.
Gateways apply the default at every level, so they retain more than that state machine expects.
"""

from __future__ import annotations

from raftreg.model import retention
from raftreg.model.feature_levels import DEFAULT_RETENTION_LEVEL
from raftreg.state.context import Context
from raftreg.state.schema import Replica, Rule


def has_default(ctx: Context) -> bool:
    """Return whether the feature level in force tells the default retention period from a period of 0."""
    return ctx.head.level >= DEFAULT_RETENTION_LEVEL


def period_s(ctx: Context, record: Rule | Replica) -> int:
    return retention.period_s(record) if has_default(ctx) else record.get("keep_s", 0)


def assign(ctx: Context, replica: Replica, source: Rule | Replica) -> None:
    """Give a replica the retention period of `source`."""
    if "keep_s" in source and (source["keep_s"] or has_default(ctx)):
        replica["keep_s"] = source["keep_s"]
    else:
        replica.pop("keep_s", None)


def extend(ctx: Context, replica: Replica, source: Rule | Replica) -> None:
    """Give a replica the retention period of `source`, if that is longer."""
    if period_s(ctx, source) > period_s(ctx, replica):
        assign(ctx, replica, source)
