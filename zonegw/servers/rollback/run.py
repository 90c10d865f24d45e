"""One rollback: checks everything, saves the server's present state, and then takes the steps of `next_step`."""

import sys
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial

from raftreg.model.recovery_points import backup_claimed_by
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.options import BackupOptions, Selection
from zonegw.servers.backup.server_backup import DONE, RECENT, ServerBackups
from zonegw.servers.backup.volume_backup import REMOVAL_MAX_S
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import Outcome, poll
from zonegw.servers.log import log
from zonegw.servers.model.backups import BEFORE_ROLLBACK, format_at
from zonegw.servers.model.retention import Policy
from zonegw.servers.restore.builder import Builder
from zonegw.servers.restore.downloads import describe_space
from zonegw.servers.restore.server_plan import READY
from zonegw.servers.rollback.obstacles import find_obstacles, has_own_lock
from zonegw.servers.rollback.plan import RollbackPlan
from zonegw.servers.rollback.progress import (
    SHELVED,
    Progress,
    Situation,
    Step,
    actions_since,
    boots_since,
    is_expected,
    last_boot,
    next_step,
)
from zonegw.servers.rollback.server import LockedServer
from zonegw.servers.rollback.volumes import VolumeChanges

ROLLED_BACK = "rolled back"
# A rollback takes seven steps at most, and begins again if another client starts the guest.
_STEPS_MAX = 20


