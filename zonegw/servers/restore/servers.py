"""`zonegw server restore`: builds the servers of a plan, for good or as a drill.

The command has no state of its own. A new server has a tag with the ID of the lost one from its first moment, and a
second tag until all is done. So a repetition finds what an earlier run has begun, and touches nothing else.
"""

import random
import re
import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial

from zonegw.servers.cloud import GATEWAY, NOVA, TASK, Cloud, Document
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import FAILED, Job, Outcome, poll
from zonegw.servers.model.description import DRILL, RESTORED_FROM, UNFINISHED, VOLUMES, is_drill, is_own_tag
from zonegw.servers.restore.key_pairs import KeyPairs
from zonegw.servers.restore.networks.creation import Creator
from zonegw.servers.restore.networks.missing_resources import NEW
from zonegw.servers.restore.plan import EXISTS, Item
from zonegw.servers.restore.volumes import Unreadable, VolumeCreator, drilled_volumes
from zonegw.servers.volumes.cinder import image_of

RESTORED, PASSED, REMOVED = "restored", "passed", "removed"
_TAGS_MAX = 50
_CONSOLE_LINES = 2000
# For a request that Nova has not answered, to show its effect; and for a delete.
_EFFECT_MAX_S, _DELETE_MAX_S = 30, 300


@dataclass(frozen=True)
class Builder:
    """Asks Nova for servers, always with no more rights than a member of their project has."""

    cloud: Cloud
    timeout_s: int
    availability_zone: str | None

    def create(self, item: Item, fields: Document, disks: list[Document], group: str | None = None) -> str:
        """Returns the new server's ID. `disks` are the block device mappings of its volumes."""
        cloud, description = self.cloud, item.description
        server = {"flavorRef": (item.match.flavor or {})["id"], "networks": "none"} | fields
        if not item.backup.is_of_volume:
            cloud.gateway.grant_access(item.backup)
            server["imageRef"] = item.backup.id
            root = {"source_type": "image", "destination_type": "local", "uuid": item.backup.id, "boot_index": 0}
            disks = [root | {"delete_on_termination": True}, *disks] if disks else []
        if disks:
            server["block_device_mapping_v2"] = disks
        if description and description.config_drive:
            server["config_drive"] = True
        if self.availability_zone:
            server["availability_zone"] = self.availability_zone
        request = {"server": server} | ({"os:scheduler_hints": {"group": group}} if group else {})
        return str(
            cloud.ask(NOVA, "POST", "servers", request, self.token(item), version=cloud.nova_version)["server"]["id"]
        )

    def volumes(self, project: str) -> VolumeCreator:
        return VolumeCreator(self.cloud, project, self.timeout_s, self.availability_zone)

    def token(self, item: Item) -> str:
        return self.cloud.token_in(item.series.project, only_member=True)

    def remove(self, server_id: str) -> None:
        """Delete a server that this command has made, and wait until it is gone."""
        self.cloud.find(NOVA, f"servers/{server_id}", "DELETE")
        for _ in poll(_DELETE_MAX_S):
            if (server := self.cloud.server(server_id)) is None:
                return
            if server["status"] == "SOFT_DELETED" and not server[TASK]:
                self.cloud.ask(NOVA, "POST", f"servers/{server_id}/action", {"forceDelete": None})
        raise ServerError(f"Nova does not finish the delete of server {server_id}")


def _fault(server: Document) -> str:
    return f"Nova could not build it: {server.get('fault', {}).get('message', 'see its log')}"


def _never_ran(server: Document) -> bool:
    return server["status"] == "ERROR" and not server.get("OS-SRV-USG:launched_at")


