"""The drill: boots backups without a network, deletes the servers again, and records the results at the gateway."""

import re
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from zonegw.servers.adapters.nova_records import NewServer, Server
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import FAILED, Job, Outcome, poll
from zonegw.servers.model.description import DRILL
from zonegw.servers.restore.builder import Builder, BuildState, build_state, lacks_capacity
from zonegw.servers.restore.server_plan import ServerPlan
from zonegw.servers.restore.volumes import UnreadableBackup, list_drill_volumes

PASSED = "passed"
REMOVED = "removed"
_CONSOLE_LINES = 2000


class Drill:
    """Tests whether backups boot. A guest has booted when its console matches `expected`.

    With an empty pattern, Nova's status ACTIVE is enough.
    """

    def __init__(self, builder: Builder, expected: re.Pattern[str]) -> None:
        self._builder = builder
        self._cloud = builder.cloud
        self._expected = expected

    def jobs(self, plans: list[ServerPlan]) -> list[Job]:
        return [Job(plan.outcome, partial(self._drill, plan)) for plan in plans]

    def server_cleanup_jobs(self) -> list[Job]:
        """Return jobs that delete the servers of this user's earlier drills."""
        return [
            self._cleanup_job(server.id, server.name, server.project, self._builder.delete)
            for server in self._cloud.nova.list_servers(tags=DRILL)
            if server.is_drill and server.user_id == self._cloud.user
        ]

    def volume_cleanup_jobs(self) -> list[Job]:
        """Return jobs that delete the volumes of this user's earlier drills. Their servers must be deleted first."""
        jobs = []
        for volume in list_drill_volumes(self._cloud):
            delete = self._builder.volumes(volume.project).delete
            jobs.append(self._cleanup_job(volume.id, f"volume {volume.name}", volume.project, delete))
        return jobs

    def _cleanup_job(self, resource_id: str, name: str, project: str, delete: Callable[[str], None]) -> Job:
        outcome = Outcome(resource_id, name, self._cloud.keystone.project_name(project))

        def run() -> None:
            delete(resource_id)
            outcome.end(REMOVED, "an earlier drill has left it")

        return Job(outcome, run)

    def _drill(self, plan: ServerPlan) -> None:
        problems: list[str] = []
        try:
            failure = self._try_boot(plan, problems)
        except UnreadableBackup as error:
            failure = str(error)
        except ServerError as error:
            raise ServerError("; ".join([f"it could not be tried: {error}", *problems])) from error
        try:
            self._cloud.gateway.record_drill(plan.backup.id, failure)
        except Refused as error:
            problems.append(f"the result is not recorded: {error}")
        if failure or problems:
            plan.outcome.end(FAILED, "; ".join([failure or "it has booted", *problems]))
        else:
            plan.outcome.end(PASSED, "" if self._expected.pattern else "Nova has started it; its console was not read")

    def _try_boot(self, plan: ServerPlan, problems: list[str]) -> str | None:
        """Boot a temporary server from the plan's backups, and return why it has failed, or None if it has booted.

        Failed deletes are added to `problems`. Raises UnreadableBackup, or another ServerError if the attempt shows
        nothing about the backup.
        """
        name = f"{DRILL}-{plan.series.server}"
        volumes = self._builder.volumes(plan.project)

        def clean_up(kind: str, delete: Callable[[str], None], resource_id: str) -> None:
            try:
                delete(resource_id)
            except ServerError as error:
                problems.append(f"its {kind} {resource_id} is left: {error}")

        with ExitStack() as stack:
            devices = volumes.create_for_drill(
                plan.volumes,
                name,
                plan.outcome.notes,
                lambda volume_id: stack.callback(clean_up, "volume", volumes.delete, volume_id),
            )
            server_id = self._builder.create(plan, NewServer(name, [DRILL], block_devices=devices))
            stack.callback(clean_up, "server", self._builder.delete, server_id)
            return self._check_boot(self._await_build(server_id))

    def _await_build(self, server_id: str) -> Server:
        for _ in poll(self._builder.timeout_s):
            server = self._cloud.nova.find_server(server_id)
            if server is None:
                raise ServerError("its server was deleted meanwhile")
            if build_state(server) is not BuildState.BUILDING:
                return server
        assert server is not None
        raise ServerError(self._builder.explain_timeout(server))

    def _check_boot(self, server: Server) -> str | None:
        """Return why the server doesn't boot, or None if it does. Raises ServerError if the cloud is the cause."""
        if server.status == "ERROR":
            reason = self._builder.explain_error(server)
            if lacks_capacity(server):
                raise ServerError(reason)
            return reason
        if not self._expected.pattern:
            return None if server.status == "ACTIVE" else f"it is {server.status}"
        if self._await_console(server.id):
            return None
        return f"its console has not shown {self._expected.pattern!r} within {self._builder.timeout_s} s"

    def _await_console(self, server_id: str) -> bool:
        """Return whether the console shows the expected text in time. Raises ServerError if it stays unreadable."""
        refusal = None
        for _ in poll(self._builder.timeout_s):
            try:
                if self._expected.search(self._cloud.nova.read_console(server_id, _CONSOLE_LINES)):
                    return True
                refusal = None
            except Refused as error:
                refusal = error
                if error.status == 404:
                    break
        if refusal:
            raise ServerError(f"its console can't be read: {refusal}")
        return False
