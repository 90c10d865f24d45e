"""Chooses the backup, type and availability zone of each volume of a server. It changes nothing."""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from raftreg.service.human_values import listed
from zonegw.servers.adapters.cinder import CINDER, Quota, quota_for
from zonegw.servers.adapters.cinder_records import CinderVolume, Pool, VolumeService, VolumeType
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.model.backups import Backup, images_of_volumes
from zonegw.servers.model.volumes import DISK_ID, GIB, SOURCE, UNFINISHED, Volume, correct_buses

_SIZE_QUOTA = "per_volume_gigabytes"
_STOCK_DEFAULT_ZONE = "nova"


@dataclass
class VolumePlan:
    """The plan to restore the volume `old` from `backup`. A missing type or zone means Cinder's default."""

    old: Volume
    backup: Backup
    type: VolumeType | None = None
    availability_zone: str | None = None

    @property
    def type_name(self) -> str:
        return self.type.name if self.type else ""

    @property
    def size_gib(self) -> int:
        return math.ceil(self.backup.size / GIB)

    def is_restored_as(self, volume: CinderVolume, user: str) -> bool:
        """Return whether the project's `volume` fulfils this plan: a restore has created it, or it is the shared
        original that other servers still use.

        A finished volume may have newer data, so it counts only while it is shared and attached. Tenants can write the
        metadata, but can't create a volume as the operator's `user`.
        """
        if volume.id == self.old.id:
            return volume.multiattach and volume.is_in_use
        if volume.user_id != user or volume.metadata.get(SOURCE) != self.old.id or "deleting" in volume.status:
            return False
        if self.old.multiattach and volume.attachments:
            return True
        has_type = not self.type_name or volume.volume_type == self.type_name
        return has_type and volume.metadata.get(UNFINISHED) == self.backup.id


def backups_by_volume(point: Sequence[Backup]) -> dict[str, Backup]:
    """Return the backups of a complete recovery point by the IDs of their volumes. Raises ServerError."""
    backups = images_of_volumes(point)
    if backups is None:
        raise ServerError(
            f"the list of volumes in its backup {point[0].id} was edited, or is of a later release: choose another "
            "with --at, or create the volumes from its images"
        )
    return backups


def plan_volumes(point: Sequence[Backup], newest_backups: Callable[[], Mapping[str, Backup]]) -> list[VolumePlan]:
    """Return a plan for each volume of the recovery point that has a backup. Raises ServerError.

    A shared data volume gets its newest backup in the project, which `newest_backups()` returns by volume ID.
    """
    own_backups = backups_by_volume(point)
    plans = []
    volumes = point[0].volumes()
    if not point[0].is_of_volume:
        # The base image may have been deleted before the backup, but Nova gives each backup its properties.
        correct_buses(volumes, point[0].properties)
    for volume in volumes:
        candidates = [own_backups.get(volume.id)]
        if volume.multiattach and volume.omitted in (None, "shared") and not volume.is_root:
            candidates.append(newest_backups().get(volume.id))
        if backups := [backup for backup in candidates if backup]:
            plans.append(VolumePlan(volume, max(backups, key=lambda backup: backup.taken_s)))
    return plans


def surviving_originals(plans: Sequence[VolumePlan], existing: Sequence[CinderVolume]) -> Iterator[str]:
    """Yield a note on each earlier version of a planned volume that still exists here, since both get the same name."""
    for plan in plans:
        for volume in existing:
            is_related = plan.old.disk_id in (volume.id, volume.metadata.get(DISK_ID))
            if not is_related or volume.metadata.get(SOURCE) == plan.old.id or volume.status == "deleting":
                continue
            if not (volume.multiattach and volume.is_in_use):
                yield f"its former volume {volume.id} still exists here: the restore creates a new one from the backup"
            elif volume.id == plan.old.id:
                yield f"it gets the shared volume {volume.id} as another server uses it, not as in this backup"


