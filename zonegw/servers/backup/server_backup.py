"""The backup of one server, and the rotation of its older ones.

The command has no state of its own. It sees from the images and from Nova's task what an earlier run has begun.
"""

import random
import time
from contextlib import suppress
from datetime import UTC, datetime

from raftreg.model.recovery_points import RecoveryPoint, backup_claimed_by
from raftreg.model.server_disks import DISK_ID, was_quiesced
from raftreg.service.human_values import counted
from zonegw.servers.backup import attached_volumes as attached
from zonegw.servers.backup.attached_volumes import Changed
from zonegw.servers.backup.deleted_servers import GONE
from zonegw.servers.backup.hosts import HOST, Hosts
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.options import Wanted
from zonegw.servers.backup.rotation import OwnBackups, own_backups, to_delete
from zonegw.servers.backup.server_settings import Describer
from zonegw.servers.backup.volume_backup import VolumeBackups
from zonegw.servers.cloud import CINDER, GATEWAY, NOVA, ROOT_DEVICE, TASK, Cloud, Document
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import SKIPPED, Outcome, poll
from zonegw.servers.model.description import VOLUMES, has_volumes, is_drill, lacks_of
from zonegw.servers.model.retention import UNFINISHED, Point, Policy
from zonegw.servers.model.volumes import Volume

DONE, RECENT, DUE = "backed up", "up to date", "would back up"
BACKUP_TASKS = ("image_backup", "image_pending_upload", "image_uploading")
_POSSIBLE = ("ACTIVE", "SHUTOFF", "PAUSED", "SUSPENDED")
# Nova creates the image before it gives the server a task.
_TASK_DELAY_MAX_S = 60
# For a reboot, or a tenant's own snapshot. A task that hangs must not hold up its host for hours.
_BUSY_MAX_S = 300
# The longest pause before each further attempt. It is random, so that two runs don't collide again.
_RETRY_PAUSES_S = (5, 10, 15, 30, 60, 120)
_SUSPENDED = "Nova exported its raw disk: if that is in Ceph or LVM, the guest was suspended for the whole export"