class Restore:
    """Brings servers back for good."""

    def __init__(self, builder: Builder) -> None:
        self._builder, self._cloud, self._key_pairs = builder, builder.cloud, KeyPairs(builder.cloud)
        self._locks: dict[str, threading.Lock] = defaultdict(threading.Lock)
        self._doubled: set[str] = set()

    def jobs(self, items: list[Item]) -> list[Job]:
        """Also removes the temporary key pairs of a killed run. Raises ServerError."""
        self._key_pairs.remove_leftovers()
        return [Job(item.outcome, partial(self._restore, item)) for item in items]

    def _restore(self, item: Item) -> None:
        creator, group = Creator(self._cloud, item.series.project, item.match.target), item.match.server_group
        if item.outcome.result == EXISTS:
            return self._assign_floating_ips(item, creator)
        # Nova's scheduler can't keep a group's policy for servers that it places at the same time. And a shared
        # volume must be created once.
        shared = {group or "", *(volume.old.id for volume in item.volumes)} - {""}
        with ExitStack() as stack:
            for key in sorted(shared):
                stack.enter_context(self._locks[f"{item.series.project} {key}"])
            try:
                server = self._build(item, creator)
            except ServerError:
                if item.series.server not in self._doubled:
                    raise
                # Two builds have competed for the ports, and the delete of one detaches them from both.
                self._remove_unfinished(item)
                server = self._build(item, creator)
        creator.remove_free([new for _, new in item.match.wiring.ports if new.origin])
        return self._finish(item, server, creator)

    def _build(self, item: Item, creator: Creator) -> Document:
        found = self._tagged(item)
        for failed in [one for one in found if _never_ran(one) and UNFINISHED in one["tags"]]:
            self._builder.remove(failed["id"])
            found.remove(failed)
        if not found:
            self._create(item, creator)
        ports = [new for _, new in item.match.wiring.ports]
        for port in ports:
            if port.id in item.match.wiring.temporary:
                creator.remove_temporary_address(port)
        server = self._settled(item)
        if ports and len(self._cloud.in_neutron("ports", device_id=server["id"], fields="id")) < len(ports):
            raise ServerError(f"its server {server['id']} lacks a port: delete it, and repeat the command")
        return server

    def _settled(self, item: Item) -> Document:
        for _ in poll(self._builder.timeout_s):
            server = self._only_one(item)
            item.outcome.new_server = server["id"]
            if server["status"] == "ERROR":
                raise ServerError(_fault(server))
            if server["status"] != "BUILD" and not server[TASK]:
                return server
        raise ServerError("Nova has not built it within --timeout; it goes on, and a repetition waits for it")

    def _finish(self, item: Item, server: Document, creator: Creator) -> None:
        cloud, outcome, path = self._cloud, item.outcome, f"servers/{server['id']}"
        is_unfinished = UNFINISHED in server["tags"]
        is_stopped = is_unfinished and item.description and item.description.stopped
        if is_stopped and server["status"] == "ACTIVE":
            try:
                cloud.ask(NOVA, "POST", f"{path}/action", {"os-stop": None})
            except Refused as error:
                if error.status != 409:  # another run's request was faster
                    raise
            if self._settled(item)["status"] == "ACTIVE":
                raise ServerError("it runs, but Nova could not stop it as it was before")
        if is_unfinished and item.details and item.details.lock is not None and not server["locked"]:
            lock = {"locked_reason": item.details.lock} if item.details.lock and cloud.has_nova("2.73") else None
            cloud.ask(
                NOVA, "POST", f"{path}/action", {"lock": lock}, self._builder.token(item), version=cloud.nova_version
            )
        if is_unfinished:
            self._builder.volumes(item.series.project).finish(item.volumes, [row["id"] for row in server[VOLUMES]])
        cloud.find(NOVA, f"{path}/tags/{UNFINISHED}", "DELETE")
        self._assign_floating_ips(item, creator)
        if (image := image_of(cloud, server)) != item.backup.id:
            outcome.backup, outcome.age_s, outcome.volumes = image, None, []
            outcome.notes.append("an earlier run has built it from another backup")
        outcome.end(RESTORED, "stopped, as it was" if is_stopped else "")

    @staticmethod
    def _assign_floating_ips(item: Item, creator: Creator) -> None:
        for row, (_, floating) in zip(item.outcome.floating_ips, item.match.wiring.floating, strict=True):
            try:
                row["new"] = creator.floating_ip(floating)
            except ServerError as error:
                raise ServerError(f"it is restored, but has no floating IP for {row['old']}: {error}") from None

    def _remove_unfinished(self, item: Item) -> None:
        for server in self._tagged(item):
            if UNFINISHED in server["tags"] and server["user_id"] == self._cloud.user:
                self._builder.remove(server["id"])

    def _tagged(self, item: Item) -> list[Document]:
        return list(self._cloud.servers(tenant_id=item.series.project, tags=RESTORED_FROM + item.series.server))

    def _create(self, item: Item, creator: Creator) -> None:
        description, match = item.description, item.match
        own = [RESTORED_FROM + item.series.server, UNFINISHED, *(RESTORED_FROM + old for old in item.ancestors)]
        tags = list(
            dict.fromkeys(own + [tag for tag in (description.tags if description else ()) if not is_own_tag(tag)])
        )
        if tags[_TAGS_MAX:]:
            item.outcome.notes.append(f"it has no room for its tags {', '.join(tags[_TAGS_MAX:])}")
        fields: Document = {"name": item.outcome.name, "tags": tags[:_TAGS_MAX]}
        fields["metadata"] = description.metadata if description else {}
        optional = {"hostname": match.hostname, "description": item.details and item.details.description}
        fields |= {name: value for name, value in optional.items() if value}
        ports, temporary = [new for _, new in match.wiring.ports], match.wiring.temporary
        disks = self._builder.volumes(item.series.project).restore(item.volumes, item.outcome.notes)
        try:
            fields["networks"] = [{"port": creator.port(port, temporary.get(port.id))} for port in ports] or "none"
            with ExitStack() as stack:
                if match.key_pair:
                    holding = self._key_pairs.holding(match.key_pair, partial(self._remove_unfinished, item))
                    fields["key_name"] = stack.enter_context(holding)
                    if fields["key_name"] != match.key_pair.name:
                        item.outcome.notes.append(f"its key pair is named {fields['key_name']}")
                self._builder.create(item, fields, disks, match.server_group)
        except Refused as error:
            # The request may have had its effect. Or that of a killed run has taken its ports or quota meanwhile.
            if not any(self._tagged(item) for _ in poll(0 if error.is_definite else _EFFECT_MAX_S)):
                with suppress(Refused):
                    creator.remove_free([port for port in ports if port.id.startswith(NEW)])
                raise

    def _only_one(self, item: Item) -> Document:
        """Nova has no idempotency key, so a request of a killed or a concurrent run may arrive after this run has
        looked. All runs keep the same server, and delete the others that their user has just made."""
        found = sorted(
            self._tagged(item),
            key=lambda one: (UNFINISHED in one["tags"], one["status"] == "ERROR", one["created"], one["id"]),
        )
        if not found:
            raise ServerError("its new server was deleted meanwhile")
        for double in found[1:]:
            if UNFINISHED in double["tags"] and double["user_id"] == self._cloud.user:
                self._doubled.add(item.series.server)
                self._builder.remove(double["id"])
        return found[0]


