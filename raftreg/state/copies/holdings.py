"""Stores each zone's *holdings*: its last report of the base images that it has and lacks.

A report takes no revision and stays out of the changefeed, which would send it to all zones although none needs it.
"""

from __future__ import annotations

from raftreg.model.public_images import Holdings
from raftreg.state.context import Context
from raftreg.state.encoding.tables import HOLDINGS, View, holdings_key, pack, prefix_end, unpack_row
from raftreg.state.queries import get_zone
from raftreg.state.schema import Reported, ReportHoldings
from raftreg.state.zones.registration import require_zone


class Row(Holdings):
    """A zone's stored report of its base images. If `epoch` is not current, a restore may have lost later reports."""

    epoch: int


def read(view: View, zone: str) -> Row | None:
    row = view.get(holdings_key(zone))
    return None if row is None else unpack_row(row)


def report_holdings(ctx: Context, command: ReportHoldings) -> Reported:
    """Replace a zone's stored report of the base images that it has and lacks."""
    require_zone(ctx, command["zone"])
    row: Row = {**command["holdings"], "epoch": ctx.epoch()["epoch"]}
    is_changed = row != read(ctx.view, command["zone"])
    if is_changed:
        ctx.put(holdings_key(command["zone"]), pack(row))
    return {"changed": is_changed, "revision": ctx.head.revision}


def check_rows(view: View) -> None:
    """Assert that only registered, unretired zones have a stored report of the base images that they hold."""
    for key, _ in view.scan(HOLDINGS, prefix_end(HOLDINGS)):
        zone = get_zone(view, key.removeprefix(HOLDINGS).decode())
        assert zone is not None, "an unknown zone has holdings"
        assert "retired" not in zone, f"retired zone {zone['zone']} has holdings"
