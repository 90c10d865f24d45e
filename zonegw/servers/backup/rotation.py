"""The backups that `zonegw server backup` has made of a server, which are the only images that it deletes."""

import re
from collections.abc import Iterable, Sequence

from raftreg.model import server_description
from raftreg.model.recovery_points import Backup, backup_claimed_by, newest_first, recovery_points
from zonegw.servers.cloud import GATEWAY, Cloud, Document
from zonegw.servers.model.description import description_in
from zonegw.servers.model.details import Details, details_in
from zonegw.servers.model.retention import KEPT, UNFINISHED, Decision, Point, Policy, decide
from zonegw.servers.model.volumes import Volume

# The time of the gateway is known to a second, and those of a group differ.
_CLOCKS_APART_MAX_S = 60


def is_in_future(backup: Backup, now_s: float) -> bool:
    return backup.created_s > now_s + _CLOCKS_APART_MAX_S


def _is_inherited(image: Document) -> bool:
    """A server that was rebuilt from a recent backup passes its description on, but not the command's form of name."""
    base, built_from = image.get("base_image_ref"), image.get(server_description.BUILT_FROM)
    is_rebuilt = bool(base and built_from and base != built_from)
    return is_rebuilt and not re.search(r" \d{4}-\d\d-\d\d \d\d:\d\d$", image["name"] or "")


class OwnBackups:
    """Tells the command's backups from a tenant's, among the images of one server and type."""

    def __init__(self, images: Iterable[Document]) -> None:
        self.images = by_id = {image["id"]: image for image in images}
        self.parked = {key for key, image in by_id.items() if image.get("os_glance_parked")}
        self._held = {key: "protected" for key, image in by_id.items() if image["protected"]}
        own: list[Backup] = []
        originals: dict[tuple[str, str], str] = {}
        for backup in reversed(newest_first(map(backup_claimed_by, by_id.values()))):
            if not server_description.is_current(image := by_id[backup.id], backup.created_s) or _is_inherited(image):
                continue
            if original := originals.get(key := (image[server_description.DESCRIBED], backup.disk)):
                # Without the original, the next run would take the upload for a backup, and delete it.
                self._held[original] = f"the tenant's image {backup.id} has its description"
                continue
            own.append(backup)
            if backup.size and backup.status in ("active", "deactivated"):
                originals[key] = backup.id
        self.points = list(recovery_points(reversed(own)))

    def current(self, asked: str | None, since_s: float, now_s: float) -> Point | None:
        """Return the whole point that makes another backup needless: that of the image `asked`, or a recent one."""
        whole = [point for point in self.points if not point.flaw]
        recent = [at for at in whole[:1] if at.taken_s > since_s and not is_in_future(at.root, now_s)]
        return next(iter([point for point in whole if point.root.id == asked] or recent), None)

    def partial(self) -> set[str]:
        """Return the images of the points with volumes that are not finished. Another run may still work on them."""
        return {
            backup.id
            for point in self.points
            if point.flaw == "incomplete" or any(part.point and part.status in UNFINISHED for part in point.backups)
            for backup in point.backups
        }

    def volumes(self, point: Point) -> list[Volume]:
        image = self.images[point.root.id]
        return (details_in(image, description_in(image, point.root.created_s)) or Details()).volumes

    def covers(self, point: Point, volumes: Iterable[str]) -> bool:
        """Whether the point was made with --volumes, and leaves none of these unprotected."""
        covered = {volume.id for volume in self.volumes(point) if volume.omitted != "encrypted"}
        return bool(covered) and covered.issuperset(volumes)

    def hold_volumes(self) -> None:
        """For a run that saves no volumes, whose backups must not replace the points that have some."""
        held = {point.root.id for point in self.points if point.root.point and not point.flaw}
        self._held |= dict.fromkeys(held, "it has volumes, which this run does not back up")

    def default_policy(self) -> Policy:
        """Without a keep option, the periods of the last backup's run hold: a run by hand must not erase the months."""
        whole = [point.root for point in self.points if not point.flaw]
        description = description_in(self.images[whole[0].id], whole[0].created_s) if whole else None
        last, *periods = description.keep if description and description.keep else (0,)
        return Policy(max(last, KEPT), *periods)

    def rotated(self, policy: Policy, current: Point) -> list[Decision]:
        """`current` is the backup of this run, which in a dry run need not exist. It is kept whatever its date."""
        points = self.points if current in self.points else [current, *self.points]
        return decide(points, policy, self.parked, self._held | {current.root.id: "made by this run"})

    def expired(self) -> list[Decision]:
        return decide(self.points, None, self.parked, self._held)


def own_backups(cloud: Cloud, project: str, server: str, kind: str) -> OwnBackups:
    query = {"owner": project, "instance_uuid": server, "image_type": "backup", "backup_type": kind}
    # The gateway's order decides among the backups of one second.
    return OwnBackups(cloud.each(GATEWAY, "v2/images", "images", sort="created_at:desc", **query))


def to_delete(decisions: Sequence[Decision]) -> list[str]:
    """Return the images with the oldest first, so that an interrupted run leaves the newest."""
    return [image for decision in reversed(decisions) if not decision.keep for image in reversed(decision.images)]
