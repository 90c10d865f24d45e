"""The retention policy: which recovery points of a server are kept, and why. All functions are pure."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from raftreg.model.recovery_points import Backup, RecoveryPoint

Point = RecoveryPoint[Backup]

KEPT = 7
"""The number of backups that are kept without a keep option."""
UNFINISHED = ("queued", "saving", "uploading", "importing")
EXPIRED = "expired"
"""The reason for deleting a complete recovery point of a deleted server."""


@dataclass(frozen=True)
class Policy:
    """How many recovery points to keep, as in `restic forget`. Periods are in UTC, and count only with a backup."""

    last: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0

    @property
    def recorded(self) -> tuple[int, int, int, int]:
        """The fields as a backup's description records them."""
        return self.last, self.daily, self.weekly, self.monthly


NO_OPTION = Policy().recorded
"""What a backup records if neither its run nor an earlier one had a keep option."""
KEEP_ALL = Policy(last=999_999)
"""The policy that deletes no usable recovery point."""


@dataclass(frozen=True)
class Decision:
    """Whether one recovery point is kept, and why. `images` are the IDs of its backups."""

    images: list[str]
    created: str
    keep: bool
    reasons: list[str]


def decide(
    points: Sequence[Point],
    policy: Policy | None,
    parked: Collection[str],
    held: Mapping[str, str],
    partial: Collection[str] = (),
) -> list[Decision]:
    """Return a decision for each of a server's points, which come newest first. Without a policy, they have expired.

    A `parked` image has no copy elsewhere, so it replaces only parked ones. Likewise, a point whose root disk is in
    `partial` lacks a volume, and replaces no complete point. `held` has the images that must stay, with the reasons.
    """
    usable = [point for point in points if not point.flaw]
    complete = [point for point in usable if point.root.id not in partial]
    matches: dict[str, list[str]] = {}
    for candidates in (usable, complete):
        registered = [point for point in candidates if not any(backup.id in parked for backup in point.backups)]
        if policy:
            by_root = _matches(candidates, policy) | _matches(registered, policy)
            matches |= {root: options for root, options in by_root.items() if options}
    decisions = []
    for point in points:
        images = [backup.id for backup in point.backups]
        reasons = matches.get(point.root.id) or list(dict.fromkeys(held[image] for image in images if image in held))
        why_deleted = "no keep option covers it" if policy else EXPIRED
        if any(backup.status in UNFINISHED for backup in point.backups):
            why_deleted = "unfinished"
        elif point.flaw == "incomplete" and all(backup.status == "active" for backup in point.backups):
            why_deleted = point.flaw
        elif point.flaw:
            reasons.append(point.flaw)
        decisions.append(
            Decision(images, f"{_time(point):%Y-%m-%dT%H:%M:%SZ}", bool(reasons), reasons or [why_deleted])
        )
    return decisions


def kept_by(policy: Policy, roots: Sequence[Backup]) -> dict[str, list[str]]:
    """Apply the policy to one image of each night, newest first. Return the options that keep each, by its ID."""
    matches = _matches([RecoveryPoint([root]) for root in roots], policy)
    return {image_id: options for image_id, options in matches.items() if options}


def _matches(points: Sequence[Point], policy: Policy) -> dict[str, list[str]]:
    """Return the options that keep each point, by the ID of its root disk."""
    found: dict[str, list[str]] = {point.root.id: [] for point in points}
    last = max(policy.last, 1)
    for point in points[:last]:
        found[point.root.id].append(f"last {last}" if policy.last else "newest")
    rules = ("daily", policy.daily, "%F"), ("weekly", policy.weekly, "%G-W%V"), ("monthly", policy.monthly, "%Y-%m")
    for name, count, form in rules:
        periods: set[str] = set()
        for point in points:
            if len(periods) == count:
                break
            if (period := _time(point).strftime(form)) not in periods:
                periods.add(period)
                found[point.root.id].append(f"{name} {period}")
            elif point is points[-1]:
                found[point.root.id].append(f"oldest {name}")
    return found


def _time(point: Point) -> datetime:
    return datetime.fromtimestamp(point.taken_s, UTC)
