"""The plan of one server: what it is restored from, and what it gets in this zone."""

from collections.abc import Iterator
from dataclasses import dataclass, field

from msgspec.structs import replace

from raftreg.model.server_description import ANCESTORS_MAX
from raftreg.model.server_disks import NOVA_REFUSAL
from raftreg.service.human_values import listed
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import Backup, Series, is_nova_id
from zonegw.servers.model.description import COPY, RESTORED_FROM, Description
from zonegw.servers.model.details import Details
from zonegw.servers.model.topology import Port
from zonegw.servers.model.volumes import Volume, failed_among
from zonegw.servers.restore.matching import Match, Matcher
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.volume_plan import VolumePlan

READY = "ready"
EXISTS = "there already"
LEFT_OUT = "left out"


@dataclass(frozen=True)
class ExistingServer:
    """A server in this zone's Nova. `is_unfinished` means that a restore has created it, but not finished it."""

    id: str
    status: str
    image: str | None
    is_unfinished: bool


@dataclass
class ServerPlan:
    """The plan for a server that has a recovery point. The result in `outcome` is READY if it can be built."""

    series: Series
    backup: Backup
    """The backup of the root disk."""
    description: Description | None
    outcome: Outcome
    point: list[Backup] = field(default_factory=list)
    """The backups of all disks in the recovery point."""
    details: Details | None = None
    details_s: float = 0
    """The creation time of the backup that holds the details."""
    later_exposures: list[str] = field(default_factory=list)
    """The additional traffic that the server's security groups allow in newer backups of its project."""
    old_volumes: list[Volume] = field(default_factory=list)
    """The volumes that the lost server had."""
    volumes: list[VolumePlan] = field(default_factory=list)
    """The volumes that the new server gets."""
    match: Match = field(default_factory=Match)
    unfinished: ExistingServer | None = None
    """The server that an earlier run has created, but not finished."""
    original: str | None = None
    """The ID of a server in this zone that stands in the way of the restore, for the reason in `conflict`."""
    conflict: str = ""
    built_from: Backup | None = None
    """The backup from which an earlier restore has built the server, if it is there already."""
    misses_volume: bool = False
    """Whether a note names a volume, or a newer state of a volume, that the restore doesn't bring back."""
    copy_name: str | None = None
    copy_id: str | None = None
    """The identity of the new server, if it is a copy beside its original."""

    @property
    def project(self) -> str:
        return self.series.project

    @property
    def needed_backups(self) -> list[Backup]:
        """The backups of the recovery point, and those of shared volumes in other servers' points."""
        return [*self.point, *(volume.backup for volume in self.volumes)]

    @property
    def tag(self) -> str:
        """The tag by which every run recognises the restored server."""
        return COPY + self.copy_id if self.copy_id else RESTORED_FROM + self.series.server

    @property
    def new_ports(self) -> list[Port]:
        return [new for _, new in self.match.wiring.ports]

    @property
    def ancestors(self) -> list[str]:
        """The IDs of the new server's further ancestors, besides the lost server. A copy has none."""
        ids = [self.backup.server, *self.series.ancestors(), *(self.description.ancestors if self.description else ())]
        valid = [key for key in dict.fromkeys(ids) if is_nova_id(key) and key != self.series.server]
        return [] if self.copy_id else valid[: ANCESTORS_MAX - 1]

    @property
    def lost_volumes(self) -> list[Volume]:
        """The volumes that should have a backup, but that no usable recovery point holds."""
        restored = {volume.old.id for volume in self.volumes}
        return [old for old in self.old_volumes if old.omitted in (None, "shared") and old.id not in restored]

    @property
    def later_volumes(self) -> list[Volume]:
        """The volumes that the server's newest list of volumes has, but this recovery point doesn't."""
        known = {volume.disk_id for volume in self.backup.volumes() or self.old_volumes}
        if self.description:
            known.update(self.description.volumes)
        newer = (backup.volumes() for backup in self.series.backups if backup.taken_s > self.backup.taken_s)
        return [volume for volume in next(filter(None, newer), ()) if known.isdisjoint((volume.id, volume.disk_id))]

    def lacks_data(self, options: RestoreOptions) -> bool:
        """Return whether the new server will lack its vTPM state, or a volume that was not excluded from backups."""
        first_choice = self.built_from.description() if self.built_from else None
        if self.misses_volume or (first_choice and first_choice.has_data_elsewhere()):
            return True
        if options.at_s is None and any(volume.omitted != "excluded" for volume in self.later_volumes):
            return True
        return bool(self.lost_volumes or (self.description and self.description.has_data_elsewhere()))

    def match_with(self, matcher: Matcher, options: RestoreOptions) -> None:
        """Set `match` to the flavor, ports and groups that fit what the backups record of the server."""
        # The ports and the host of this server count as free.
        server_id = self.original or (self.unfinished.id if self.unfinished else self.outcome.new_server)
        if self.copy_id:
            old_flavor = self.description.flavor.name if self.description else None
            flavor = options.flavor or options.names.flavors.get(old_flavor or "", old_flavor)
            backup = replace(self.backup, server=self.copy_id)  # its port must not be taken for the original's
            self.match = matcher.match_undescribed(backup, flavor, options.network, server_id)
            self.match.notes.clear()
        elif self.description is None:
            self.match = matcher.match_undescribed(self.backup, options.flavor, options.network, server_id)
        elif self.details is None:
            self.match = matcher.match_description(self.backup, self.description, server_id)
        else:
            self.match = matcher.match_details(
                self.backup, self.description.flavor, self.details, server_id, floating=options.floating_ips
            )


def refusal_notes(root: Backup) -> Iterator[str]:
    """Yield a note if Nova would refuse to download the backup of the root disk."""
    if refusal := root.properties.get(NOVA_REFUSAL):
        yield (
            f"Nova will refuse to download its backup {root.id}, because {refusal}: unless Nova clones it inside Ceph, "
            "choose an earlier backup with --at, or convert this one to qcow2 and boot that image"
        )


def loss_notes(description: Description, details: Details | None) -> Iterator[str]:
    """Yield notes on the disks and settings that the server had, but that its backup lacks."""
    failed = {volume.id for volume in failed_among(details.volumes)} if details else set()
    for volume_id in description.volumes:
        reason = "it could not be saved with this backup" if volume_id in failed else "no backup holds it"
        yield f"its volume {volume_id} is lost: {reason}"
    if description.vtpm:
        yield "its vTPM state is lost: a disk that is sealed to the TPM stays locked"
    if description.flavor.ephemeral:
        yield "its ephemeral disk is lost: no backup holds it"
    if description.key and not (details and details.key_pair):
        yield f"it gets no key pair: its backup lacks the public key of {description.key!r}"
    if description.left_out:
        yield f"its description lacks {listed(description.left_out)}"
