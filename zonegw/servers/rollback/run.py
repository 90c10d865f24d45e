"""One rollback: checks everything, saves the server's present state, and then takes the steps of `next_step`."""

from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from raftreg.model.recovery_points import backup_claimed_by
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.temporaries import Temporaries
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.log import log
from zonegw.servers.model.description import description_in
from zonegw.servers.model.details import details_in
from zonegw.servers.model.rollbacks import Progress
from zonegw.servers.restore.builder import Builder
from zonegw.servers.restore.downloads import describe_space
from zonegw.servers.restore.point_names import point_option
from zonegw.servers.restore.server_plan import READY
from zonegw.servers.rollback import effects
from zonegw.servers.rollback.cancellation import Cancellation, describe_status
from zonegw.servers.rollback.display import Display
from zonegw.servers.rollback.evidence import Evidence, digest_of_clones, examine_rebuild, why_no_rebuild
from zonegw.servers.rollback.obstacles import find_obstacles, has_own_lock, read_image_properties
from zonegw.servers.rollback.plan import RollbackPlan
from zonegw.servers.rollback.progress import (
    SHELVED,
    Situation,
    Step,
    actions_since,
    boots_since,
    is_expected,
    last_boot,
    next_step,
)
from zonegw.servers.rollback.saving import images_of, save_result, save_state
from zonegw.servers.rollback.server import LockedServer
from zonegw.servers.rollback.states import States
from zonegw.servers.rollback.trial import Trials
from zonegw.servers.rollback.volumes import VolumeChanges, is_untouched

ROLLED_BACK = "rolled back"
UNVERIFIED = "unverified"
"""The result of a rollback that has ended without an error, but has no evidence that the root disk was replaced."""
# A rollback takes seven steps at most, and begins again if another client starts the guest.
_STEPS_MAX = 20


