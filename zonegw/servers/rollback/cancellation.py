"""Ends an unfinished rollback that has changed no disk, and hands the server back as it was.

It overwrites nothing, so it needs neither the chosen recovery point nor the step that Nova or Cinder has refused.
"""

from collections.abc import Iterable

from raftreg.service.human_values import listed
from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.temporaries import RELEASE_MAX_S, Temporaries
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import is_nova_id
from zonegw.servers.model.description import description_in
from zonegw.servers.model.details import details_in
from zonegw.servers.model.volumes import ROLLED_BACK, SOURCE, Volume
from zonegw.servers.restore.builder import Builder
from zonegw.servers.restore.server_plan import READY
from zonegw.servers.rollback.attachments import Attachments
from zonegw.servers.rollback.obstacles import has_own_lock
from zonegw.servers.rollback.progress import SHELVED, Progress, actions_since
from zonegw.servers.rollback.server import LockedServer
from zonegw.servers.rollback.states import hold_of
from zonegw.servers.rollback.volumes import is_from_point

CANCELLED = "cancelled"


def cancel_rollback(builder: Builder, server: Server, outcome: Outcome, login: str, *, is_dry: bool) -> None:
    """Cancel the server's unfinished rollback, and release its hold. Raises ServerError if it has changed a disk.

    `login` has the operator's login options, for the commands in messages.
    """
    cloud = builder.cloud
    held = cloud.gateway.list_held()
    hold = hold_of(cloud, server.id, held)
    progress = Progress.from_tags(server.tags)
    if progress is None:  # a killed run may have placed its hold, but no tags
        if not any(hold.holder in backup.holds for backup in held):
            raise ServerError("it has no unfinished rollback; to undo a finished one, see `zonegw server points`")
        reason = "its last rollback has left only its hold"
    else:
        if server.locked and not has_own_lock(server):
            raise ServerError("another client has locked it: unlock it if its owner agrees")
        cancellation = Cancellation(cloud, LockedServer(cloud, server, builder.timeout_s), progress, builder.timeout_s)
        if changed := cancellation.list_changed_disks():
            undo = f"zonegw server rollback {server.id} --point {progress.undo} {login}".strip()
            raise ServerError(
                f"its rollback has changed its {listed(changed)}, so it can't be cancelled: repeat the rollback to "
                f"finish it, or undo it: {undo}"
            )
        reason = "no disk was changed"
        if not is_dry:
            reason += f", and {describe_status(cancellation.run(outcome.notes), progress.status)}"
    if not is_dry:
        outcome.notes += hold.release()
        if server.has_volumes:
            outcome.notes += _remove_temporaries(cloud, server.id)
    outcome.end(READY if is_dry else CANCELLED, reason)


def _remove_temporaries(cloud: Cloud, server_id: str) -> list[str]:
    """Delete the temporary objects of a killed run, and return a note on each of the server's that is still there."""
    try:
        left = Temporaries(cloud).remove_abandoned(RELEASE_MAX_S)
    except ServerError as error:
        return [f"temporary snapshots and volumes may be left until its next backup: {error}"]
    return [
        f"the {temporary.title} is left until its next backup" for temporary in left if temporary.server == server_id
    ]


def describe_status(status: str, former: str) -> str:
    """Return a sentence about the status of a server whose rollback was cancelled. `former` is that from before."""
    if status == former:
        return f"it is {status} again"
    return f"it is {status}, although it was {former}: see `openstack server event list`"


class Cancellation:
    """The cancellation of the rollback that `progress` describes. Methods raise ServerError."""

    def __init__(self, cloud: Cloud, server: LockedServer, progress: Progress, timeout_s: int) -> None:
        self._cloud = cloud
        self._server = server
        self._progress = progress
        self._attachments = Attachments(cloud, server, timeout_s)

    def list_changed_disks(self, before: Iterable[CinderVolume] = ()) -> list[str]:
        """Return the titles of the disks that the rollback may have begun to overwrite.

        `before` are the volumes' records from before the rollback, if the caller has them.
        """
        if not self._progress.undo:
            return []
        server = self._server.read()
        changed = ["root disk"] if self._was_rebuilt(server) else []
        former = self._read_former_volumes(server)
        if former is None:  # without the list, any marked volume of the project may be one of the server's
            volumes = self._cloud.cinder.list_volumes(project_id=server.project) if self._cloud.cinder.exists else []
            return changed + [f"volume {volume.id}" for volume in volumes if ROLLED_BACK in volume.metadata]
        image_ids = {volume.id: volume.image_id for volume in before}
        return changed + [
            volume.title for volume in former if self._is_overwritten(volume.id, image_ids.get(volume.id))
        ]

    def _is_overwritten(self, volume_id: str, former_image_id: str | None) -> bool:
        volume = self._cloud.cinder.get_volume(volume_id)
        if ROLLED_BACK in volume.metadata:
            return True
        if volume.image_id == former_image_id or self._has_kept_volumes_in_use():
            return False
        return is_from_point(self._cloud.gateway, volume, self._progress.target)

    def _has_kept_volumes_in_use(self) -> bool:
        """Return whether the server's action log in Nova proves that this rollback has overwritten no volume.

        Cinder overwrites a volume only after a detach or a shelve, and a tenant can't remove those from the log.
        """
        progress = self._progress
        if progress.saved != progress.undo:  # `boot` may be later than the first overwrite
            return False
        actions = actions_since(progress.boot, self._server.read_actions())
        return not any(action.action in ("detach_volume", "shelve") for action in actions)

    def run(self, notes: list[str]) -> str:
        """Give the server its former volumes and status, and remove the rollback's tags. Return the server's status."""
        server = self._server.await_idle()
        if self._progress.undo:
            self._restore_attachments(server, notes)
        if server.status == SHELVED:
            self._server.unshelve()
        return self._server.release(self._progress.status)

    def _was_rebuilt(self, server: Server) -> bool:
        progress = self._progress
        actions = self._server.read_actions()
        if progress.saved == progress.undo:
            actions = actions_since(progress.boot, actions)
        elif not (server.image and server.image.id in (progress.target, progress.undo)):
            return False
        return any(action.action == "rebuild" for action in actions)

    def _read_former_volumes(self, server: Server) -> list[Volume] | None:
        """Return the volumes that the saved state lists and the project still has, or None if that is deleted."""
        image = self._cloud.gateway.find_image(self._progress.undo)
        details = image and details_in(image.properties, description_in(image.properties, image.created_s))
        if not details:
            return None
        former = []
        for volume in details.volumes:
            record = self._cloud.cinder.find_volume(volume.id) if is_nova_id(volume.id) else None
            if record and record.project == server.project:
                former.append(volume)
        return former

    def _restore_attachments(self, server: Server, notes: list[str]) -> None:
        """Detach the volumes that the rollback has added, and attach those that it has detached."""
        former = self._read_former_volumes(server)
        if former is None:
            notes.append("its saved state is deleted, so check that it has all its volumes")
            return
        notes.append(f"its saved state {self._progress.undo} stays, until `zonegw server saved-states` expires it")
        for volume_id in self._attachments.list_ids() - {volume.id for volume in former}:
            record = self._cloud.cinder.get_volume(volume_id)
            if record.user_id == self._cloud.user and SOURCE in record.metadata:
                self._attachments.detach(Volume(volume_id, record.size, record.name))
                notes.append(f"volume {volume_id}, which the rollback had added, is detached: delete it if unneeded")
        for volume in former:
            self._attachments.attach(volume)
