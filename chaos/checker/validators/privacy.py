"""Checks promise P8: another tenant sees an image if, and only if, it is shared with the tenant in that zone.

These kinds of operations are used:

share, unshare  uuid, tenant            by the owner
spy             uuid, tenant -> found   by the tenant
"""

from __future__ import annotations

from collections.abc import Mapping

from chaos.checker.history import Operation
from chaos.checker.image_histories import ImageHistory
from chaos.checker.results import Check


def check_privacy(histories: Mapping[str, ImageHistory]) -> Check:
    """Check every read by another tenant against the shares at that time."""
    check = Check("other tenants see only shared images", "P8")
    for history in histories.values():
        for look in history.acknowledged("spy"):
            _check_look(check, history, look)
    return check


def _check_look(check: Check, history: ImageHistory, look: Operation) -> None:
    tenant = look.asked["tenant"]
    found = look.answered.get("found")
    shares = [share for share in history.possible("share") if share.asked["tenant"] == tenant]
    ends = [end for end in history.possible("unshare") if end.asked["tenant"] == tenant] + history.possible("delete")
    if found:
        check.verify(
            _may_see(shares, ends, look),
            f"image {history.uuid} is not shared with {tenant}, but {look.value('gateway')} shows it",
            *(one.number for one in (*shares[-1:], *ends[-1:], look)),
        )
    elif _must_see(shares, ends, look):
        check.reject(
            f"image {history.uuid} was shared with {tenant}, but {look.value('gateway')} does not show it",
            shares[-1].number,
            look.number,
        )
    else:
        check.verified += 1


def _may_see(shares: list[Operation], ends: list[Operation], look: Operation) -> bool:
    """Return whether the tenant's read may show the image.

    It may if a share began before the read ended, and no later unshare or delete (`ends`) at the read's gateway was
    acknowledged before the read.
    """
    here = [end for end in ends if end.acknowledged and end.value("gateway") == look.value("gateway")]
    over = [end for end in here if end.precedes(look)]
    return any(share.invoked < look.completed and not any(share.precedes(end) for end in over) for share in shares)


def _must_see(shares: list[Operation], ends: list[Operation], look: Operation) -> bool:
    """Return whether the tenant's read must show the image.

    It must if a share at the same gateway was acknowledged before the read, and no unshare or delete (`ends`) began
    before the read ended.
    """
    here = [s for s in shares if s.acknowledged and s.value("gateway") == look.value("gateway") and s.precedes(look)]
    return bool(here) and not any(end.invoked < look.completed for end in ends)
