"""Backs up the stopped server of a rollback, as a recovery point of the type `before-rollback`."""

import time

from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.backup.options import BackupOptions, Selection
from zonegw.servers.backup.server_backup import DONE, RECENT, ServerBackups
from zonegw.servers.backup.temporaries import Temporaries
from zonegw.servers.backup.volume_backup import REMOVAL_MAX_S
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import Outcome, poll
from zonegw.servers.model.backups import BEFORE_ROLLBACK
from zonegw.servers.model.retention import KEEP_ALL
from zonegw.servers.rollback.plan import RollbackPlan


def save_state(cloud: Cloud, plan: RollbackPlan, temporaries: Temporaries, timeout_s: int) -> Outcome:
    """Back up all disks of the plan's server, and return the backup's outcome. Raises ServerError."""
    server = plan.server
    deadline_s = timeout_s * (2 + len(plan.volumes))
    options = BackupOptions(
        Selection(BEFORE_ROLLBACK, servers=[server.id]),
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
    try:
        backups.back_up(outcome)
        if outcome.result not in (DONE, RECENT):
            raise ServerError(outcome.reason)
    except ServerError as error:
        raise ServerError(f"its present state can't be saved: {error}") from error
    _await_no_snapshots(cloud, plan, backups)
    return outcome


def _await_no_snapshots(cloud: Cloud, plan: RollbackPlan, backups: ServerBackups) -> None:
    """Wait until the volumes to overwrite have no snapshot, not even a temporary one of a killed run."""
    for _ in poll(min(REMOVAL_MAX_S, backups.options.timeout_s)):
        left = [snapshot for item in plan.overwrites for snapshot in cloud.cinder.list_snapshots_of(item.volume.id)]
        if not left:
            return
        backups.temporaries.remove_abandoned(0)
    raise ServerError(f"its volume {left[0].volume_id} still has the snapshot {left[0].id}")
