"""Takes over a rollback that release 0.6.0 has left unfinished.

That release recorded its progress in the server's tags and in its volumes' metadata, which tenants can edit. So the
progress is derived from what they can't edit: the hold, the order of the held backups, and Nova's action log. Where
those leave a doubt, a volume counts as half overwritten.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from zonegw.servers.adapters.client import seconds_of
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.model.backups import BEFORE_ROLLBACK, Backup
from zonegw.servers.model.description import ROLLBACK
from zonegw.servers.model.rollbacks import Progress
from zonegw.servers.model.volumes import ROLLED_BACK, SOURCE
from zonegw.servers.rollback.progress import actions_since, last_boot


def derive_progress(cloud: Cloud, server: Server, held: Sequence[Backup]) -> Progress:
    """Return the progress of the rollback that holds the backups `held`. Raises ServerError."""
    tags = dict(tag.removeprefix(f"{ROLLBACK}-").partition(":")[::2] for tag in server.tags if tag.startswith(ROLLBACK))
    progress = Progress("ACTIVE" if tags.get("status") == "ACTIVE" else "SHUTOFF", "")
    roots = sorted((backup for backup in held if backup.is_root), key=lambda backup: (backup.order, backup.created_us))
    if len(roots) < 2 or roots[-1].kind != BEFORE_ROLLBACK:
        return progress
    # Killed runs may have held further points. The tag only chooses among those that precede a saved state.
    position = next((index for index, root in enumerate(roots[:-1]) if root.id == tags.get("target")), 0)
    undo = next(root for root in roots[position + 1 :] if root.kind == BEFORE_ROLLBACK)
    saved = roots[-1]
    actions = cloud.nova.list_actions(server.id)

    def boot_before(state: Backup) -> str:
        return last_boot([action for action in actions if seconds_of(action.start_time) < state.taken_s])

    later = {action.action for action in actions_since(boot_before(undo), actions)}
    if "undo" not in tags and later.isdisjoint(("attach_volume", "detach_volume", "shelve", "rebuild")):
        return progress  # it was killed before it had verified the saved state
    # Cinder overwrites a volume only after a detach or a shelve.
    may_have_begun = not later.isdisjoint(("detach_volume", "shelve"))
    begun = [volume.id for volume in undo.volumes() if may_have_begun and not volume.omitted]
    former_ids = {volume.id for volume in undo.volumes()}
    new = (cloud.cinder.get_volume(volume.id) for volume in server.volumes if volume.id not in former_ids)
    added = {volume.metadata.get(SOURCE, volume.id): volume.id for volume in new if volume.user_id == cloud.user}
    return replace(
        progress,
        target=roots[position].id,
        undo=undo.id,
        saved=saved.id,
        boot=boot_before(saved),
        begun=dict.fromkeys([*begun, *added.values()], ""),
        added=added,
    )


def remove_marks(cloud: Cloud, server: Server) -> None:
    """Remove the marks of release 0.6.0 from the server and its volumes, if it had such tags. Raises Refused."""
    if not any(tag.startswith(ROLLBACK) for tag in server.tags):
        return
    present = cloud.nova.find_server(server.id) or server
    cloud.nova.set_tags(server.id, [tag for tag in present.tags if not tag.startswith(ROLLBACK)])
    for volume in present.volumes:
        cloud.cinder.delete_metadata(volume.id, ROLLED_BACK, cloud.keystone.member_token(server.project))
