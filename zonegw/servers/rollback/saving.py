"""Backs up the server of a rollback: while it is stopped for the undo, and again once it has the chosen state."""

import time

from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.backup.options import BackupOptions, Selection
from zonegw.servers.backup.server_backup import DONE, RECENT, ServerBackups
from zonegw.servers.backup.temporaries import Temporaries
from zonegw.servers.backup.volume_backup import REMOVAL_MAX_S
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import Outcome, poll
from zonegw.servers.model.backups import AFTER_ROLLBACK, BEFORE_ROLLBACK
from zonegw.servers.model.retention import KEEP_ALL
from zonegw.servers.rollback.plan import RollbackPlan


def save_state(cloud: Cloud, plan: RollbackPlan, temporaries: Temporaries, timeout_s: int) -> Outcome:
    """Back up all disks of the plan's stopped server, and return the backup's outcome. Raises ServerError."""
    try:
        outcome = _back_up(cloud, plan, BEFORE_ROLLBACK, temporaries, timeout_s)
    except ServerError as error:
        raise ServerError(f"its present state can't be saved: {error}") from error
    _await_no_snapshots(cloud, plan, temporaries, timeout_s)
    return outcome


def save_result(cloud: Cloud, plan: RollbackPlan, temporaries: Temporaries, timeout_s: int) -> Outcome:
    """Back up the server after its rollback, and return the backup's outcome. Raises ServerError.

    The backup has a type of its own, so that it displaces no nightly backup, to which a further rollback may go.
    """
    return _back_up(cloud, plan, AFTER_ROLLBACK, temporaries, timeout_s)


def images_of(backup: Outcome) -> list[str]:
    """Return the IDs of the images in a backup's outcome, the root disk's first."""
    image_ids = (backup.backup, *(row["backup"] for row in backup.volumes))
    return list(dict.fromkeys(str(image_id) for image_id in image_ids if image_id))


def _back_up(cloud: Cloud, plan: RollbackPlan, kind: str, temporaries: Temporaries, timeout_s: int) -> Outcome:
    server = plan.server
    deadline_s = timeout_s * (2 + len(plan.volumes) + len(plan.additions))
    options = BackupOptions(
        Selection(kind, servers=[server.id]),
        KEEP_ALL,
        min_age_s=0,
        timeout_s=timeout_s,
        deadline_s=deadline_s,
        expire_deleted_s=None,
        is_dry=False,
        volumes=True,
        omits_free_text=plan.omits_free_text,
    )
    backups = ServerBackups(cloud, options, time.monotonic() + deadline_s, temporaries=temporaries)
    outcome = Outcome(server.id, server.name, "")
    backups.back_up(outcome)
    if outcome.result not in (DONE, RECENT):
        raise ServerError(outcome.reason)
    return outcome


def _await_no_snapshots(cloud: Cloud, plan: RollbackPlan, temporaries: Temporaries, timeout_s: int) -> None:
    """Wait until the volumes to overwrite have no snapshot, not even a temporary one of a killed run."""
    for _ in poll(min(REMOVAL_MAX_S, timeout_s)):
        left = [snapshot for item in plan.overwrites for snapshot in cloud.cinder.list_snapshots_of(item.volume.id)]
        if not left:
            return
        temporaries.remove_abandoned(0)
    raise ServerError(f"its volume {left[0].volume_id} still has the snapshot {left[0].id}")
