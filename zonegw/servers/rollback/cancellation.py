"""Ends an unfinished rollback that has changed no disk, and hands the server back as it was.

It overwrites nothing, so it needs neither the chosen recovery point nor the step that Nova or Cinder has refused.
"""

from raftreg.service.human_values import listed
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.temporaries import RELEASE_MAX_S, Temporaries
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import is_nova_id
from zonegw.servers.model.description import description_in
from zonegw.servers.model.details import details_in
from zonegw.servers.model.volumes import Volume
from zonegw.servers.restore.builder import Builder
from zonegw.servers.restore.server_plan import READY
from zonegw.servers.rollback.attachments import Attachments
from zonegw.servers.rollback.journal import Journal
from zonegw.servers.rollback.obstacles import has_own_lock
from zonegw.servers.rollback.progress import SHELVED, actions_since
from zonegw.servers.rollback.server import LockedServer

CANCELLED = "cancelled"


def cancel_rollback(builder: Builder, server: Server, outcome: Outcome, login: str, *, is_dry: bool) -> None:
    """Cancel the server's unfinished rollback, and release its hold. Raises ServerError if it has changed a disk.

    `login` has the operator's login options, for the commands in messages.
    """
    cloud = builder.cloud
    journal = Journal(cloud, server)
    progress = journal.progress
    if not journal.is_resumed:  # a killed run may have placed its hold, but recorded nothing
        if not journal.has_hold:
            raise ServerError("it has no unfinished rollback; to undo a finished one, see `zonegw server points`")
        reason = "its last rollback has left only its hold"
    else:
        if server.locked and not has_own_lock(server):
            raise ServerError("another client has locked it: unlock it if its owner agrees")
        cancellation = Cancellation(cloud, LockedServer(cloud, server, builder.timeout_s), journal, builder.timeout_s)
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
        outcome.notes += journal.hold.release()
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
    """The cancellation of the rollback that `journal` describes. Methods raise ServerError."""

    def __init__(self, cloud: Cloud, server: LockedServer, journal: Journal, timeout_s: int) -> None:
        self._cloud = cloud
        self._server = server
        self._journal = journal
        self._attachments = Attachments(cloud, server, timeout_s)

    def list_changed_disks(self) -> list[str]:
        """Return the titles of the disks that the rollback may have begun to overwrite."""
        progress = self._journal.progress
        if not progress.undo:
            return []
        server = self._server.read()
        changed = ["root disk"] if self._was_rebuilt(server) else []
        titles = {volume.id: volume.title for volume in self._read_former_volumes(server) or ()}
        overwritten = (volume_id for volume_id in progress.begun if volume_id not in progress.added.values())
        return changed + [titles.get(volume_id, f"volume {volume_id}") for volume_id in overwritten]

    def run(self, notes: list[str]) -> str:
        """Give the server its former volumes and status, and end the rollback. Return the server's status."""
        server = self._server.await_idle()
        if self._journal.progress.undo:
            self._restore_attachments(server, notes)
        if server.status == SHELVED:
            self._server.unshelve()
        status = self._server.release(self._journal.progress.status)
        self._journal.end()
        return status

    def _was_rebuilt(self, server: Server) -> bool:
        progress = self._journal.progress
        actions = self._server.read_actions()
        if progress.saved == progress.undo:
            actions = actions_since(progress.boot, actions)
        elif not (server.image and server.image.id in (progress.target, progress.undo)):
            return False
        return any(action.action == "rebuild" for action in actions)

    def _read_former_volumes(self, server: Server) -> list[Volume] | None:
        """Return the volumes that the saved state lists and the project still has, or None if that is deleted."""
        image = self._cloud.gateway.find_image(self._journal.progress.undo)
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
        progress = self._journal.progress
        for added in filter(None, map(self._cloud.cinder.find_volume, progress.added.values())):
            self._attachments.detach(Volume(added.id, added.size, added.name))
            notes.append(f"volume {added.id}, which the rollback had added, is detached: delete it if unneeded")
        former = self._read_former_volumes(server)
        if former is None:
            notes.append("its saved state is deleted, so check that it has all its volumes")
            return
        notes.append(f"its saved state {progress.undo} stays, until `zonegw server saved-states` expires it")
        for volume in former:
            self._attachments.attach(volume)