class ServerBackups:
    """Makes the backups of one run. `deadline_s` is a time of the monotonic clock."""

    def __init__(self, cloud: Cloud, wanted: Wanted, deadline_s: float) -> None:
        self._cloud, self._wanted, self._kind, self._deadline_s = cloud, wanted, wanted.selection.kind, deadline_s
        self._since_s = cloud.now_s() - wanted.min_age_s
        self._hosts, self._describer = Hosts(cloud), Describer(cloud)
        self.volumes = VolumeBackups(cloud, self._is_chosen, wanted.timeout_s, deadline_s)

    def back_up(self, outcome: Outcome) -> None:
        """The job for one server. A dry run waits for nothing."""
        for pause_s in _RETRY_PAUSES_S:
            with suppress(Changed):
                return self._pursue(outcome, None)
            time.sleep(0 if self._wanted.is_dry else random.uniform(0, pause_s))
        return self._pursue(outcome, None)

    def _pursue(self, outcome: Outcome, asked: NewPoint | None) -> None:
        """Watch the server until it has a current recovery point. Begin one, unless this run has `asked` for it."""
        cloud, wanted = self._cloud, self._wanted
        if (left_s := self._deadline_s - time.monotonic()) <= 0 and not asked:
            raise ServerError("the run reached its --deadline before this server")
        failure: Refused | None = None
        server: Document = {}
        was_exporting, abandoned = False, set[str]()
        for waited_s in poll(min(wanted.timeout_s, left_s)):
            if not (server := cloud.server(outcome.server) or {}) or server["status"] == "SOFT_DELETED":
                return outcome.end(GONE, "it was deleted during the run")
            is_down = self._hosts.is_down(server)
            may_wait = not (is_down or wanted.is_dry or (self._hosts.is_stuck(server) and not (waited_s or asked)))
            if may_wait and server[TASK] in BACKUP_TASKS:
                was_exporting |= (server[TASK], server["status"]) == ("image_pending_upload", "ACTIVE")
                continue
            own = own_backups(cloud, server["tenant_id"], server["id"], self._kind)
            if not wanted.is_dry and (own.partial() or (wanted.volumes and has_volumes(server) and not asked)):
                if self._has_temporaries(server, waited_s):
                    continue
                if own.partial() != abandoned:  # their run may have finished them since they were listed
                    abandoned = own.partial()
                    continue
            volumes = self._volumes_of(server, outcome, asked)
            point = own.current(asked.images[0] if asked else None, self._since_s, cloud.now_s())
            if point and _holds(own.volumes(point), volumes):
                # Nova shows a suspended guest as ACTIVE. A snapshot inside Ceph has no export, and gets its hash later.
                image = own.images[point.root.id]
                if was_exporting and image["disk_format"] == "raw" and image.get("checksum"):
                    outcome.notes.append(_SUSPENDED)
                return self._finish(outcome, server, own, point, DONE if waited_s or asked else RECENT)
            if may_wait and waited_s < _BUSY_MAX_S and (server[TASK] == "deleting" or self._may_go_on(own)):
                continue
            if not asked and (why := self._why_not(server, volumes)):
                return outcome.end(SKIPPED, why)
            self._check_possible(server, volumes, asked)
            if wanted.is_dry:
                return self._predict(outcome, server, own, volumes)
            if server[TASK] or server["status"] not in _POSSIBLE:
                if waited_s < _BUSY_MAX_S:
                    continue
                raise ServerError(f"it is busy: {server[TASK] or server['status']}")
            try:
                asked = self._ask(server, outcome, own, volumes)
            except Refused as error:
                # The request may have had its effect, or another one was faster. The next look shows that.
                if failure or (error.is_definite and error.status not in (404, 409)):
                    raise
                failure = error
            else:
                return self._pursue(outcome, asked)
        limit = "--timeout" if wanted.timeout_s < left_s else "--deadline"
        if limit == "--timeout" and server[TASK] in BACKUP_TASKS:
            self._hosts.record_timeout(server, wanted.timeout_s)
        service = CINDER if wanted.volumes and has_volumes(server) and not server[TASK] else NOVA
        raise ServerError(
            f"its backup has not ended within {limit}; {service} continues it, and the next run waits for it"
        )

    def _is_chosen(self, server: Document) -> bool:
        selection = self._wanted.selection
        is_possible = server["status"] in _POSSIBLE and not (server["image"] and self._hosts.is_down(server))
        return is_possible and selection.covers(server) and not (selection.why_excluded(server) or is_drill(server))

    def _has_temporaries(self, server: Document, waited_s: float) -> bool:
        """Whether another run, or Cinder after a killed run, still works on the server's volumes."""
        temporaries = self.volumes.temporaries
        found = (
            [part for part in temporaries.listed() if part.server == server["id"]] if self._cloud.has(CINDER) else []
        )
        left = temporaries.collect(found)
        if waited_s > _BUSY_MAX_S and (stuck := [part for part in left if part.shown["status"] == "error_deleting"]):
            raise ServerError(f"Cinder can't delete the {stuck[0].title} of an earlier run")
        return bool(found)

    def _volumes_of(self, server: Document, outcome: Outcome, asked: NewPoint | None) -> list[Volume]:
        """Return none without --volumes. Also updates what the outcome lacks."""
        is_wanted = self._wanted.volumes
        volumes = asked.volumes if asked else []
        if is_wanted and has_volumes(server) and not asked:
            volumes = self.volumes.attached.of(server)
        has_vtpm = any(volume.is_root and volume.image_metadata.get("hw_tpm_version") for volume in volumes)
        saves_all = is_wanted and all(volume.omitted != "encrypted" for volume in volumes)
        outcome.lacks = lacks_of(server, vtpm=has_vtpm or "vtpm" in outcome.lacks, saves_volumes=saves_all)
        return volumes

    def _check_possible(self, server: Document, volumes: list[Volume], asked: NewPoint | None) -> None:
        """For a server without a current point. Cinder needs no compute host."""
        needs_host = not any(volume.is_root for volume in volumes)
        if asked:
            asked.discard()
        if needs_host and self._hosts.is_down(server):
            raise ServerError(f"its host {server.get(HOST)} is down")
        if asked and not needs_host:
            raise ServerError("an image of its new recovery point was deleted or edited during the run")
        if asked:
            raise ServerError(f"Nova has not finished the image: {self._last_error(server)}")
        if needs_host and self._hosts.is_stuck(server):
            raise ServerError(f"its host {server.get(HOST)} is given up: another backup there has timed out")
        if problem := self._cloud.why_unusable(server["tenant_id"]):
            raise ServerError(problem)

    def _may_go_on(self, own: OwnBackups) -> bool:
        """Whether an image that no task works on may still be finished."""
        unfinished = (point.root for point in own.points if point.root.status in UNFINISHED)
        return any(abs(self._cloud.now_s() - backup.created_s) < _TASK_DELAY_MAX_S for backup in unfinished)

    def _why_not(self, server: Document, volumes: list[Volume]) -> str | None:
        if not self._wanted.volumes and (
            not server["image"] or (server.get(VOLUMES) and self._has_root_volume(server))
        ):
            return "it boots from a volume, which only a run with --volumes backs up"
        if self._hosts.is_bare_metal(server):
            return "Nova can't back up a bare-metal server"
        if server["status"] in ("SHELVED", "SHELVED_OFFLOADED", "ERROR", "RESCUE", "VERIFY_RESIZE"):
            return f"Nova can't back up a server in the state {server['status']}"
        return attached.why_not(server, volumes)

    def _has_root_volume(self, server: Document) -> bool:
        """A server that was created with both an image and a boot volume shows the image."""
        rows = self._cloud.ask(NOVA, "GET", f"servers/{server['id']}/os-volume_attachments")["volumeAttachments"]
        root = server.get(ROOT_DEVICE)
        return bool(root) and any(volume.get("device") == root for volume in rows)

    def _ask(self, server: Document, outcome: Outcome, own: OwnBackups, volumes: list[Volume]) -> NewPoint:
        policy = self._wanted.policy or own.default_policy()
        description, details = self._describer.describe(server, own.images.values())
        if self._wanted.volumes:
            description.volumes = [volume.id for volume in volumes if volume.omitted == "encrypted"]
            details.volumes = volumes
        description.vtpm = "vtpm" in outcome.lacks
        if policy != Policy(policy.last):
            description.keep = policy.last, policy.daily, policy.weekly, policy.monthly
        point = NewPoint(self._cloud, server, self._kind, description, details)

        def is_needed() -> bool:
            return {*own_backups(self._cloud, server["tenant_id"], server["id"], self._kind).images} <= {*own.images}

        if point.saved:
            self.volumes.save(point, outcome.notes, is_needed, is_host_up=not self._hosts.is_down(server))
        else:
            point.ask_nova()
        outcome.notes += point.notes
        return point

    def _predict(self, outcome: Outcome, server: Document, own: OwnBackups, volumes: list[Volume]) -> None:
        image = {"id": "new", "instance_uuid": server["id"], "owner": None, "status": "active", "size": 1}
        new = backup_claimed_by(image | {"created_at": datetime.fromtimestamp(self._cloud.now_s(), UTC).isoformat()})
        self._decide(outcome, server, own, RecoveryPoint([new]), volumes)
        what = "complete backup" if volumes else "backup"
        outcome.end(DUE, f"it has no {what} of type {self._kind}{' within --min-age' if own.points else ''}")

    def _finish(self, outcome: Outcome, server: Document, own: OwnBackups, point: Point, result: str) -> None:
        cloud = self._cloud
        if result == DONE:
            self._hosts.record_success(server)
        outcome.backup, outcome.age_s = point.root.id, max(0, int(cloud.now_s() - point.taken_s))
        outcome.quiesced = was_quiesced(own.images[point.root.id], point.root.created_s)
        self._decide(outcome, server, own, point, own.volumes(point) if self._wanted.volumes else [])
        try:
            for image in () if self._wanted.is_dry else to_delete(outcome.retention):
                cloud.find(GATEWAY, f"v2/images/{image}", "DELETE", cloud.token_in(server["tenant_id"]))
        except ServerError as error:
            raise ServerError(f"it is backed up, but an older backup can't be deleted: {error}") from None
        if any(backup.id in own.parked for backup in point.backups):
            raise ServerError("the registry has refused its backup, so it gets no copy: see `zonegw parked list`")
        outcome.end(result)

    def _decide(self, outcome: Outcome, server: Document, own: OwnBackups, point: Point, volumes: list[Volume]) -> None:
        """Give the outcome the rotation, and what the current point holds and lacks."""
        names = {"vtpm": "vTPM state", "ephemeral": "ephemeral disk"}
        if not self._wanted.volumes and has_volumes(server):
            own.hold_volumes()
            names["volumes"] = f"{counted(len(server.get(VOLUMES, ())), 'volume')}: that needs --volumes"
            if point in own.points and own.covers(point, [row["id"] for row in server.get(VOLUMES, ())]):
                outcome.lacks = [lack for lack in outcome.lacks if lack != "volumes"]
        outcome.retention = own.rotated(self._wanted.policy or own.default_policy(), point)
        outcome.notes += [f"the backup lacks its {names[lack]}" for lack in outcome.lacks if lack in names]
        outcome.notes += attached.notes_on(volumes)
        images = {own.images.get(backup.id, {}).get(DISK_ID): backup.id for backup in point.backups}
        outcome.volumes = [volume.row(images.get(volume.disk_id)) for volume in volumes]

    def _last_error(self, server: Document) -> str:
        """Nova keeps the reason only in the events of the action, and shows it from Ussuri on."""
        path = f"servers/{server['id']}/os-instance-actions"
        where = f"see the log of nova-compute on {server.get(HOST)}"
        with suppress(Refused, StopIteration):
            actions = self._cloud.ask(NOVA, "GET", path)["instanceActions"]
            request = next(one["request_id"] for one in actions if one["action"] == "createBackup")
            events = self._cloud.ask(NOVA, "GET", f"{path}/{request}", version="2.84")["instanceAction"]["events"]
            return f"{next(one['details'] for one in events if one.get('details'))}; {where}"
        return where


def _holds(recorded: list[Volume], volumes: list[Volume]) -> bool:
    """Whether a point with the `recorded` volumes can stand for a backup of `volumes`."""
    held = {(volume.id, volume.omitted, volume.saved_with) for volume in recorded}
    return all({(volume.id, None, None), (volume.id, volume.omitted, volume.saved_with)} & held for volume in volumes)
