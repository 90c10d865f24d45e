"""Usage and quotas of projects: the number and total size of the images that each project owns.

The sums are updated with every change of an image. `charged_copies` decides how many of its copies count.
The backups that a rollback has saved or restored are in the sums, but raise the quota by their own share.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Literal

from raftreg.model.holds import QUOTA_EXEMPT
from raftreg.state.context import Context, Refused
from raftreg.state.encoding.tables import QUOTA_EXEMPTIONS, View, hash16, pack, prefix_end, u64, unpack_row
from raftreg.state.schema import Image, Project, QuotaSet, SetQuota

# The most exempt images of one project that count. It bounds the work of a refused write, and what a gateway can forge.
_EXEMPT_IMAGES_MAX = 1000
SUM_MAX = 2**63 - 1
"""The upper limit of a project's image count and bytes, so that both fit a signed 64-bit integer in rows and JSON."""


def updated_usage(ctx: Context, before: Image | None, after: Image | None, *, by_quota: bool = True) -> list[Project]:
    """Return the project rows with their usage updated for an image's change from `before` to `after`.

    None means that the image does not exist. Pass each row to `Context.save_project`. Raises Refused with
    `quota_exceeded` if the usage would rise above the quota; without `by_quota`, only above SUM_MAX.
    """
    old_owner, old_bytes = _owned(before)
    new_owner, new_bytes = _owned(after)
    if old_owner != new_owner:
        deltas = [(old_owner, -1, -old_bytes), (new_owner, 1, new_bytes)]
    elif old_bytes != new_bytes:
        deltas = [(new_owner, 0, new_bytes - old_bytes)]
    else:
        return []
    rows = []
    for project, images, size in deltas:
        if project is not None:
            row = ctx.project(project).copy()
            if images:
                _add(ctx.view, row, "images", images, row["images_max"] if by_quota else None)
            if size:
                _add(ctx.view, row, "bytes", size, row["bytes_max"] if by_quota else None)
            rows.append(row)
    return rows


def _owned(image: Image | None) -> tuple[str | None, int]:
    """Return the image's owner, if it has one, and the bytes that count towards the owner's quota."""
    if image is None:
        return None, 0
    charged_bytes = charged_copies(image) * image["size"] if image["size"] else 0
    return image["owner"], charged_bytes


def charged_copies(image: Image) -> int:
    """Return how many of an image's copies count towards its owner's quota.

    A prefetched copy, or one that a replication rule requires, counts only in place of a missing original.
    """
    active = [location for location in image["locations"] if location["status"] == "active"]
    if len(active) <= 1:
        return len(active)
    zones = [location["zone"] for location in active if "prefetched" not in location]
    by_rule = image["replication"]["zones"].keys() & zones if "replication" in image else ()
    return max(1, len(zones) - len(by_rule))


def _exemptions_of(project: str) -> bytes:
    return QUOTA_EXEMPTIONS + hash16(project.encode())


def _exemption_key(image: Image | None) -> bytes | None:
    if image is None or image["owner"] is None or QUOTA_EXEMPT not in image["properties"]:
        return None
    return _exemptions_of(image["owner"]) + u64(image["number"])


def update_exemption(ctx: Context, before: Image | None, after: Image | None) -> None:
    """Record the bytes of an image that is exempt from its owner's quota, or remove that record."""
    if key := _exemption_key(before):
        ctx.delete(key)
    if key := _exemption_key(after):
        ctx.put(key, pack(_owned(after)[1]))


def check_exemptions(view: View, images: Iterable[Image]) -> None:
    """Assert that each record of an exemption matches its image. An image may have none."""
    expected = {_exemption_key(image): _owned(image)[1] for image in images}
    for key, row in view.scan(QUOTA_EXEMPTIONS, prefix_end(QUOTA_EXEMPTIONS)):
        assert expected.get(key) == unpack_row(row), "an exemption from a quota does not match its image"


def _exempt(view: View, project: str, unit: Literal["images", "bytes"]) -> int:
    """Return how much of the project's usage is exempt from its quota."""
    prefix = _exemptions_of(project)
    sizes = [unpack_row(row) for _, row in islice(view.scan(prefix, prefix_end(prefix)), _EXEMPT_IMAGES_MAX)]
    return len(sizes) if unit == "images" else sum(sizes)


def _add(view: View, row: Project, unit: Literal["images", "bytes"], delta: int, quota: int | None) -> None:
    if quota is not None and delta > 0 and row[unit] + delta > quota:
        quota += _exempt(view, row["project"], unit)
    quota = SUM_MAX if quota is None else min(quota, SUM_MAX)
    if delta > 0 and row[unit] + delta > quota:
        raise Refused(
            "quota_exceeded",
            f"project {row['project']} has {row[unit]} of {quota} {unit} and would have {row[unit] + delta}; delete "
            f"images, or have an administrator raise its quota",
            project=row["project"],
            quota=quota,
            used=row[unit],
            of=unit,
        )
    row[unit] += delta


def set_quota(ctx: Context, command: SetQuota) -> QuotaSet:
    """Change a project's quota; existing images stay even if they exceed it. A limit of None is unlimited, and an
    omitted limit keeps its value.
    """
    row = ctx.project(command["project"])
    new: Project = {
        **row,
        "images_max": command.get("images_max", row["images_max"]),
        "bytes_max": command.get("bytes_max", row["bytes_max"]),
    }
    if new == row:
        return {"project": row, "revision": ctx.head.revision}
    ctx.save_project(new)
    revision = ctx.next_revision()
    ctx.record("project", command, {}, "project", pack(new))
    return {"project": new, "revision": revision}
