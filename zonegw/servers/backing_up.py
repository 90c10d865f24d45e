"""`zonegw server backup`: one backup of each server, and the rotation of its older ones.

The command has no state of its own. It sees from the images and from Nova's task what an earlier run has begun.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache, partial

from raftreg.service import server_description
from raftreg.service.typed_values import counted
from zonegw.servers import backups
from zonegw.servers.cloud import GATEWAY, NEUTRON, NOVA, TASK, Cloud, Document, Refused, seconds_of
from zonegw.servers.description import describe, is_drill, properties_of
from zonegw.servers.work import SKIPPED, Job, Outcome, ServerError, looks

DONE, RECENT, GONE, UNKNOWN = "backed up", "up to date", "deleted", "unknown"
# Nova's own rotation counts unfinished images as backups, and also runs after some failures.
_NEVER_ROTATE = 2**31 - 1
_POSSIBLE = ("ACTIVE", "SHUTOFF", "PAUSED", "SUSPENDED")
_OF_BACKUP = ("image_backup", "image_pending_upload", "image_uploading")
_UNFINISHED = ("queued", "saving", "uploading", "importing")
# Nova creates the image before it gives the server a task.
_TASK_DELAY_MAX_S = 60
# For a reboot, or a tenant's own snapshot. A task that hangs must not hold up its host for hours.
_BUSY_MAX_S = 300
_HOST = "OS-EXT-SRV-ATTR:host"


@dataclass(frozen=True)
class Wanted:
    """Which servers, and which backups of them. A backup that is younger than `min_age_s` is not repeated."""

    kind: str
    keep: int
    min_age_s: int
    timeout_s: int
    servers: Sequence[str] = ()
    projects: Sequence[str] = ()
    tags: Sequence[str] = ()
    metadata: dict[str, str] = field(default_factory=dict)
    availability_zone: str | None = None

    def covers(self, server: Document) -> bool:
        return (
            (not self.servers or server["id"] in self.servers or server["name"] in self.servers)
            and (not self.projects or server["tenant_id"] in self.projects)
            and set(self.tags) <= set(server["tags"])
            and self.metadata.items() <= server["metadata"].items()
            and self.availability_zone in (None, server.get("OS-EXT-AZ:availability_zone"))
        )


def is_whole(image: Document) -> bool:
    return bool(image["status"] == "active" and image["size"])


def surplus(images: Sequence[Document], keep: int) -> Iterator[Document]:
    """The images that rotation deletes, of one server's backups with the newest first: those with `keep` newer ones
    that are as good, and unfinished ones. A parked image has no copy elsewhere, so it replaces only parked ones."""
    whole = registered = 0
    for image in images:
        if is_whole(image):
            is_parked = bool(image.get("os_glance_parked"))
            if (whole if is_parked else registered) >= keep and not image["protected"]:
                yield image
            whole, registered = whole + 1, registered + (not is_parked)
        elif image["status"] in _UNFINISHED and not image["protected"]:
            yield image


class BackupRun:
    """One run of the command."""

    def __init__(self, cloud: Cloud, wanted: Wanted) -> None:
        self._cloud, self._wanted = cloud, wanted
        self._began_s = cloud.now_s()
        self._own_networks = cache(self._networks_of)
        self._existing: set[str] = set()

    def jobs(self) -> list[Job]:
        """A job for each chosen server. Backups that are running come first, so that they count for their hosts."""
        cloud, found, named = self._cloud, [], set()
        for server in cloud.servers():
            self._existing.add(server["id"])
            if self._wanted.covers(server) and not is_drill(server):
                named |= {server["id"], server["name"]}
                outcome = Outcome(server["id"], server["name"], cloud.name_of(server["tenant_id"]))
                job = Job(outcome, partial(self._back_up, outcome), server.get(_HOST))
                found.append((server[TASK] not in _OF_BACKUP, job))
        if unknown := [one for one in self._wanted.servers if one not in named]:
            raise ServerError(f"no chosen server has the name or ID {unknown[0]!r:.80}")
        return [job for _, job in sorted(found, key=lambda pair: pair[0])]

    def _back_up(self, outcome: Outcome) -> None:
        cloud, wanted = self._cloud, self._wanted
        asked: str | None = None
        failure: Refused | None = None
        for waited_s in looks(wanted.timeout_s):
            if (server := cloud.server(outcome.server)) is None:
                return outcome.end(GONE, "it was deleted during the run")
            if server[TASK] in _OF_BACKUP and server.get("host_status") not in ("DOWN", "UNKNOWN"):
                continue
            images = self._images(server)
            if done := next((one for one in images if is_whole(one) and self._counts(one, asked)), None):
                return self._finish(outcome, server, images, done, is_new=done["id"] == asked or waited_s > 0)
            if waited_s < _BUSY_MAX_S and (server[TASK] == "deleting" or any(map(self._may_go_on, images))):
                continue
            if asked:
                raise ServerError(f"Nova has not finished the image: {self._last_error(server)}")
            if why := _why_not(server):
                return outcome.end(SKIPPED, why)
            if server.get("host_status") in ("DOWN", "UNKNOWN"):
                raise ServerError(f"its host {server.get(_HOST)} is down")
            if server[TASK] or server["status"] not in _POSSIBLE:
                if waited_s < _BUSY_MAX_S:
                    continue
                raise ServerError(f"it is busy: {server[TASK] or server['status']}")
            try:
                asked = self._ask(server, outcome)
            except Refused as error:
                # The request may have had its effect, or another one was faster. The next look shows that.
                if failure or (error.is_definite and error.status not in (404, 409)):
                    raise
                failure = error
        raise ServerError("its backup has not ended within --timeout; Nova goes on, and a repetition waits for it")

    def _counts(self, image: Document, asked: str | None) -> bool:
        """Whether the image is the backup of this run."""
        return image["id"] == asked or seconds_of(image["created_at"]) > self._began_s - self._wanted.min_age_s

    def _may_go_on(self, image: Document) -> bool:
        """Whether an image that no task works on may still be finished."""
        age_s = self._cloud.now_s() - seconds_of(image["created_at"])
        return image["status"] in _UNFINISHED and age_s < _TASK_DELAY_MAX_S

    def _images(self, server: Document) -> list[Document]:
        """The backups of this kind that the command has made, the newest first. A tenant's own are not among them."""
        found = self._cloud.each(
            GATEWAY, "v2/images", "images", owner=server["tenant_id"], instance_uuid=server["id"], image_type="backup",
            backup_type=self._wanted.kind, sort="created_at:desc",
        )  # fmt: skip
        return [one for one in found if server_description.is_current(one, seconds_of(one["created_at"]))]

    def _ask(self, server: Document, outcome: Outcome) -> str:
        cloud, project = self._cloud, server["tenant_id"]
        description = describe(server, outcome.project, self._own_networks(project) if server["addresses"] else set())
        token, now_s = cloud.token_in(project), cloud.now_s()
        name = f"{server['name'][:200]} {self._wanted.kind} {datetime.fromtimestamp(now_s, UTC):%Y-%m-%d %H:%M}"
        request = {
            "name": name, "backup_type": self._wanted.kind, "rotation": _NEVER_ROTATE,
            "metadata": properties_of(server["id"], server["name"], description, now_s),
        }  # fmt: skip
        return str(
            cloud.ask(NOVA, "POST", f"servers/{server['id']}/action", {"createBackup": request}, token)["image_id"]
        )

    def _networks_of(self, project: str) -> set[str]:
        return {one["name"] for one in self._cloud.each(NEUTRON, "v2.0/networks", "networks", project_id=project)}

    def _finish(self, outcome: Outcome, server: Document, images: list[Document], done: Document, is_new: bool) -> None:
        cloud = self._cloud
        outcome.backup, outcome.age_s = done["id"], max(0, int(cloud.now_s() - seconds_of(done["created_at"])))
        if volumes := server.get("os-extended-volumes:volumes_attached"):
            outcome.notes.append(f"the backup lacks its {counted(len(volumes), 'volume')}")
        if server["flavor"]["ephemeral"]:
            outcome.notes.append("the backup lacks its ephemeral disk")
        try:
            for image in surplus(images, self._wanted.keep):
                cloud.find(GATEWAY, f"v2/images/{image['id']}", "DELETE", cloud.token_in(server["tenant_id"]))
        except ServerError as error:
            raise ServerError(f"it is backed up, but an older backup can't be deleted: {error}") from None
        if done.get("os_glance_parked"):
            raise ServerError("the registry has refused its backup, so it gets no copy: see `zonegw parked list`")
        outcome.end(DONE if is_new else RECENT)

    def _last_error(self, server: Document) -> str:
        """Nova keeps the reason only in the events of the action, and shows it from Ussuri on."""
        path = f"servers/{server['id']}/os-instance-actions"
        where = f"see the log of nova-compute on {server.get(_HOST)}"
        with suppress(Refused, StopIteration):
            actions = self._cloud.ask(NOVA, "GET", path)["instanceActions"]
            request = next(one["request_id"] for one in actions if one["action"] == "createBackup")
            events = self._cloud.ask(NOVA, "GET", f"{path}/{request}", version="2.84")["instanceAction"]["events"]
            return f"{next(one['details'] for one in events if one.get('details'))}; {where}"
        return where

    def deleted_servers(self, outcomes: Sequence[Outcome]) -> list[Job]:
        """After the backups, which had `outcomes`: a job for each server that has backups and no longer exists. It
        notes the delete in the newest backup, so that no restore starts the server."""
        cloud, jobs = self._cloud, []
        gone = {one.server: one for one in outcomes if one.result == GONE}
        own = (one for one in backups.listed(cloud, cloud.zone) if one.copies and not one.kept)
        for series in backups.by_server(own, [cloud.project]):
            is_chosen = not self._wanted.projects or series.project in self._wanted.projects
            is_noted = any(backup.server_deleted_s() for backup in series.backups)
            if is_chosen and (series.server not in self._existing or series.server in gone) and not is_noted:
                new = Outcome(series.server, series.name() or "", cloud.name_of(series.project))
                outcome = gone.pop(series.server, new)
                jobs.append(Job(outcome, partial(self._note_deleted, series, outcome)))
        return jobs

    def _note_deleted(self, series: backups.Series, outcome: Outcome) -> None:
        """Only Nova's record of the delete counts. A Nova that has lost a cell or its database lacks servers too."""
        records = self._cloud.servers(deleted="true", uuid=series.server) if series.has_nova_id() else ()
        wanted = series.server, series.project, "DELETED"
        record = next((one for one in records if (one["id"], one["tenant_id"], one["status"]) == wanted), None)
        if record is None:
            # Nova's list silently lacks the servers of a cell that is down. Asking for one of them fails.
            if series.has_nova_id() and self._cloud.server(series.server):
                raise ServerError("it was missing in Nova's list of servers: repeat the command")
            outcome.notes.append("a restore would start it: if it is gone for good, delete its backups")
            return outcome.end(UNKNOWN, "it has backups, but Nova does not know it")
        value = server_description.described(series.server, seconds_of(record["updated"]))
        patch = [{"op": "add", "path": f"/{server_description.DELETED}", "value": value}]
        self._cloud.ask(GATEWAY, "PATCH", f"v2/images/{series.backups[0].id}", patch)
        return outcome.end(GONE, "its backups stay, and a restore leaves it out")


def _why_not(server: Document) -> str | None:
    if not server["image"]:
        return "it boots from a volume, which Nova can't back up: protect it in Cinder"
    if server["status"] in ("SHELVED", "SHELVED_OFFLOADED", "ERROR", "RESCUE", "VERIFY_RESIZE", "SOFT_DELETED"):
        return f"Nova can't back up a server in the state {server['status']}"
    return None
