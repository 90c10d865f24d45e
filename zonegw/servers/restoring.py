"""`zonegw server restore`: builds the servers of a plan, for good or as a drill.

The command has no state of its own. A new server has a tag with the ID of the lost one from its first moment, and a
second tag until all is done. So a repetition finds what an earlier run has begun, and touches nothing else.
"""

import random
import re
from dataclasses import dataclass
from functools import partial

from zonegw.servers.cloud import GATEWAY, NOVA, TASK, Cloud, Document, Refused
from zonegw.servers.description import DRILL, RESTORED_FROM, UNFINISHED, is_drill, is_own_tag
from zonegw.servers.plan import Item
from zonegw.servers.work import FAILED, Job, Outcome, ServerError, looks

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

    def create(self, item: Item, fields: Document) -> str:
        """Returns the new server's ID."""
        cloud, description = self.cloud, item.description
        if item.backup.kept:
            cloud.ask(GATEWAY, "POST", f"zonegw/v1/backups/{item.backup.id}/lend")
        server = {"imageRef": item.backup.id, "flavorRef": (item.match.flavor or {})["id"], "networks": "none"} | fields
        if description and description.config_drive:
            server["config_drive"] = True
        if self.availability_zone:
            server["availability_zone"] = self.availability_zone
        return str(cloud.ask(NOVA, "POST", "servers", {"server": server}, self.token(item))["server"]["id"])

    def token(self, item: Item) -> str:
        return self.cloud.token_in(item.series.project, only_member=True)

    def remove(self, server_id: str) -> None:
        """Delete a server that this command has made, and wait until it is gone."""
        self.cloud.find(NOVA, f"servers/{server_id}", "DELETE")
        for _ in looks(_DELETE_MAX_S):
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
        self._builder, self._cloud = builder, builder.cloud

    def jobs(self, items: list[Item]) -> list[Job]:
        """Servers that ask for addresses come first, so that no other is given one of those."""
        ordered = sorted(items, key=lambda item: not all("fixed_ip" in one for one in item.match.networks))
        return [Job(item.outcome, partial(self._restore, item)) for item in ordered]

    def _restore(self, item: Item) -> None:
        outcome = item.outcome
        found = self._tagged(item)
        for failed in [one for one in found if _never_ran(one) and UNFINISHED in one["tags"]]:
            self._builder.remove(failed["id"])
            found.remove(failed)
        if not found:
            self._create(item)
        is_stopping = False
        for _ in looks(self._builder.timeout_s):
            server = self._only_one(item)
            outcome.new_server = server["id"]
            if server["status"] == "ERROR":
                raise ServerError(_fault(server))
            if server["status"] == "BUILD" or server[TASK]:
                continue
            path = f"servers/{server['id']}"
            is_due = UNFINISHED in server["tags"] and item.description and item.description.stopped
            if is_due and server["status"] == "ACTIVE":
                if is_stopping:
                    raise ServerError("it runs, but Nova could not stop it as it was before")
                is_stopping = True
                self._cloud.ask(NOVA, "POST", f"{path}/action", {"os-stop": None})
                continue
            self._cloud.find(NOVA, f"{path}/tags/{UNFINISHED}", "DELETE")
            if server["image"]["id"] != item.backup.id:
                outcome.backup, outcome.age_s = server["image"]["id"], None
                outcome.notes.append("an earlier run has built it from another backup")
            return outcome.end(RESTORED, "stopped, as it was" if is_due else "")
        raise ServerError("Nova has not built it within --timeout; it goes on, and a repetition waits for it")

    def _tagged(self, item: Item) -> list[Document]:
        return list(self._cloud.servers(tenant_id=item.series.project, tags=RESTORED_FROM + item.series.server))

    def _create(self, item: Item) -> None:
        description, match = item.description, item.match
        own = [RESTORED_FROM + item.series.server, UNFINISHED]
        tags = list(
            dict.fromkeys(own + [tag for tag in (description.tags if description else ()) if not is_own_tag(tag)])
        )
        if tags[_TAGS_MAX:]:
            item.outcome.notes.append(f"it has no room for its tags {', '.join(tags[_TAGS_MAX:])}")
        fields: Document = {"name": item.outcome.name, "tags": tags[:_TAGS_MAX], "networks": match.networks or "none"}
        fields["metadata"] = description.metadata if description else {}
        if match.groups:
            fields["security_groups"] = [{"name": group} for group in match.groups]
        try:
            self._builder.create(item, fields)
        except Refused as error:
            # The request may have had its effect. Or that of a killed run has taken its address or quota meanwhile.
            if not any(self._tagged(item) for _ in looks(0 if error.is_definite else _EFFECT_MAX_S)):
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
                jobs.append(Job(outcome, partial(self._remove_leftover, outcome)))
        return jobs

    def _remove_leftover(self, outcome: Outcome) -> None:
        self._builder.remove(outcome.server)
        outcome.end(REMOVED, "an earlier drill has left it")

    def _drill(self, item: Item) -> None:
        outcome, name = item.outcome, f"{DRILL}-{item.series.server}"
        try:
            server_id = self._builder.create(item, {"name": name, "tags": [DRILL]})
        except ServerError as error:
            raise ServerError(f"it could not be tried: {error}") from None
        problems = []
        try:
            failure = self._failure(server_id)
        finally:
            try:
                self._builder.remove(server_id)
            except ServerError as error:
                problems.append(f"its server {server_id} is left: {error}")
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
        for _ in looks(self._builder.timeout_s):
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
        for _ in looks(self._builder.timeout_s):
            if (server := self._cloud.server(server_id)) is None:
                raise ServerError("it could not be tried: its server was deleted meanwhile")
            if server["status"] != "BUILD":
                return server
        raise ServerError("it could not be tried: Nova has not built it within --timeout")