class VolumeOffer:
    """The volumes, volume types and quota of one project, each read at its first use. Methods raise ServerError."""

    def __init__(self, cloud: Cloud, project: str) -> None:
        self._cloud = cloud
        self._cinder = cloud.cinder
        self._project = project
        self._counted: set[str] = set()

    @cached_property
    def _volumes(self) -> list[CinderVolume]:
        return self._cinder.list_volumes(project_id=self._project)

    @cached_property
    def _types(self) -> list[VolumeType]:
        return self._cinder.list_usable_types(self._project)

    @cached_property
    def free_quota(self) -> Quota:
        return self._cinder.free_quota(self._project)

    def match(self, plans: Sequence[VolumePlan], type_names: Mapping[str, str]) -> list[str]:
        """Give each planned volume its type, and return what is missing. `type_names` is from the operator's map."""
        if plans and not self._cinder.exists:
            return ["Cinder in this zone's service catalogue"]
        try:
            return [missing for plan in plans for missing in self._match_volume(plan, type_names)]
        except Refused as error:  # the project's other servers need no Cinder
            return [f"a working Cinder ({error})"]

    def _match_volume(self, plan: VolumePlan, type_names: Mapping[str, str]) -> Iterator[str]:
        if plan.size_gib > self.free_quota.get((CINDER.name, _SIZE_QUOTA), math.inf):
            yield f"quota of {_SIZE_QUOTA} in Cinder"
        name = type_names.get(plan.old.type, plan.old.type)
        if not name:
            if plan.old.multiattach:
                yield f'a volume type with multiattach: map {plan.old.type!r} to its name, not to ""'
            return
        volume_type = next((offered for offered in self._types if name in (offered.name, offered.id)), None)
        if volume_type is None:
            yield f"volume type {name!r}"
        elif plan.old.multiattach and not volume_type.allows_multiattach:
            yield f"a volume type with multiattach, which {name!r} lacks"
        else:
            plan.type = volume_type

    def find_finished(self, old_id: str) -> CinderVolume | None:
        """Return the volume with this ID, or a volume that a restore has finished from it, or None."""
        for volume in self._volumes if self._cinder.exists else ():
            is_restored = volume.metadata.get(SOURCE) == old_id and UNFINISHED not in volume.metadata
            if (is_restored or volume.id == old_id) and "deleting" not in volume.status:
                return volume
        return None

    def notes_on_existing(self, plans: Sequence[VolumePlan]) -> Iterator[str]:
        return surviving_originals(plans, self._volumes)

    def split_volumes(self, plans: Sequence[VolumePlan], replaced_server: str | None) -> Iterator[str]:
        """Yield a phrase for each shared volume of which servers here use another version than the plan would
        attach.
        """
        for plan in plans:
            for volume in self._volumes:
                is_related = plan.old.disk_id in (volume.id, volume.metadata.get(DISK_ID))
                users = sorted({attachment.server_id for attachment in volume.attachments} - {replaced_server})
                if is_related and volume.multiattach and users and not plan.is_restored_as(volume, self._cloud.user):
                    yield (
                        f"a single version of its shared {plan.old.title}: detach the other version, {volume.id}, "
                        f"from server {listed(users)}"
                    )

    def credit(self, volume_ids: Collection[str]) -> None:
        """Count the quota of these volumes as free."""
        for volume in self._volumes:
            if volume.id in volume_ids:
                freed = quota_for("volume", volume.size, volume.volume_type)
                self.free_quota.update({key: freed[key] for key in self.free_quota})

    def count_quota(self, plans: Iterable[VolumePlan]) -> Quota:
        """Return the quota for the planned volumes that neither exist nor were counted by an earlier call."""
        needs: Quota = Counter()
        for plan in plans:
            exists = any(plan.is_restored_as(volume, self._cloud.user) for volume in self._volumes)
            if not exists and plan.old.id not in self._counted:
                needs += quota_for("volume", plan.size_gib, plan.type_name)
            self._counted.add(plan.old.id)
        return needs


class VolumePlacement:
    """Chooses availability zones in which Cinder can create the planned volumes.

    `server_zone` is the value of --availability-zone. `remarks` collects what the operator should know of the choices.
    """

    def __init__(self, cloud: Cloud, server_zone: str | None) -> None:
        self._cloud = cloud
        self._server_zone = (server_zone or "").partition(":")[0]
        self._failure: str | None = None
        self.remarks: set[str] = set()

    @cached_property
    def _backends(self) -> list[VolumeService]:
        return self._cloud.cinder.list_volume_services()

    @cached_property
    def _pools(self) -> list[Pool]:
        return self._cloud.cinder.list_pools()

    @cached_property
    def _nova_zones(self) -> set[str]:
        return set(self._cloud.nova.list_availability_zones())

    def place(self, plans: Sequence[VolumePlan]) -> list[str]:
        """Give one server's volumes their zones, if possible the same. Return a phrase for each missing backend."""
        for plan in plans:  # this stands if the backends offer no choice
            plan.availability_zone = self._server_zone or None
        if self._failure:  # each further request could wait for a scheduler that is down
            return [self._failure]
        try:
            candidates = [self._usable_zones(plan.type) for plan in plans]
        except Refused as error:
            self._failure = f"a list of Cinder's backends ({error})"
            return [self._failure]
        common = set.intersection(*candidates)
        missing = []
        for plan, zones in zip(plans, candidates, strict=True):
            if zones:
                self._choose(plan, common or zones)
            else:
                volume_type = f"volume type {plan.type_name!r}" if plan.type else "the default volume type"
                missing.append(f"a working backend of Cinder for {volume_type}, in an availability zone that it allows")
        return missing

    def _usable_zones(self, volume_type: VolumeType | None) -> set[str]:
        """Return the zones that the type allows, and that have a working backend for it."""
        working = [backend for backend in self._backends if backend.is_working]
        if volume_type is None:
            return {backend.zone for backend in working}
        names = {pool.name.partition("#")[0] for pool in self._pools if volume_type.allows_pool(pool)}
        zones = {backend.zone for backend in working if backend.host in names or backend.cluster in names}
        return set(filter(volume_type.allows_zone, zones))

    def _choose(self, plan: VolumePlan, zones: set[str]) -> None:
        """Give the volume the server's zone, else Cinder's default if that is safe, else a zone that works."""
        if self._server_zone in zones:
            plan.availability_zone = self._server_zone
            return
        # No API shows the default zone. Unless it was configured, Cinder accepts it even if it has no backend.
        if _STOCK_DEFAULT_ZONE in zones and all(backend.zone in zones for backend in self._backends):
            plan.availability_zone = None
            where = "default availability zone"
        else:
            plan.availability_zone = min(zones & self._nova_zones or zones)
            where = f"availability zone {plan.availability_zone!r}"
        if len(zones | self._nova_zones) > 1:
            self.remarks.add(
                f"volumes go to Cinder's {where}. Not checked: with cross_az_attach = false, Nova builds their servers "
                "only in a zone of the same name; --availability-zone chooses a zone for both"
            )
