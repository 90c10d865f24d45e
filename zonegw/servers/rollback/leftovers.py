"""Lists and removes what rollbacks and restores leave behind: saved states, and the holds of unfinished runs."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from raftreg.model.recovery_points import RecoveryPoint, recovery_points
from raftreg.service.human_values import listed
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.model.backups import AFTER_ROLLBACK, BEFORE_ROLLBACK, Backup, Series, by_server, is_nova_id
from zonegw.servers.model.rollbacks import ROLLBACK_PREFIX, is_unfinished

_KINDS = BEFORE_ROLLBACK, AFTER_ROLLBACK


@dataclass(frozen=True)
class SavedState:
    """A recovery point in which a rollback has saved the server of `series`, before or after it changed the disks."""

    series: Series
    point: RecoveryPoint[Backup]


def list_saved_states(cloud: Cloud) -> Iterator[SavedState]:
    """Yield the saved states of this zone's servers, each server's newest first. Raises ServerError."""
    for series in by_server(cloud.gateway.list_backups(cloud.zone), [cloud.project]):
        saved = (backup for backup in series.backups if backup.kind in _KINDS and not backup.kept)
        for point in sorted(recovery_points(saved), key=lambda point: -point.taken_s):
            if series.has_nova_id():
                yield SavedState(series, point)


def why_needed(cloud: Cloud, state: SavedState) -> str | None:
    """Return why a saved state must not be deleted, however old it is, or None. Raises ServerError."""
    point = state.point
    if holders := sorted({holder for backup in point.backups for holder in backup.holds}):
        return f"it is held by {listed(holders)}"
    images = filter(None, (cloud.gateway.find_image(backup.id) for backup in point.backups))
    if any(image.protected for image in images):
        return "it is protected"
    server = cloud.nova.find_server(state.series.server)
    if server and is_unfinished(server.id, server.tags, (backup.properties for backup in state.series.backups)):
        return "its server's rollback has not finished"
    if server and server.image and server.image.id == point.root.id:
        return "it is its server's image"
    existing = recovery_points(backup for backup in state.series.backups if not backup.kept)
    has_successor = any(not other.flaw and other.taken_s > point.taken_s for other in existing)
    if not (has_successor or point.flaw or state.series.deleted_s()):
        return "its server has no later backup"
    return None


def delete_saved_state(cloud: Cloud, state: SavedState) -> None:
    """Delete the state's images. The root disk is last, so that a repeated run finds the others by it."""
    for backup in reversed(state.point.backups):
        cloud.gateway.delete_image(backup.id)


def list_holds(cloud: Cloud) -> dict[str, list[Backup]]:
    """Return the held backups of all zones, by holder. Raises ServerError."""
    held = defaultdict(list)
    for backup in cloud.gateway.list_held():
        for holder in backup.holds:
            held[holder].append(backup)
    return dict(sorted(held.items()))


def find_unfinished(cloud: Cloud, holder: str, backups: list[Backup]) -> Server | None:
    """Return this zone's server whose unfinished rollback is the holder of `backups`, or None."""
    server_id = holder.removeprefix(ROLLBACK_PREFIX)
    server = cloud.nova.find_server(server_id) if is_nova_id(server_id) else None
    properties = (backup.properties for backup in backups)
    return server if server and is_unfinished(server.id, server.tags, properties) else None