class Rollback:
    """Carries out the plan of one rollback, or finishes it after a killed run. Methods raise ServerError.

    `login` has the operator's login options, for the commands in messages.
    """

    def __init__(self, builder: Builder, plan: RollbackPlan, login: str) -> None:
        self._builder = builder
        self._cloud = builder.cloud
        self._nova = builder.cloud.nova
        self._plan = plan
        self._login = login
        self._target = plan.target.backup
        self._server = LockedServer(builder.cloud, plan.server, builder.timeout_s)
        self._progress = Progress.from_tags(plan.server.tags) or Progress(plan.server.status, self._target.id)

    def predict(self) -> None:
        """Check for obstacles, and report what the rollback would do, without changing anything."""
        self._check()
        plan = self._plan
        notes = plan.outcome.notes
        notes.append("it is stopped while its present state is saved and its disks are overwritten")
        notes.append(
            "not checked: the backups' data, which the real run reads first, and quota and space for the saved state"
        )
        if not plan.has_local_root:
            notes.append("it is shelved meanwhile, so it may start on another host, and needs free capacity for that")
        if sizes := [overwrite.volume.size for overwrite in plan.overwrites]:
            notes.append(f"not checked: it needs {describe_space(max(sizes))}")
        plan.outcome.end(READY, "its rollback has begun, and is not finished" if plan.server.is_in_rollback else "")

    def run(self) -> None:
        server = self._plan.server
        is_held = server.is_in_rollback and (not server.locked or has_own_lock(self._cloud, server))
        try:
            self._check()
            if not self._progress.undo:
                self._verify([backup.id for backup in self._plan.images], "its backup can't be read")
                self._check_unchanged()
                is_held = True
                self._record(replace(self._progress, target=self._target.id))
            self._take_steps()
        except ServerError as error:
            raise self._give_up(error) if is_held else ServerError(f"nothing was changed: {error}") from error
        self._plan.outcome.notes.append(f"to undo the rollback: {self._command(self._progress.undo)}")
        self._plan.outcome.end(ROLLED_BACK)

    def _check(self) -> None:
        if obstacles := "; ".join(find_obstacles(self._cloud, self._plan)):
            self._plan.outcome.notes.clear()
            beside = f"zonegw server restore-beside {self._server.id} --at {format_at(self._target.taken_s)}"
            raise ServerError(f"{obstacles}. For a copy beside it: {beside} {self._login}".strip())

    def _verify(self, image_ids: list[str], problem: str) -> None:
        for image_id in image_ids:
            log.info("reading backup %s, to verify its data", image_id)
            try:
                self._cloud.gateway.verify_data(image_id, self._server.token)
            except ServerError as error:
                raise ServerError(f"{problem}: {error}") from error

    def _check_unchanged(self) -> None:
        server = self._server.await_idle()
        planned = self._plan.server
        is_changed = (
            server.locked or server.is_in_rollback or (server.status, server.flavor) != (planned.status, planned.flavor)
        )
        if is_changed and not planned.is_in_rollback:
            raise ServerError("another client has changed it meanwhile; repeat the command")

    def _record(self, progress: Progress) -> None:
        self._server.record(progress)
        self._progress = progress

    def _take_steps(self) -> None:
        if not self._server.read().locked:
            self._server.lock()
        for _ in range(_STEPS_MAX):
            volumes = VolumeChanges(self._builder, self._plan, self._server, self._progress)
            step = next_step(self._observe(self._server.await_idle(), volumes))
            log.info("next step: %s", step.name.lower().replace("_", " "))
            self._take(step, volumes)
            if step is Step.FINISH:
                return
        raise ServerError("another client keeps changing it: see `openstack server event list`")

    def _observe(self, server: Server, volumes: VolumeChanges) -> Situation:
        progress = self._progress
        has_local_root = self._plan.has_local_root
        actions = self._server.read_actions()
        boots = boots_since(progress.boot, actions)
        if not is_expected(server.status, progress, actions, has_local_root=has_local_root):
            raise ServerError(f"it is {server.status}, which the rollback has not caused: make it run or stop it")
        rebuild = next((action for action in actions_since(progress.boot, actions) if action.action == "rebuild"), None)
        if rebuild:
            has_root = not rebuild.message and server.image is not None and server.image.id == self._target.id
        else:
            has_root = progress.is_undone_by(self._target.id)
        return Situation(
            server.status,
            has_local_root,
            is_saved=bool(progress.saved) and not boots,
            is_root_done=bool(progress.saved) and (has_root or not has_local_root),
            needs_stopped=volumes.needs_stopped(),
            needs_shelved=volumes.needs_shelved(),
        )

    def _take(self, step: Step, volumes: VolumeChanges) -> None:
        server = self._server
        match step:
            case Step.STOP:
                server.stop()
            case Step.SAVE:
                self._save()
            case Step.CHANGE_ATTACHED:
                volumes.change_attached()
            case Step.SHELVE:
                server.request(partial(self._nova.shelve_server, server.id))
                server.await_action("shelve", SHELVED)
            case Step.CHANGE_RESERVED:
                volumes.change_reserved()
            case Step.UNSHELVE:
                server.request(partial(self._nova.unshelve_server, server.id))
                server.await_action("unshelve", "ACTIVE")
            case Step.REBUILD:
                server.request(partial(self._nova.rebuild_server, server.id, self._target.id))
                server.await_action("rebuild", "ACTIVE", "SHUTOFF")
            case Step.FINISH:
                server.release(self._progress.status)
                with suppress(Refused):  # without the tags, the marks mean nothing
                    volumes.remove_marks()

    def _save(self) -> None:
        """Back up the stopped server, read that backup again, and record it in the server's tags."""
        plan = self._plan
        boot = last_boot(self._nova.list_actions(plan.server.id))
        saved = self._back_up()
        images = {str(row["id"]): str(row["backup"]) for row in saved.volumes if row["backup"]}
        needed = {overwrite.volume.id for overwrite in plan.overwrites}
        if self._progress.undo:  # a killed run may have detached one
            needed &= {volume.id for volume in self._server.read().volumes}
        if needed - images.keys():
            raise ServerError("one of its volumes was detached or excluded meanwhile")
        root = saved.backup or ""
        self._verify(list({root, *images.values()}), "its saved state can't be read")
        for backup in plan.images:
            if not self._cloud.gateway.find_image(backup.id):
                raise ServerError(f"its backup {backup.id} was deleted meanwhile")
        if self._progress.undo:
            plan.outcome.notes.append(f"its guest ran during the rollback; what it wrote is in backup {root}")
        self._record(replace(self._progress, undo=self._progress.undo or root, saved=root, boot=boot))
        log.info("its state is saved; to undo the rollback: %s", self._command(self._progress.undo))

    def _back_up(self) -> Outcome:
        server = self._plan.server
        timeout_s = self._builder.timeout_s
        deadline_s = timeout_s * (2 + len(self._plan.volumes))
        descriptions = self._target.description(), self._plan.target.series.description()
        options = BackupOptions(
            Selection(BEFORE_ROLLBACK, servers=[server.id]),
            Policy(last=sys.maxsize),
            min_age_s=0,
            timeout_s=timeout_s,
            deadline_s=deadline_s,
            expire_deleted_s=None,
            is_dry=False,
            volumes=True,
            omits_free_text=any(description.omits_free_text for description in descriptions if description),
        )
        backups = ServerBackups(self._cloud, options, time.monotonic() + deadline_s)
        outcome = Outcome(server.id, server.name, "")
        try:
            backups.back_up(outcome)
            if outcome.result not in (DONE, RECENT):
                raise ServerError(outcome.reason)
        except ServerError as error:
            raise ServerError(f"its present state can't be saved: {error}") from error
        self._await_no_snapshots(backups)
        return outcome

    def _await_no_snapshots(self, backups: ServerBackups) -> None:
        """Wait until the volumes to overwrite have no snapshot, not even a temporary one of a killed run."""
        for _ in poll(REMOVAL_MAX_S):
            left = [
                snapshot
                for item in self._plan.overwrites
                for snapshot in self._cloud.cinder.list_snapshots_of(item.volume.id)
            ]
            if not left:
                return
            backups.temporaries.remove_abandoned(0)
        raise ServerError(f"its volume {left[0].volume_id} still has the snapshot {left[0].id}")

    def _command(self, root_id: str) -> str:
        """Return the command that rolls the server back to the recovery point with this root disk."""
        time_of_point = "TIME_OF_BEFORE_ROLLBACK"
        with suppress(Refused):
            if image := self._cloud.gateway.find_image(root_id):
                time_of_point = format_at(backup_claimed_by(image.properties).taken_s)
        return f"zonegw server rollback {self._server.id} --at {time_of_point} {self._login}".strip()

    def _give_up(self, error: ServerError) -> ServerError:
        """Return the error to report, with the state that is left. A server with unchanged disks is released first."""
        if self._progress.undo:
            return ServerError(
                f"{error}. Its rollback is unfinished, so don't start it. Fix that and repeat the command, or undo "
                f"it: {self._command(self._progress.undo)}"
            )
        try:
            self._server.release(self._progress.status)
        except ServerError as second:
            return ServerError(
                f"{error}. No disk was changed, but it may be stopped and locked ({second}): repeat the command"
            )
        return ServerError(f"{error}. No disk was changed, and it is {self._progress.status} again")