class Rollback:
    """Carries out the plan of one rollback, or finishes it after a killed run. Methods raise ServerError.

    `login` has the operator's login options, for the commands in messages.
    """

    def __init__(self, builder: Builder, plan: RollbackPlan, login: str, display: Display) -> None:
        cloud = builder.cloud
        self._builder = builder
        self._cloud = cloud
        self._nova = cloud.nova
        self._plan = plan
        self._login = login
        self._display = display
        self._target = plan.target.backup
        self._server = LockedServer(cloud, plan.server, builder.timeout_s)
        self._journal = plan.journal
        self._temporaries = Temporaries(cloud)
        self._trials = Trials(cloud, self._temporaries, plan.server.id, builder.timeout_s, display)
        saved = plan.images_of_points([self._progress.undo, self._progress.saved])
        chosen_ids = (backup.id for backup in plan.images)
        self._states = States(cloud, plan.journal.hold, chosen_ids, (backup.id for backup in saved))
        self._root_evidence: Evidence | None = None
        self._has_all_disks = False
        untouched = self._list_untouched()
        plan.outcome.disks = effects.list_disks(plan, untouched)
        plan.outcome.image = self._target.id if plan.has_local_root and None not in untouched else None

    @property
    def _progress(self) -> Progress:
        return self._journal.progress

    @property
    def _is_undo(self) -> bool:
        """Whether this run undoes an unfinished rollback. It then saves no state of its own, and has no undo."""
        return self._target.id == self._progress.undo

    def _list_untouched(self) -> list[str | None]:
        """Return the disks that the undo of an unfinished rollback leaves as they are. None is a local root disk."""
        if not self._progress.is_undone_by(self._target.id):
            return []
        volumes = self._plan.in_cinder.values()
        untouched: list[str | None] = [volume.id for volume in volumes if is_untouched(volume, self._progress)]
        if not any(
            action.action == "rebuild" for action in actions_since(self._progress.boot, self._server.read_actions())
        ):
            untouched.append(None)
        return untouched

    def list_warnings(self) -> list[str]:
        """Return the side effects that the operator must know before and after the rollback."""
        return [*effects.warn_of_devices(self._plan), *effects.warn_of_new_image(self._plan)]

    def list_losses(self) -> list[str]:
        """Return what the rollback destroys, although no undo can return it."""
        return list(effects.list_losses(self._plan, read_image_properties(self._cloud, self._plan)))

    def predict(self) -> None:
        """Check for obstacles, and report what the rollback would do, without changing anything."""
        self._check(is_dry=True)
        plan = self._plan
        notes = plan.outcome.notes
        notes += self.list_warnings() + self.list_losses()
        notes.append("it is stopped while its present state is saved and its disks are overwritten")
        if not plan.has_local_root:
            notes.append(
                "it is shelved meanwhile, so it needs free capacity to start again, and may get another host. Unless "
                "it was created with an availability zone, it may also get another zone"
            )
        unchecked = "the backups' data"
        if sizes := [overwrite.volume.size for overwrite in plan.overwrites]:
            unchecked += f", and that there are {describe_space(max(sizes))}"
        notes.append(f"not checked: {unchecked}. The real run tries that before it stops the server")
        plan.outcome.next_step = self._command("rollback", self._target.id)
        plan.outcome.end(READY, "its rollback has begun, and is not finished" if self._journal.is_resumed else "")

    def run(self) -> None:
        server = self._plan.server
        has_begun = self._journal.is_resumed and (not server.locked or has_own_lock(server))
        is_checked = False
        try:
            self._states.hold_all(is_quota_exempt=False)
            self._check(is_dry=False)
            if not self._progress.undo:
                self._prepare()
            # This also stores the progress of a rollback that release 0.6.0 has begun.
            target_id = self._progress.target if self._progress.undo else self._target.id
            self._journal.record(replace(self._progress, target=target_id))
            has_begun = True
            is_checked = True
            self._states.hold_all(is_quota_exempt=True)
            self._take_steps()
        except ServerError as error:
            self._plan.outcome.clear_plan()
            if has_begun:
                raise self._give_up(error, may_cancel=is_checked or not self._progress.undo) from error
            if not self._journal.is_resumed:
                self._plan.outcome.notes += self._states.hold.release()
            raise ServerError(f"nothing was changed: {error}") from error
        self._report_success()

    @property
    def needs_backup(self) -> bool:
        """Whether the rollback has finished, and the server's newest recovery point has the replaced state."""
        return self._plan.outcome.result in (ROLLED_BACK, UNVERIFIED) and self._target.id != self._progress.saved

    @property
    def backup_command(self) -> str:
        option = " --omit-free-text" if self._plan.omits_free_text else ""
        return f"zonegw server backup {self._server.id}{option} {self._login}".strip()

    def back_up(self, display: Display) -> None:
        """Give the server a recovery point with its new state. A failure only adds a note: the rollback has ended."""
        outcome = self._plan.outcome
        display.begin("back up its new state")
        try:
            backup = save_result(self._cloud, self._plan, self._temporaries, self._builder.timeout_s)
        except ServerError as error:
            outcome.notes.append(f"it is rolled back, but its new state is not backed up: {error}")
            return
        outcome.new_point = backup.backup
        try:
            self._journal.hold.place(images_of(backup), is_quota_exempt=True)
        except Refused as error:
            outcome.notes.append(f"its new backup may count against its project's quota: {error}")
        outcome.notes += self._journal.hold.release()

    # Before the server stops.

    def _check(self, *, is_dry: bool) -> None:
        if obstacles := "; ".join(find_obstacles(self._cloud, self._plan, is_dry=is_dry)):
            self._plan.outcome.clear_plan()
            raise ServerError(f"{obstacles}. For a copy beside it: {self._command('restore-beside', self._target.id)}")

    def _prepare(self) -> None:
        """Read the chosen recovery point, and try Cinder's overwrite with it, while the server still runs."""
        plan = self._plan
        self._states.check_chosen()
        self._verify([backup.id for backup in plan.images], "its backup")
        self._trials.run(
            (plan.in_cinder[overwrite.volume.id], overwrite.source.backup.id, overwrite.source.size_gib)
            for overwrite in plan.overwrites
        )
        self._check_unchanged()

    def _verify(self, image_ids: list[str], state: str) -> None:
        gateway = self._cloud.gateway
        images = filter(None, map(gateway.find_image, image_ids))
        self._display.begin(f"verify {state}", sum(image.size or 0 for image in images))
        for image_id in image_ids:
            log.info("reading backup %s, to verify its data", image_id)
            try:
                gateway.verify_data(image_id, self._server.token, self._display.advance)
            except ServerError as error:
                raise ServerError(f"{state} can't be read: {error}") from error

    def _check_unchanged(self) -> None:
        server = self._server.await_idle()
        planned = self._plan.server
        is_changed = server.locked or (server.status, server.flavor) != (planned.status, planned.flavor)
        if (is_changed or server.volumes != planned.volumes) and not self._journal.is_resumed:
            raise ServerError("another client has changed it meanwhile; repeat the command")

    # The steps.

    def _take_steps(self) -> None:
        self._server.lock()  # this also replaces a tenant's own lock, which the tenant could open
        volumes = VolumeChanges(self._builder, self._plan, self._server, self._states, self._display)
        for _ in range(_STEPS_MAX):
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
        if rebuild and progress.saved:
            has_root = not rebuild.message and server.image is not None and server.image.id == self._target.id
            has_root = has_root and self._examine_root() is not Evidence.REFUTED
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

    def _examine_root(self) -> Evidence:
        self._root_evidence = examine_rebuild(self._cloud.gateway, self._target.id, self._progress)
        return self._root_evidence

    def _take(self, step: Step, volumes: VolumeChanges) -> None:
        server = self._server
        match step:
            case Step.STOP:
                self._display.begin("stop the server")
                server.stop()
            case Step.SAVE:
                self._save()
            case Step.CHANGE_ATTACHED:
                volumes.change_attached()
            case Step.SHELVE:
                self._display.begin("shelve the server")
                self._states.check_both()
                server.request(partial(self._nova.shelve_server, server.id))
                server.await_action("shelve", SHELVED)
            case Step.CHANGE_RESERVED:
                volumes.change_reserved()
            case Step.UNSHELVE:
                self._display.begin("unshelve the server")
                server.unshelve()
            case Step.REBUILD:
                self._rebuild()
            case Step.FINISH:
                self._display.begin("unlock the server")
                self._has_all_disks = True
                server.release(self._progress.status)
                self._journal.record_result(self._target.id)
                self._journal.end()

    def _save(self) -> None:
        """Back up the stopped server, hold that backup and read it again, and record it in the journal."""
        plan = self._plan
        self._display.begin("save its present state")
        boot = last_boot(self._nova.list_actions(plan.server.id))
        saved = save_state(self._cloud, plan, self._temporaries, self._builder.timeout_s)
        root = saved.backup or ""
        images = {str(row["id"]): str(row["backup"]) for row in saved.volumes if row["backup"]}
        image_ids = images_of(saved)
        self._states.add_saved(image_ids)
        self._check_unedited(root)
        needed = {overwrite.volume.id for overwrite in plan.overwrites}
        if self._progress.undo:  # a killed run may have detached one
            needed &= {volume.id for volume in self._server.read().volumes}
        if needed - images.keys():
            raise ServerError("one of its volumes was detached or excluded meanwhile")
        self._verify(image_ids, "its saved state")
        if self._progress.undo:
            plan.outcome.notes.append(
                f"its guest ran during the rollback; to return to what it wrote: {self._command('rollback', root)}"
            )
        else:
            self._check_undoable(root, images)
        plan.outcome.notes += [f"its saved state: {note}" for note in saved.notes if "parked" in note]
        self._states.check_both()
        self._journal.record(replace(self._progress, undo=self._progress.undo or root, saved=root, boot=boot, done=[]))
        undo = self._command("rollback", self._progress.undo)
        log.info("its state is saved; to undo the rollback: %s", undo)
        self._display.tell(f"its state is saved; to undo the rollback: {undo}")

    def _check_unedited(self, root_id: str) -> None:
        """Raise ServerError unless a saved state lists the server's volumes. Tenants can edit it until it is held."""
        image = self._cloud.gateway.find_image(root_id)
        details = image and details_in(image.properties, description_in(image.properties, image.created_s))
        listed_ids = {volume.id for volume in details.volumes} if details else set()
        if listed_ids != {volume.id for volume in self._server.read().volumes}:
            raise ServerError("its saved state was edited or deleted meanwhile, or its volumes have changed")

    def _check_undoable(self, root: str, images: dict[str, str]) -> None:
        """Raise ServerError if Nova or Cinder would refuse the saved state. `images` has its volumes' backups by ID."""
        plan = self._plan
        if plan.has_local_root and (reason := why_no_rebuild(self._cloud.gateway, root, root)):
            raise ServerError(
                f"Nova would refuse its saved root disk, so no undo would work: {reason}. For a copy beside it: "
                f"{self._command('restore-beside', self._target.id)}"
            )
        volumes = [overwrite.volume for overwrite in plan.overwrites]
        self._trials.run((plan.in_cinder[volume.id], images[volume.id], volume.size) for volume in volumes)

    def _rebuild(self) -> None:
        server = self._server
        self._display.begin("rebuild the root disk")
        clones = digest_of_clones(self._cloud.gateway, self._target.id)
        if clones != self._progress.clones:
            self._journal.record(replace(self._progress, clones=clones))
        self._states.check_both()
        server.request(partial(self._nova.rebuild_server, server.id, self._target.id))
        server.await_action("rebuild", "ACTIVE", "SHUTOFF")
        if self._examine_root() is Evidence.REFUTED:
            with suppress(ServerError):  # its guest may run on disks of different days
                if server.read().status == "ACTIVE":
                    server.stop()
            raise ServerError(
                "Nova reports a successful rebuild, but has kept the old root disk in Ceph, as it does if that has "
                f"snapshots: list them with `rbd snap ls POOL/{server.id}_disk`, and unprotect and remove them"
            )

    # The result.

    def _command(self, verb: str, root_id: str) -> str:
        """Return the command that restores the recovery point with this root disk, and no other."""
        choice = f"--point {root_id}"
        with suppress(Refused):
            if root_id == self._target.id:
                choice = point_option(self._target)
            elif image := self._cloud.gateway.find_image(root_id):
                choice = point_option(backup_claimed_by(image.properties))
        return f"zonegw server {verb} {self._server.id} {choice} {self._login}".strip()

    def _report_success(self) -> None:
        plan = self._plan
        outcome = plan.outcome
        outcome.notes += self._states.hold.release()
        try:
            effects.complete_disks(self._cloud, plan, self._root_evidence)
            outcome.notes += self._describe_server()
        except ServerError as error:
            outcome.notes.append(f"its disks' devices may differ from those shown: {error}")
        if self._is_undo:
            outcome.notes.append("its unfinished rollback is undone")
        else:
            outcome.undo = self._command("rollback", self._progress.undo)
            outcome.notes.append(f"to undo the rollback: {outcome.undo}")
        if self._root_evidence is Evidence.MISSING:
            outcome.end(
                UNVERIFIED,
                "Nova reports a successful rebuild, but would do so too if it had kept a root disk in Ceph, and the "
                "gateway can't see that disk. Unless the disk is in LVM or a file, check its data in the guest",
            )
        else:
            outcome.end(ROLLED_BACK)

    def _describe_server(self) -> list[str]:
        """Enter the image of the finished server into the outcome, and return the warnings that apply to it."""
        planned = self._plan.server
        server = self._server.read()
        self._plan.outcome.image = server.image.id if server.image and self._plan.has_local_root else None
        warnings = self.list_warnings() + self.list_losses()
        if planned.availability_zone and server.availability_zone != planned.availability_zone:
            warnings.append(
                f"it has moved from availability zone {planned.availability_zone} to {server.availability_zone}"
            )
        return warnings

    def _give_up(self, error: ServerError, *, may_cancel: bool) -> ServerError:
        """Return the error to report, with the state that is left and the ways out of it.

        A rollback that has changed no disk is cancelled, unless a request without a response may still take effect.
        """
        if self._has_all_disks:
            return ServerError(
                f"{error}. Its disks are rolled back, but it may still be stopped or locked, and nights skip it: fix "
                "that and repeat the command"
            )
        cancellation = Cancellation(self._cloud, self._server, self._journal, self._builder.timeout_s)
        is_settled = not (self._progress.undo and isinstance(error, Refused) and not error.is_definite)
        is_unchanged = not self._progress.undo
        with suppress(ServerError):
            is_unchanged = not cancellation.list_changed_disks()
        if not is_unchanged:
            return self._explain_unfinished(error)
        way_back = f"zonegw server rollback {self._server.id} --cancel {self._login}".strip()
        if not (may_cancel and is_settled):
            return ServerError(
                f"{error}. No disk has changed so far. Fix that and repeat the command, or run: {way_back}"
            )
        self._display.begin("cancel the rollback")
        notes = self._plan.outcome.notes
        try:
            status = cancellation.run(notes)
        except ServerError as second:
            return ServerError(
                f"{error}. No disk was changed, but it may be stopped and locked ({second}). Fix that, and repeat the "
                f"command or run: {way_back}"
            )
        notes += self._states.hold.release()
        return ServerError(f"{error}. No disk was changed, and {describe_status(status, self._progress.status)}")

    def _explain_unfinished(self, error: ServerError) -> ServerError:
        """Return the error of a rollback that has changed a disk, with the ways to the server's former state."""
        problem = f"{error}. Its rollback is unfinished, so don't start it"
        try:
            self._states.check_saved()
        except ServerError as second:
            return ServerError(f"{problem}. An undo may be impossible ({second}): repeat the command for advice")
        ways = "Fix the cause and repeat the command"
        if not self._is_undo:
            self._plan.outcome.undo = self._command("rollback", self._progress.undo)
            ways += f", or undo it with `{self._plan.outcome.undo}`"
        beside = self._command("restore-beside", self._progress.undo)
        return ServerError(
            f"{problem}. {ways}. If the refusal lasts, restore its former state as a new server: {beside}"
        )
