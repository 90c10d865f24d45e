"""Checks guarantee P8: another tenant sees an image if, and only if, it is shared with the tenant in that zone.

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
    """Check that other tenants saw each image while it was shared with them, and not otherwise."""
    check = Check("other tenants see only shared images", "P8")
    for history in histories.values():
        for read in history.acknowledged("spy"):
            _check_read(check, history, read)
    return check


def _check_read(check: Check, history: ImageHistory, read: Operation) -> None:
    tenant = read.asked["tenant"]
    found = read.answered.get("found")
    shares = [share for share in history.possible("share") if share.asked["tenant"] == tenant]
    ends = [end for end in history.possible("unshare") if end.asked["tenant"] == tenant] + history.possible("delete")
    if found:
        check.verify(
            _may_see(shares, ends, read),
            f"image {history.uuid} is not shared with {tenant}, but {read.value('gateway')} shows it",
            *(operation.number for operation in (*shares[-1:], *ends[-1:], read)),
        )
    elif _must_see(shares, ends, read):
        check.reject(
            f"image {history.uuid} was shared with {tenant}, but {read.value('gateway')} does not show it",
            shares[-1].number,
            read.number,
        )
    else:
        check.accept(read.number)


def _may_see(shares: list[Operation], ends: list[Operation], read: Operation) -> bool:
    """Return whether the tenant's read may show the image.

    It may if a share began before the read ended, and no later unshare or delete (`ends`) at the read's gateway was
    acknowledged before the read.
    """
    here = [end for end in ends if end.acknowledged and end.value("gateway") == read.value("gateway")]
    over = [end for end in here if end.precedes(read)]
    return any(share.invoked < read.completed and not any(share.precedes(end) for end in over) for share in shares)


def _must_see(shares: list[Operation], ends: list[Operation], read: Operation) -> bool:
    """Return whether the tenant's read must show the image.

    It must if a share at the same gateway was acknowledged before the read, and no unshare or delete (`ends`) began
    before the read ended.
    """
    here = [
        share
        for share in shares
        if share.acknowledged and share.value("gateway") == read.value("gateway") and share.precedes(read)
    ]
    return bool(here) and not any(end.invoked < read.completed for end in ends)