class Drill:
    """Boots servers without a network, removes them, and records the results. A guest has booted when its console
    matches `expected`."""

    def __init__(self, builder: Builder, expected: re.Pattern[str]) -> None:
        self._builder, self._cloud, self._expected = builder, builder.cloud, expected

    def jobs(self, items: list[Item], count: int) -> list[Job]:
        return [Job(item.outcome, partial(self._drill, item)) for item in random.sample(items, min(count, len(items)))]

    def leftovers(self) -> list[Job]:
        """A job for each server that an earlier drill of this user has left."""
        cloud, jobs = self._cloud, []
        for server in cloud.servers(tags=DRILL):
            if is_drill(server) and server["user_id"] == cloud.user:
                outcome = Outcome(server["id"], server["name"], cloud.name_of(server["tenant_id"]))
                jobs.append(Job(outcome, partial(self._remove_leftover, self._builder.remove, outcome)))
        return jobs

    def leftover_volumes(self) -> list[Job]:
        """The same for volumes, once those servers are gone."""
        jobs = []
        for volume in drilled_volumes(self._cloud):
            project = volume["os-vol-tenant-attr:tenant_id"]
            outcome = Outcome(volume["id"], f"volume {volume['name']}", self._cloud.name_of(project))
            jobs.append(Job(outcome, partial(self._remove_leftover, self._builder.volumes(project).remove, outcome)))
        return jobs

    @staticmethod
    def _remove_leftover(remove: Callable[[str], None], outcome: Outcome) -> None:
        remove(outcome.server)
        outcome.end(REMOVED, "an earlier drill has left it")

    def _boot(self, item: Item, problems: list[str]) -> str | None:
        """As `_failure`, with a new server and new volumes. What can't be removed afterwards goes into `problems`."""
        name, creator = f"{DRILL}-{item.series.server}", self._builder.volumes(item.series.project)

        def clean_up(kind: str, remove: Callable[[str], None], key: str) -> None:
            try:
                remove(key)
            except ServerError as error:
                problems.append(f"its {kind} {key} is left: {error}")

        with ExitStack() as stack:
            try:
                disks = creator.for_drill(
                    item.volumes, name, lambda key: stack.callback(clean_up, "volume", creator.remove, key)
                )
                server_id = self._builder.create(item, {"name": name, "tags": [DRILL]}, disks)
            except Unreadable as error:
                return str(error)
            except ServerError as error:
                raise ServerError(f"it could not be tried: {error}") from None
            stack.callback(clean_up, "server", self._builder.remove, server_id)
            return self._failure(server_id)

    def _drill(self, item: Item) -> None:
        outcome, problems = item.outcome, list[str]()
        failure = self._boot(item, problems)
        try:
            self._cloud.ask(GATEWAY, "POST", "zonegw/v1/drills", {"backup": item.backup.id, "failure": failure})
        except Refused as error:
            problems.append(f"the result is not recorded: {error}")
        if failure or problems:
            return outcome.end(FAILED, "; ".join([failure or "it has booted", *problems]))
        return outcome.end(PASSED, "" if self._expected.pattern else "Nova has started it; its console was not read")

    def _failure(self, server_id: str) -> str | None:
        """Why the backup does not boot. Raises ServerError if the drill says nothing about the backup."""
        server = self._built(server_id)
        if server["status"] == "ERROR":
            if "No valid host" in _fault(server):
                raise ServerError(f"it could not be tried: {_fault(server)}")
            return " ".join(_fault(server).split())
        if not self._expected.pattern:
            return None if server["status"] == "ACTIVE" else f"it is {server['status']}"
        refusal, request = None, {"os-getConsoleOutput": {"length": _CONSOLE_LINES}}
        for _ in poll(self._builder.timeout_s):
            try:
                console, refusal = self._cloud.ask(NOVA, "POST", f"servers/{server_id}/action", request)["output"], None
            except Refused as error:
                console, refusal = "", error
                if error.status == 404:
                    break
            if not refusal and self._expected.search(console):
                return None
        if refusal:
            raise ServerError(f"it could not be tried: its console can't be read: {refusal}")
        return f"its console has not shown {self._expected.pattern!r} within {self._builder.timeout_s} s"

    def _built(self, server_id: str) -> Document:
        for _ in poll(self._builder.timeout_s):
            if (server := self._cloud.server(server_id)) is None:
                raise ServerError("it could not be tried: its server was deleted meanwhile")
            if server["status"] != "BUILD":
                return server
        raise ServerError("it could not be tried: Nova has not built it within --timeout")
