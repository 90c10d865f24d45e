"""Finds the backups that `zonegw server backup` has made of a server. Rotation deletes no other images."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile

from raftreg.model import server_description
from raftreg.model.holds import holds_in
from raftreg.model.recovery_points import Backup, RecoveryPoint, backup_claimed_by, newest_first, recovery_points
from raftreg.model.server_disks import DISK_ID
from raftreg.service.human_values import listed
from zonegw.servers.adapters.gateway import Gateway, Image
from zonegw.servers.backup.options import BackupOptions
from zonegw.servers.model.backups import format_at
from zonegw.servers.model.description import Description, description_in
from zonegw.servers.model.details import details_in, record_in
from zonegw.servers.model.retention import KEEP_ALL, KEPT, NO_OPTION, UNFINISHED, Decision, Point, Policy, decide
from zonegw.servers.model.volumes import Volume, failed_among

# The gateway's time is known to a second, and the clocks of a group's gateways differ.
_CLOCK_SKEW_MAX_S = 60
# Nova creates the image before it gives the server a task.
_TASK_DELAY_MAX_S = 60
# The time within which a nightly timer makes a backup, and so records its keep options.
_TIMER_PERIOD_MAX_S = 36 * 3600
_HELD_BY = "held by"


def is_in_future(backup: Backup, now_s: float) -> bool:
    return backup.created_s > now_s + _CLOCK_SKEW_MAX_S


def _is_inherited(image: Image) -> bool:
    """Return whether the image has only inherited its description, from a server that was rebuilt from a backup.

    Such an image lacks the time with which the command ends its names.
    """
    base = image.properties.get("base_image_ref")
    built_from = image.properties.get(server_description.BUILT_FROM)
    is_rebuilt = bool(base and built_from and base != built_from)
    return is_rebuilt and not re.search(r" \d{4}-\d\d-\d\d \d\d:\d\d$", image.name)


class OwnBackups:
    """The command's recovery points among the images of one server and type, which may include a tenant's own."""

    def __init__(self, images: Iterable[Image]) -> None:
        self.images = {image.id: image for image in images}
        self.parked = {image.id for image in self.images.values() if image.properties.get("os_glance_parked")}
        self._held = {image.id: "protected" for image in self.images.values() if image.protected}
        for image in self.images.values():
            if holders := holds_in(image.properties):
                self._held[image.id] = f"{_HELD_BY} {listed(sorted(holders))}"
        self.standalone = {image.id for image in self.images.values() if record_in(image.properties)}
        """The images of volumes that an earlier rotation has kept without their recovery points."""
        own: list[Backup] = []
        originals: dict[tuple[str, str], str] = {}
        for backup in reversed(newest_first(backup_claimed_by(image.properties) for image in self.images.values())):
            image = self.images[backup.id]
            if not server_description.is_current(image.properties, backup.created_s) or _is_inherited(image):
                continue
            key = image.properties[server_description.DESCRIBED], backup.disk
            if original := originals.get(key):
                # Without the original, the next run would take the tenant's image for a backup, and delete it.
                self._held[original] = f"the tenant's image {backup.id} has its description"
                continue
            own.append(backup)
            if backup.size and backup.status in ("active", "deactivated"):
                originals[key] = backup.id
        self.points = list(recovery_points(reversed(own)))
        self._usable = [point for point in self.points if not point.flaw]

    def current(self, new_root: str | None, since_s: float, now_s: float) -> Point | None:
        """Return the usable point whose root disk is the image `new_root`, or else the newest if taken after
        `since_s`.
        """
        for point in self._usable:
            if point.root.id == new_root:
                return point
        newest = next(iter(self._usable), None)
        return newest if newest and newest.taken_s > since_s and not is_in_future(newest.root, now_s) else None

    def may_finish(self, now_s: float) -> bool:
        """Return whether an unfinished image is so new that Nova may still begin to work on it."""
        unfinished = (point.root for point in self.points if point.root.status in UNFINISHED)
        return any(abs(now_s - backup.created_s) < _TASK_DELAY_MAX_S for backup in unfinished)

    def unfinished_images(self) -> set[str]:
        """Return the images of the unfinished recovery points that have volumes. Another run may still work on them."""
        return {
            backup.id
            for point in self.points
            if point.flaw == "incomplete" or any(disk.point and disk.status in UNFINISHED for disk in point.backups)
            for backup in point.backups
            if backup.id not in self.standalone
        }

    def images_by_disk(self, point: Point) -> dict[str, str]:
        """Return the IDs of the point's images by the `disk_id` of their volumes. A dry run's point has none."""
        images = (self.images[backup.id] for backup in point.backups if backup.id in self.images)
        return {image.properties.get(DISK_ID, ""): image.id for image in images}

    def volumes(self, point: Point) -> list[Volume]:
        """Return the volumes that the point lists, including those of which it has no image."""
        details = details_in(self.images[point.root.id].properties, self._description(point))
        return details.volumes if details else []

    def _description(self, point: Point) -> Description | None:
        return description_in(self.images[point.root.id].properties, point.root.created_s)

    def stands_for(self, point: Point, volumes: Iterable[Volume]) -> bool:
        """Return whether the point holds each of the volumes, or omits it as a new backup would."""
        recorded = {(volume.id, volume.omitted, volume.saved_with) for volume in self.volumes(point)}
        return all(
            (volume.id, None, None) in recorded or (volume.id, volume.omitted, volume.saved_with) in recorded
            for volume in volumes
        )

    def covers(self, point: Point, volume_ids: Iterable[str]) -> bool:
        """Return whether the point holds volumes, and leaves none of these volumes unprotected."""
        covered = {volume.id for volume in self.volumes(point) if not volume.is_unprotected}
        return bool(covered) and covered.issuperset(volume_ids)

    def hold_volumes(self) -> None:
        """Exempt the points with volumes from rotation. A run that saves no volumes must not replace them."""
        roots = (point.root.id for point in self._usable if point.root.point)
        self._held |= dict.fromkeys(roots, "it has volumes, which this run does not back up")

    def hold_base_image(self, image_id: str) -> None:
        """Exempt from rotation the backup from which the server was last rebuilt, because Nova's rescue boots it."""
        self._held.setdefault(image_id, "it is the server's image")

    def _recorded_policy(self, point: Point) -> tuple[int, int, int, int] | None:
        """Return the keep options that the point records, or None: they are optional."""
        description = self._description(point)
        return description.keep if description else None

    def _last_given_policy(self) -> Policy | None:
        """Return the policy of the last run that had a keep option, with at least the default number of backups."""
        records = map(self._recorded_policy, self._usable)
        record = next((record for record in records if record != NO_OPTION), None)
        return None if record is None else Policy(max(record[0], KEPT), *record[1:])

    def policy_to_record(self, options: BackupOptions) -> tuple[int, int, int, int]:
        """Return the keep options for the description of a new backup. A run without any passes on the last ones."""
        policy = options.policy or self._last_given_policy()
        return policy.recorded if policy else NO_OPTION

    def policy_of_run(self, options: BackupOptions, now_s: float) -> Policy:
        """Return the run's policy. Without a keep option it is that of the timer, so a manual run deletes no more.

        If the last backups don't record the timer's policy, all stay until the timer has had its time to record it.
        """
        if policy := options.policy or self._last_given_policy():
            return policy
        unrecorded = [point for point in self._usable if self._recorded_policy(point) is None]
        rotated = [point for point in unrecorded if point.root.id not in self._held]
        looks_like_timer = not options.selection.servers and len(rotated) <= KEPT
        without_option = list(takewhile(lambda point: self._recorded_policy(point) == NO_OPTION, self._usable))
        has_waited = bool(without_option) and now_s - without_option[-1].taken_s > _TIMER_PERIOD_MAX_S
        return KEEP_ALL if unrecorded and not (looks_like_timer or has_waited) else Policy(KEPT)

    def plan_rotation(self, policy: Policy, current: Point, failed: Sequence[Volume] = ()) -> list[Decision]:
        """Decide which points to keep. This run's point, `current`, is always kept; in a dry run it need not exist.

        `failed` are the volumes that it could not save. The last backup of each stays.
        """
        points = self.points if current in self.points else [current, *self.points]
        partial = {point.root.id for point in self._usable if failed_among(self.volumes(point))}
        held = self._held | {current.root.id: "made by this run"}
        for volume in failed:
            partial.add(current.root.id)
            reason = f"the last backup of volume {volume.id}"
            # Its newest image may be outside a usable point, if the root disk failed in that night.
            for candidates in (self._usable, self.points):
                if last := self._newest_image(volume, candidates):
                    held[last.id] = reason
        return decide(points, policy, self.parked, held, partial)

    def _newest_image(self, volume: Volume, points: Sequence[Point]) -> Backup | None:
        """Return the newest finished image of the volume in these points, or None."""
        finished = (backup for point in points for backup in point.backups if backup.status == "active")
        of_volume = (backup for backup in finished if self.images[backup.id].properties.get(DISK_ID) == volume.disk_id)
        return next(iter(newest_first(of_volume)), None)

    def ancestor_of(self, volume_id: str) -> str | None:
        """Return the volume's first ancestor, if an earlier recovery point records one."""
        recorded = (volume for point in self._usable for volume in self.volumes(point))
        return next((volume.ancestor for volume in recorded if volume.id == volume_id and volume.ancestor), None)

    def superseded_volumes(self) -> list[str]:
        """Return the images in points without a root disk whose volumes have a newer, finished image in such a point.

        A server whose root disk fails every night is never rotated, so these images would accumulate.
        """
        saved: set[str] = set()
        superseded = []
        for point in self.points:
            if point.root.disk.startswith("1/") or point.root.id in self.standalone:
                continue
            for disk_id, image_id in self.images_by_disk(point).items():
                status = self.images[image_id].status
                if disk_id in saved and image_id not in self._held and status != "deactivated":
                    superseded.append(image_id)
                elif status == "active" and image_id not in self.parked:
                    saved.add(disk_id)
        return superseded

    def plan_expiry(self, inherited: Mapping[str, str] | None = None) -> list[Decision]:
        """Decide which points of a deleted server to delete. `inherited` has the images that stay, with reasons."""
        return decide(self.points, None, self.parked, {**(inherited or {}), **self._held})


