"""The backup of one server, and the rotation of its older ones.

The command has no state of its own. It sees from the images and from Nova's task what an earlier run has begun.
"""

import time
from contextlib import suppress
from datetime import UTC, datetime

from raftreg.service.recovery_points import DISK, RecoveryPoint, backup_claimed_by
from raftreg.service.server_description import BUILT_FROM
from raftreg.service.typed_values import counted
from zonegw.servers.cloud import GATEWAY, NOVA, TASK, Cloud, Document, Refused
from zonegw.servers.deleted import GONE
from zonegw.servers.describing import Describer
from zonegw.servers.description import VOLUMES, lacks_of, properties_of
from zonegw.servers.hosts import HOST, Hosts
from zonegw.servers.retention import UNFINISHED, Point, Policy
from zonegw.servers.rotation import OwnBackups, own_backups, to_delete
from zonegw.servers.selection import Wanted
from zonegw.servers.work import SKIPPED, Outcome, ServerError, looks

DONE, RECENT, DUE = "backed up", "up to date", "would back up"
BACKUP_TASKS = ("image_backup", "image_pending_upload", "image_uploading")
# Nova's own rotation counts unfinished images as backups, and also runs after some failures.
_NEVER_ROTATE = 2**31 - 1
_POSSIBLE = ("ACTIVE", "SHUTOFF", "PAUSED", "SUSPENDED")
# Nova creates the image before it gives the server a task.
_TASK_DELAY_MAX_S = 60
# For a reboot, or a tenant's own snapshot. A task that hangs must not hold up its host for hours.
_BUSY_MAX_S = 300
_SUSPENDED = "Nova exported its raw disk: if that is in Ceph or LVM, the guest was suspended for the whole export"


