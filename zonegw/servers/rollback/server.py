"""Runs Nova's actions on the server of a rollback, which stays locked between them.

The lock keeps tenants from starting a guest whose disks are of different days. It also stops a member's token, and an
administrator's must not be used: tenants can edit a backup to refer to other projects' images. So each request opens
the lock for a moment.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from zonegw.openstack_client.service import Token
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Action, Server
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import poll

# An action stays open forever if nova-compute has crashed during it.
_WRAP_UP_MAX_S = 60
LOCK_REASON = "an operator is rolling it back"


class LockedServer:
    """The server of a rollback. Methods raise ServerError."""

    def __init__(self, cloud: Cloud, server: Server, timeout_s: int) -> None:
        self._cloud = cloud
        self._nova = cloud.nova
        self._project = server.project
        self._timeout_s = timeout_s
        self.id = server.id

    @property
    def token(self) -> Token:
        return self._cloud.keystone.member_token(self._project)

    def read(self) -> Server:
        server = self._nova.find_server(self.id)
        if server is None:
            raise ServerError("it was deleted meanwhile")
        return server

    def read_actions(self) -> list[Action]:
        """Return the idle server's actions, newest first. A rebuild that a crash has interrupted counts as failed."""
        actions = self._nova.list_actions(self.id)
        for action in actions:
            if action.action == "rebuild" and not action.message:
                events = self._nova.list_events(self.id, action)
                if not any(event.event == "compute_rebuild_instance" and event.finish_time for event in events):
                    action.message = "interrupted"
        return actions

    def _is_wrapping_up(self) -> bool:
        """Return whether Nova still works on a rebuild or shelve. It clears the server's task before their end."""
        last = next(
            (entry for entry in self._nova.list_actions(self.id) if entry.action not in ("lock", "unlock")), None
        )
        if last is None or last.action not in ("rebuild", "shelve"):
            return False
        return any(not event.finish_time for event in self._nova.list_events(self.id, last))

    def await_idle(self) -> Server:
        """Return the server once Nova has ended its task."""
        busy_s = 0.0
        for waited_s in poll(self._timeout_s):
            is_acting = self._is_wrapping_up()
            server = self.read()
            if server.task:
                busy_s = waited_s
            elif not is_acting or waited_s - busy_s > _WRAP_UP_MAX_S:
                return server
        raise ServerError(f"Nova has not ended its task {server.task} within --timeout")

    def lock(self) -> None:
        self._nova.lock_server(self.id, LOCK_REASON)

    def request(self, send: Callable[[Token], None]) -> None:
        """Call `send` with a member's token while the server is unlocked."""
        token = self.token
        self._nova.unlock_server(self.id)
        try:
            send(token)
        finally:
            with suppress(Refused):  # the rollback notices if the guest is started
                self.lock()

    def await_action(self, action: str, *statuses: str) -> None:
        """Wait for the end of an action, and raise ServerError unless it has brought the server into a given status."""
        server = self.await_idle()
        last = next((entry for entry in self.read_actions() if entry.action == action), None)
        if server.status not in statuses or (last and last.message):
            raise ServerError(
                f"Nova could not {action} it, and it is {server.status}: {self._nova.explain_failure(server, action)}"
            )

    def stop(self) -> None:
        self._nova.stop_server(self.id)
        self.await_action("stop", "SHUTOFF")

    def unshelve(self) -> None:
        self.request(partial(self._nova.unshelve_server, self.id))
        self.await_action("unshelve", "ACTIVE")

    def release(self, status: str) -> str:
        """Hand the server back to its tenant: unlocked, and in its former `status`.

        Return its status, which differs from `status` if another client has paused or suspended it.
        """
        server = self.await_idle()
        present = server.status
        if present == "ERROR":
            self.stop()
            present = "SHUTOFF"
        if server.locked:
            self._nova.unlock_server(self.id)
        if (present, status) == ("SHUTOFF", "ACTIVE"):
            self._nova.start_server(self.id, self.token)
            self.await_action("start", "ACTIVE")
        elif (present, status) == ("ACTIVE", "SHUTOFF"):
            self.stop()
        return status if present in ("ACTIVE", "SHUTOFF") else present