def predicted_point(server_id: str, now_s: float) -> Point:
    """Return the recovery point that a dry run pretends to have made. Its only image has the ID `new`."""
    image = {"id": "new", "instance_uuid": server_id, "owner": None, "status": "active", "size": 1}
    return RecoveryPoint([backup_claimed_by(image | {"created_at": format_at(now_s)})])


def read_own_backups(gateway: Gateway, project: str, server_id: str, kind: str) -> OwnBackups:
    filters = {"owner": project, "instance_uuid": server_id, "image_type": "backup", "backup_type": kind}
    # The gateway's order decides among the backups of one second.
    return OwnBackups(gateway.list_images(sort="created_at:desc", **filters))


def notes_on_holds(decisions: Iterable[Decision]) -> Iterator[str]:
    """Yield a note on each recovery point that stays only because of a hold, so that an abandoned hold is noticed."""
    for decision in decisions:
        if decision.keep and decision.reasons[0].startswith(_HELD_BY):
            yield f"its backup of {decision.created} is {decision.reasons[0]}: see `zonegw server holds`"


def to_delete(decisions: Sequence[Decision]) -> list[str]:
    """Return the images that are not kept, oldest first, so that an interrupted run leaves the newest."""
    return [image for decision in reversed(decisions) if not decision.keep for image in reversed(decision.images)]