class ServerBackups:
    """Makes the backups of one run. `deadline_s` is a time of the monotonic clock."""

    def __init__(self, cloud: Cloud, wanted: Wanted, deadline_s: float) -> None:
        self._cloud, self._wanted, self._kind, self._deadline_s = cloud, wanted, wanted.selection.kind, deadline_s
        self._since_s = cloud.now_s() - wanted.min_age_s
        self._hosts, self._describer = Hosts(cloud), Describer(cloud)

    def back_up(self, outcome: Outcome) -> None:
        """The job for one server. A dry run waits for nothing."""
        cloud, wanted = self._cloud, self._wanted
        if (left_s := self._deadline_s - time.monotonic()) <= 0:
            raise ServerError("the run reached its --deadline before this server")
        asked: str | None = None
        failure: Refused | None = None
        server: Document = {}
        was_exporting = False
        for waited_s in looks(min(wanted.timeout_s, left_s)):
            if not (server := cloud.server(outcome.server) or {}) or server["status"] == "SOFT_DELETED":
                return outcome.end(GONE, "it was deleted during the run")
            outcome.lacks = lacks_of(server, vtpm="vtpm" in outcome.lacks)
            is_down = self._hosts.is_down(server)
            may_wait = not (is_down or wanted.is_dry or (self._hosts.is_stuck(server) and not waited_s))
            if may_wait and server[TASK] in BACKUP_TASKS:
                was_exporting |= (server[TASK], server["status"]) == ("image_pending_upload", "ACTIVE")
                continue
            own = own_backups(cloud, server["tenant_id"], server["id"], self._kind)
            if point := own.current(asked, self._since_s, cloud.now_s()):
                # Nova shows a suspended guest as ACTIVE. A snapshot inside Ceph has no export, and gets its hash later.
                image = own.images[point.root.id]
                if was_exporting and image["disk_format"] == "raw" and image.get("checksum"):
                    outcome.notes.append(_SUSPENDED)
                return self._finish(outcome, server, own, point, DONE if waited_s else RECENT)
            if may_wait and waited_s < _BUSY_MAX_S and (server[TASK] == "deleting" or self._may_go_on(own)):
                continue
            if not asked and (why := self._why_not(server)):
                return outcome.end(SKIPPED, why)
            if is_down:
                raise ServerError(f"its host {server.get(HOST)} is down")
            if asked:
                raise ServerError(f"Nova has not finished the image: {self._last_error(server)}")
            if self._hosts.is_stuck(server):
                raise ServerError(f"its host {server.get(HOST)} is given up: another backup there has timed out")
            if wanted.is_dry:
                return self._predict(outcome, server, own)
            if server[TASK] or server["status"] not in _POSSIBLE:
                if waited_s < _BUSY_MAX_S:
                    continue
                raise ServerError(f"it is busy: {server[TASK] or server['status']}")
            try:
                asked = self._ask(server, outcome, own)
            except Refused as error:
                # The request may have had its effect, or another one was faster. The next look shows that.
                if failure or (error.is_definite and error.status not in (404, 409)):
                    raise
                failure = error
        limit = "--timeout" if wanted.timeout_s < left_s else "--deadline"
        if limit == "--timeout" and server[TASK] in BACKUP_TASKS:
            self._hosts.record_timeout(server, wanted.timeout_s)
        raise ServerError(f"its backup has not ended within {limit}; Nova continues it, and the next run waits for it")

    def _may_go_on(self, own: OwnBackups) -> bool:
        """Whether an image that no task works on may still be finished."""
        unfinished = (point.root for point in own.points if point.root.status in UNFINISHED)
        return any(abs(self._cloud.now_s() - backup.created_s) < _TASK_DELAY_MAX_S for backup in unfinished)

    def _why_not(self, server: Document) -> str | None:
        if not server["image"] or (server.get(VOLUMES) and self._has_root_volume(server)):
            return "it boots from a volume, which Nova can't back up: protect it in Cinder"
        if self._hosts.is_bare_metal(server):
            return "Nova can't back up a bare-metal server"
        if server["status"] in ("SHELVED", "SHELVED_OFFLOADED", "ERROR", "RESCUE", "VERIFY_RESIZE"):
            return f"Nova can't back up a server in the state {server['status']}"
        return None

    def _has_root_volume(self, server: Document) -> bool:
        """A server that was created with both an image and a boot volume shows the image."""
        attached = self._cloud.ask(NOVA, "GET", f"servers/{server['id']}/os-volume_attachments")["volumeAttachments"]
        root = server.get("OS-EXT-SRV-ATTR:root_device_name")
        return bool(root) and any(volume.get("device") == root for volume in attached)

    def _ask(self, server: Document, outcome: Outcome, own: OwnBackups) -> str:
        cloud, project = self._cloud, server["tenant_id"]
        policy = self._wanted.policy or own.default_policy()
        description, details = self._describer.describe(server, own.images.values(), outcome.notes)
        description.vtpm = "vtpm" in outcome.lacks
        if policy != Policy(policy.last):
            description.keep = policy.last, policy.daily, policy.weekly, policy.monthly
        token, now_s = cloud.token_in(project), cloud.now_s()
        name = f"{server['name'][:200]} {self._kind} {datetime.fromtimestamp(now_s, UTC):%Y-%m-%d %H:%M}"
        metadata = properties_of(server["id"], server["name"], description, now_s) | details
        metadata |= {BUILT_FROM: server["image"]["id"], DISK: "1/1"}  # else the base image's values are inherited
        request = {"name": name, "backup_type": self._kind, "rotation": _NEVER_ROTATE, "metadata": metadata}
        return str(
            cloud.ask(NOVA, "POST", f"servers/{server['id']}/action", {"createBackup": request}, token)["image_id"]
        )

    def _predict(self, outcome: Outcome, server: Document, own: OwnBackups) -> None:
        if problem := self._cloud.why_unusable(server["tenant_id"]):
            raise ServerError(problem)
        image = {"id": "new", "instance_uuid": server["id"], "owner": None, "status": "active", "size": 1}
        new = backup_claimed_by(image | {"created_at": datetime.fromtimestamp(self._cloud.now_s(), UTC).isoformat()})
        outcome.retention = own.rotated(self._wanted.policy or own.default_policy(), RecoveryPoint([new]))
        _note_lacks(outcome, server)
        outcome.end(DUE, f"it has no backup of type {self._kind}{' within --min-age' if own.points else ''}")

    def _finish(self, outcome: Outcome, server: Document, own: OwnBackups, point: Point, result: str) -> None:
        cloud = self._cloud
        if result == DONE:
            self._hosts.record_success(server)
        outcome.backup, outcome.age_s = point.root.id, max(0, int(cloud.now_s() - point.root.created_s))
        outcome.retention = own.rotated(self._wanted.policy or own.default_policy(), point)
        _note_lacks(outcome, server)
        try:
            for image in () if self._wanted.is_dry else to_delete(outcome.retention):
                cloud.find(GATEWAY, f"v2/images/{image}", "DELETE", cloud.token_in(server["tenant_id"]))
        except ServerError as error:
            raise ServerError(f"it is backed up, but an older backup can't be deleted: {error}") from None
        if point.root.id in own.parked:
            raise ServerError("the registry has refused its backup, so it gets no copy: see `zonegw parked list`")
        outcome.end(result)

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


def _note_lacks(outcome: Outcome, server: Document) -> None:
    volumes = counted(len(server.get(VOLUMES, ())), "volume")
    names = {"volumes": volumes, "vtpm": "vTPM state", "ephemeral": "ephemeral disk"}
    outcome.notes += [f"the backup lacks its {names[lack]}" for lack in outcome.lacks]
