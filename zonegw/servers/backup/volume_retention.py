"""Applies the retention policy to each volume's own history, so that a moved or detached volume keeps its backups.

When a server's recovery point is deleted, the image of such a volume stays *standalone*. It first gets the volume's
record, which only the point's root disk had.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache

from raftreg.model import recovery_points
from raftreg.model.server_disks import DISK_ID
from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.gateway import Image
from zonegw.servers.backup.attached_volumes import is_excluded
from zonegw.servers.backup.options import BackupOptions
from zonegw.servers.backup.rotation import OwnBackups
from zonegw.servers.errors import Refused
from zonegw.servers.model.backups import Series
from zonegw.servers.model.details import record_in, record_properties
from zonegw.servers.model.retention import Decision, Point, Policy, kept_by
from zonegw.servers.model.volume_history import VolumeHistory, volume_histories
from zonegw.servers.model.volumes import SOURCE, Volume


def kept_images(
    history: VolumeHistory, kind: str, policy: Policy | None, current: recovery_points.Backup | None
) -> dict[str, list[str]]:
    """Return the volume's images of type `kind` that its history keeps, each with the reasons. No policy keeps all.

    `current` is the image with which the server that is being rotated has just saved the volume, if it has.
    """
    saved = [sighting.source for sighting in history.sightings if sighting.is_saved and not sighting.is_leftover]
    images = [image for image in saved if not image.kept and image.status == "active" and image.kind in ("", kind)]
    if policy is None:
        return {image.id: ["this run has no keep option"] for image in images}
    newest = [current] if current and current.id not in {image.id for image in images} else []
    kept = kept_by(policy, [*newest, *images])
    # The registry retains last copies by server, so it doesn't wait for the volume's copy with another server.
    copied = next((image for image in images if len(image.copies) > 1), None)
    if copied and not (current and copied.server == current.server and not record_in(copied.properties)):
        kept.setdefault(copied.id, ["its newest copy in another zone"])
    return kept


def _has_stayed(history: VolumeHistory, backups: OwnBackups, since: Point) -> bool:
    """Return whether the volume has backups only in this server's points, and each point from `since` on lists it."""
    existing = (image for image in history.backups if not image.kept)
    if any(image.server != since.root.server or image.id in backups.standalone for image in existing):
        return False
    later = (point for point in backups.points if not point.flaw and point.taken_s >= since.taken_s)
    return all(history.volume.id in {volume.id for volume in backups.volumes(point)} for point in later)


def spare_images(decisions: Iterable[Decision], reasons: Mapping[str, list[str]]) -> list[Decision]:
    """Take the images in `reasons` out of the decisions to delete, and give each a decision to keep it."""
    revised = []
    for decision in decisions:
        spared = [] if decision.keep else [image for image in decision.images if image in reasons]
        revised += [Decision([image], decision.created, True, reasons[image]) for image in spared]
        if rest := [image for image in decision.images if image not in spared]:
            revised.append(replace(decision, images=rest))
    return revised


class VolumeRetention:
    """Revises the rotations of one run by the volumes' histories in `all_series`, the zone's backups at its start."""

    def __init__(self, cloud: Cloud, options: BackupOptions, all_series: Iterable[Series]) -> None:
        self._cloud = cloud
        self._options = options
        self._projects: dict[str, list[Series]] = defaultdict(list)
        for series in all_series:
            self._projects[series.project].append(series)
        self._histories = cache(self._index_histories)
        self._volumes_of = cache(lambda project: cloud.cinder.list_volumes(project_id=project))

    def _index_histories(self, project: str) -> dict[str, VolumeHistory]:
        """Return the histories of the project's volumes, by the IDs of their images."""
        histories = volume_histories(self._projects.get(project, ()))
        return {backup.id: history for history in histories for backup in history.backups}

    def revise(
        self,
        project: str,
        backups: OwnBackups,
        decisions: Sequence[Decision],
        policy: Policy | None,
        current: Point | None = None,
        saved: Collection[Volume] = (),
    ) -> list[Decision]:
        """Return a server's decisions, changed to keep the images that volumes need, and make those standalone.

        `current` is the server's point of this run, and `saved` are the volumes in it. Raises ServerError.
        """
        doomed = {image for decision in decisions if not decision.keep for image in decision.images}
        reasons = {}
        for point, image in _volume_images(backups, doomed):
            history = self._histories(project).get(image.id)
            record = _record_of(image.id, history, backups, point)
            if record is None:
                continue
            is_saved = (history.volume if history else record).id in {volume.id for volume in saved}
            if is_saved and history and _has_stayed(history, backups, point):
                continue  # its history is that of its server
            replacement = _image_of(record, current, backups) if current and is_saved else None
            is_standalone = image.id in backups.standalone
            if why := self._why_kept(image.id, history, policy, replacement, is_standalone=is_standalone):
                reasons[image.id] = [f"{record.title}: {', '.join(why)}"]
                if not (is_standalone or self._options.is_dry):
                    self._cloud.gateway.set_properties(image.id, record_properties(record))
        return spare_images(decisions, reasons)

    def _why_kept(
        self,
        image_id: str,
        history: VolumeHistory | None,
        policy: Policy | None,
        current: recovery_points.Backup | None,
        *,
        is_standalone: bool,
    ) -> list[str]:
        """Return why a volume's image stays although its recovery point doesn't; nothing if it goes too."""
        if history is None:
            return ["its history is unknown"] if is_standalone or not current else []
        reasons = kept_images(history, self._options.selection.kind, policy, current).get(image_id, [])
        if current or not reasons:
            return reasons
        try:
            volume = _find_among(self._volumes_of(history.last.source.project), history)
        except Refused:
            return reasons
        is_alone = is_standalone or any(
            image.id == image_id and image.server in history.ids for image in history.backups
        )
        if volume:
            return reasons if is_alone or not is_excluded(volume) else []
        has_expired = self._options.has_expired(history.deleted_s(), self._cloud.now_s(), history.last.source.created_s)
        return ["it is deleted; see --expire-deleted"] if is_alone and not has_expired else []


def _volume_images(backups: OwnBackups, image_ids: Collection[str]) -> Iterator[tuple[Point, Image]]:
    """Yield the finished images of volumes among `image_ids`, each with its recovery point."""
    for point in backups.points:
        for backup in point.backups:
            image = backups.images[backup.id]
            if image.id in image_ids and image.status == "active" and image.properties.get(DISK_ID):
                yield point, image


def _find_among(volumes: Iterable[CinderVolume], history: VolumeHistory) -> CinderVolume | None:
    """Return the history's volume among those of its project, else a volume that was restored from it, else None."""
    related = [volume for volume in volumes if history.volume.id in (volume.id, volume.metadata.get(SOURCE))]
    return min(related, key=lambda volume: volume.id != history.volume.id, default=None)


def _record_of(image_id: str, history: VolumeHistory | None, backups: OwnBackups, point: Point) -> Volume | None:
    if history:
        return next(sighting.volume for sighting in history.sightings if sighting.source.id == image_id)
    properties = backups.images[image_id].properties
    listed = (volume for volume in backups.volumes(point) if volume.disk_id == properties[DISK_ID] and not point.flaw)
    return record_in(properties) or next(listed, None)


def _image_of(volume: Volume, point: Point, backups: OwnBackups) -> recovery_points.Backup:
    """Return the volume's image in the point. In a dry run, the predicted root disk stands for it."""
    image_id = backups.images_by_disk(point).get(volume.disk_id)
    return next((backup for backup in point.backups if backup.id == image_id), point.root)
