"""Projects in apply: the number and size of the images that each owns, and its quota.

The sums are updated with every change of an image. Each copy counts, unless a rule or a prefetch has added it.
"""

from __future__ import annotations

from typing import Literal

from raftreg.state.context import Context, Refused
from raftreg.state.schema import Image, Project, QuotaSet, SetQuota
from raftreg.state.tables import pack

SUM_MAX = 2**63 - 1
"""The largest sum of a project that can be stored and represented in JSON."""


def charges(ctx: Context, before: Image | None, after: Image | None, *, by_quota: bool = True) -> list[Project]:
    """Return the changed rows of projects when an image changes from `before` to `after`, for `Context.charge`.

    None means that the image does not exist. Raises Refused with `quota_exceeded` if a sum would rise above its quota.
    """
    old = _owned(before)
    new = _owned(after)
    if old == new:
        return []
    shares = ((new[0], 0, new[1] - old[1]),) if old[0] == new[0] else ((old[0], -1, -old[1]), (new[0], 1, new[1]))
    rows = []
    for project, images, size in shares:
        if project is not None:
            row = ctx.project(project).copy()
            if images:
                _add(row, "images", images, row["images_max"] if by_quota else None)
            if size:
                _add(row, "bytes", size, row["bytes_max"] if by_quota else None)
            rows.append(row)
    return rows


def _owned(image: Image | None) -> tuple[str | None, int]:
    """Return the owner, if there is one, and the bytes of all copies."""
    if image is None:
        return None, 0
    return image["owner"], charged_copies(image) * image["size"] if image["size"] else 0


def charged_copies(image: Image) -> int:
    """Return how many copies count for the owner's quota. A prefetched copy or a rule's does only if it stands in for
    the original."""
    active = [location for location in image["locations"] if location["status"] == "active"]
    if len(active) <= 1:
        return len(active)
    zones = [location["zone"] for location in active if "prefetched" not in location]
    by_rule = image["replication"]["zones"].keys() & zones if "replication" in image else ()
    return max(1, len(zones) - len(by_rule))


def _add(row: Project, what: Literal["images", "bytes"], more: int, most: int | None) -> None:
    most = SUM_MAX if most is None else min(most, SUM_MAX)
    if more > 0 and row[what] + more > most:
        raise Refused(
            "quota_exceeded",
            f"project {row['project']} has {row[what]} of {most} {what} and would have {row[what] + more}; delete "
            f"images, or have an administrator raise its quota",
            project=row["project"],
            quota=most,
            used=row[what],
            of=what,
        )
    row[what] += more


def set_quota(ctx: Context, command: SetQuota) -> QuotaSet:
    """Change a project's quota. Existing images are kept. None: no limit; a missing field keeps its value."""
    row = ctx.project(command["project"])
    new: Project = {
        **row,
        "images_max": command.get("images_max", row["images_max"]),
        "bytes_max": command.get("bytes_max", row["bytes_max"]),
    }
    if new == row:
        return {"project": row, "revision": ctx.head.revision}
    ctx.charge(new)
    revision = ctx.next_revision()
    ctx.record("project", command, {}, "project", pack(new))
    return {"project": new, "revision": revision}
