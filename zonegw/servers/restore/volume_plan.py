"""Decides from which backup, and with which type, each volume of a server is restored. It changes nothing."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from zonegw.servers.cloud import CINDER, Cloud, Document
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.model.backups import Backup
from zonegw.servers.model.volumes import GIB, SOURCE, UNFINISHED, Volume
from zonegw.servers.volumes import cinder
from zonegw.servers.volumes.cinder import Quota

_SIZE_MAX = CINDER, "per_volume_gigabytes"


@dataclass
class Planned:
    """A volume to restore. `type` is an ID; without one, Cinder takes its default."""

    old: Volume
    backup: Backup
    type: str | None = None
    type_name: str = ""

    @property
    def size(self) -> int:
        return math.ceil(self.backup.size / GIB)

    def is_restored_as(self, shown: Document, user: str) -> bool:
        """Whether the restore can use this volume. A finished one may have later data, and only if it is shared is that
        right. Tenants can write the metadata, but can't create a volume as the operator's `user`."""
        metadata, status = shown["metadata"], shown["status"]
        if shown["user_id"] != user or metadata.get(SOURCE) != self.old.id or "deleting" in status:
            return False
        is_shared = self.old.multiattach and shown["attachments"]
        has_type = not self.type_name or shown["volume_type"] == self.type_name
        return bool(is_shared or (has_type and metadata.get(UNFINISHED) == self.backup.id))


def held_by(point: Sequence[Backup]) -> dict[str, Backup]:
    """Return the backups of a complete recovery point by the IDs of their volumes. Raises ServerError."""
    saved = [volume for volume in point[0].volumes() if not volume.omitted]
    images = point if point[0].is_of_volume else point[1:]
    if [volume.is_root for volume in saved] != [backup is point[0] for backup in images]:
        raise ServerError(
            f"the list of volumes in its backup {point[0].id} was edited, or is of a later release: choose another "
            "with --at, or create the volumes from its images"
        )
    return {volume.id: backup for volume, backup in zip(saved, images, strict=True)}


def planned_for(point: Sequence[Backup], shared: Callable[[], Mapping[str, Backup]]) -> list[Planned]:
    """`shared()` has the newest backup of each volume of the project. Raises ServerError."""
    own, planned = held_by(point), []
    for volume in point[0].volumes():
        is_shared = volume.multiattach and volume.omitted in (None, "shared") and not volume.is_root
        if found := list(filter(None, [own.get(volume.id), shared().get(volume.id) if is_shared else None])):
            planned.append(Planned(volume, max(found, key=lambda backup: backup.taken_s)))
    return planned


class VolumeOffer:
    """What one project has, and may use, in Cinder. It is read at its first use. Methods raise ServerError."""

    def __init__(self, cloud: Cloud, project: str) -> None:
        self._cloud, self._project, self._counted = cloud, project, set[str]()

    @cached_property
    def _volumes(self) -> list[Document]:
        return cinder.volumes_of(self._cloud, self._project)

    @cached_property
    def _types(self) -> list[Document]:
        def is_open(key: str) -> bool:
            rows = self._cloud.ask(CINDER, "GET", f"types/{key}/os-volume-type-access")["volume_type_access"]
            return any(row["project_id"] == self._project for row in rows)

        rows = self._cloud.ask(CINDER, "GET", "types", is_public="None")["volume_types"]
        return [row for row in rows if row["is_public"] or is_open(row["id"])]

    @cached_property
    def free_quota(self) -> Quota:
        return cinder.free_quota(self._cloud, self._project)

    def match(self, volumes: Sequence[Planned], names: Mapping[str, str]) -> list[str]:
        """Give each volume its type, and return what is missing. `names` are those of the operator's map."""
        if volumes and not self._cloud.has(CINDER):
            return ["Cinder in this zone's service catalogue"]
        try:
            return list(self._match(volumes, names))
        except Refused as error:  # the project's other servers need no Cinder
            return [f"a working Cinder ({error})"]

    def _match(self, volumes: Sequence[Planned], names: Mapping[str, str]) -> Iterator[str]:
        for volume in volumes:
            if volume.size > self.free_quota.get(_SIZE_MAX, volume.size):
                yield f"quota of {_SIZE_MAX[1]} in {CINDER}"
            if not (name := names.get(volume.old.type, volume.old.type)):
                if volume.old.multiattach:
                    yield f'a volume type with multiattach: map {volume.old.type!r} to its name, not to ""'
                continue
            found = next((row for row in self._types if name in (row["name"], row["id"])), None)
            if found is None:
                yield f"volume type {name!r}"
            elif volume.old.multiattach and found["extra_specs"].get("multiattach") != "<is> True":
                yield f"a volume type with multiattach, which {name!r} lacks"
            else:
                volume.type, volume.type_name = found["id"], found["name"]

    def needs(self, volumes: Iterable[Planned]) -> Quota:
        """Return the quota for the volumes that neither exist nor were counted for another server."""
        needs: Quota = Counter()
        for volume in volumes:
            exists = any(volume.is_restored_as(shown, self._cloud.user) for shown in self._volumes)
            if not exists and volume.old.id not in self._counted:
                needs += cinder.quota_for("volumes", volume.size, volume.type_name)
            self._counted.add(volume.old.id)
        return needs
