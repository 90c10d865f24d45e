"""The history of each volume in a project's backups, whichever servers it was attached to. All functions are pure.

A *sighting* is one night's record of a volume, with its image if that night has saved it. A restored volume continues
the history of the volume that it replaces.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from raftreg.model import server_description
from raftreg.model.recovery_points import recovery_points
from raftreg.model.server_disks import DISK_ID
from zonegw.servers.model.backups import Backup, Series, images_of_volumes
from zonegw.servers.model.details import record_in
from zonegw.servers.model.volumes import GIB, Volume


def deletion_property(volume_id: str) -> str:
    """Return the name of the image property that notes when a night first missed the volume, as "VOLUME TIME"."""
    return f"server_volume_deleted_{volume_id[:8]}"


@dataclass(frozen=True)
class Sighting:
    """One night's record of a volume. `source` is the volume's image, or else the root disk that lists the volume.

    `is_leftover` means that the image is from an interrupted attempt, which the next rotation deletes.
    """

    volume: Volume
    source: Backup
    is_saved: bool
    is_leftover: bool = False


@dataclass(frozen=True)
class VolumeHistory:
    """All backups and nightly records of one volume, across its servers and restores, newest first."""

    sightings: list[Sighting]

    @property
    def last(self) -> Sighting:
        return self.sightings[0]

    @property
    def last_attached(self) -> Sighting | None:
        """The newest sighting with a server, or None if the volume has only backups of its own."""
        return next((sighting for sighting in self.sightings if sighting.source.server != sighting.volume.id), None)

    @property
    def volume(self) -> Volume:
        return self.last.volume

    @property
    def ids(self) -> set[str]:
        """The IDs of the volume, and of the volumes that it replaces."""
        return {sighting.volume.id for sighting in self.sightings}

    @property
    def backups(self) -> list[Backup]:
        return [sighting.source for sighting in self.sightings if sighting.is_saved]

    @property
    def note_holders(self) -> list[Backup]:
        """The images that get the note of the volume's deletion: its own, or else the root disks that list it."""
        own = [sighting for sighting in self.sightings if sighting.volume.id == self.volume.id]
        existing = [sighting for sighting in own if not sighting.source.kept] or own
        return [sighting.source for sighting in existing if sighting.is_saved] or [
            sighting.source for sighting in existing
        ]

    def deleted_s(self) -> float | None:
        """Return when a night has noted that the volume is deleted, or None."""
        note = self.note_holders[0].properties.get(deletion_property(self.volume.id))
        if time_s := server_description.time_in(note, self.volume.id):
            return time_s
        if self.volume.is_root and self.volume.delete_on_termination:  # the server's note suffices
            return self.last.source.server_deleted_s()
        return None


def volume_histories(project: Iterable[Series], until_s: float = math.inf) -> list[VolumeHistory]:
    """Return the history up to `until_s` of each volume that the backups of one project hold or list."""
    sightings: list[Sighting] = []
    unrecorded: list[Backup] = []
    for series in project:
        trusted = [backup for backup in series.backups if backup.is_trusted and int(backup.taken_s) <= until_s]
        own = list(_sightings(trusted))
        recorded = {sighting.source.id for sighting in own}
        sightings += own
        unrecorded += [backup for backup in trusted if backup.is_of_volume and backup.id not in recorded]
    sightings += [_guess_sighting(backup, sightings) for backup in unrecorded]
    by_id: dict[str, list[Sighting]] = defaultdict(list)
    for sighting in sorted(sightings, key=_order, reverse=True):
        by_id[sighting.volume.id].append(sighting)
    return _join_replaced(by_id.values())


def _order(sighting: Sighting) -> tuple[int, bool]:
    return sighting.source.taken_us, sighting.is_saved


def _sightings(backups: list[Backup]) -> Iterator[Sighting]:
    """Yield the sightings that one server's root disks, and its images with a record of their own, contain."""
    for point in recovery_points(backups):
        images = {backup.properties[DISK_ID]: backup for backup in point.backups if backup.is_of_volume}
        own_records = [record for image in images.values() if (record := record_in(image.properties))]
        description = point.root.description()
        has_twins = not point.flaw and len(images) < sum(backup.is_of_volume for backup in point.backups)
        by_order = (images_of_volumes(point.backups) or {}) if has_twins else {}
        for listed in {volume.id: volume for volume in (*point.root.volumes(), *own_records)}.values():
            volume = replace(listed, boot_index=-1) if description and description.unattached else listed
            if image := by_order.get(volume.id) or images.get(volume.disk_id):
                is_leftover = point.flaw == "incomplete" and listed not in own_records
                yield Sighting(volume, image, is_saved=True, is_leftover=is_leftover)
            elif not own_records:  # else rotation has deleted the image
                yield Sighting(volume, point.root, is_saved=False)


def _guess_sighting(backup: Backup, known: list[Sighting]) -> Sighting:
    """Return the sighting of an image that lacks its root disk, with the nearest record of the same disk."""
    disk_id = backup.properties[DISK_ID]
    nearest = min(
        (sighting for sighting in known if sighting.volume.disk_id == disk_id),
        key=lambda sighting: (sighting.source.server != backup.server, abs(sighting.source.taken_s - backup.taken_s)),
        default=None,
    )
    record = nearest.volume if nearest else Volume(disk_id, 0)
    volume = replace(record, size=math.ceil(backup.size / GIB), omitted=None, saved_with=None)
    return Sighting(volume, backup, is_saved=True, is_leftover=not server_description.is_partial(backup.properties))


def _join_replaced(volumes: Iterable[list[Sighting]]) -> list[VolumeHistory]:
    """Append each volume's sightings to those of the restored volume that replaces it, if any.

    `volumes` are ordered by their last sightings, newest first.
    """
    by_disk: dict[str, list[list[Sighting]]] = defaultdict(list)
    for sightings in volumes:
        relatives = by_disk[sightings[0].volume.disk_id]
        if heir := next((later for later in relatives if _replaces(later[-1], VolumeHistory(sightings))), None):
            heir += sightings
        else:
            relatives.append(sightings)
    return [VolumeHistory(sightings) for relatives in by_disk.values() for sightings in relatives]


def _replaces(first: Sighting, earlier: VolumeHistory) -> bool:
    """Return whether a restored volume, given by its `first` sighting, replaces an earlier version of its disk.

    An earlier version that still exists in the same zone may have other data, and keeps its own history.
    """
    is_gone = earlier.deleted_s() is not None or earlier.last.source.zone != first.source.zone
    is_derived = first.volume.ancestor is not None and first.volume.parent in (None, earlier.volume.id)
    return is_gone and is_derived and _order(first) > _order(earlier.last)
