"""The restore: builds the servers of a plan, with their volumes, ports and floating IPs.

The command has no state of its own. A new server is created with a tag that names the lost server, and has a second tag
until it is finished. So a repeated run finds what an earlier run has begun, and touches nothing else.
"""

import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

from zonegw.servers.adapters.client import ignoring
from zonegw.servers.adapters.nova_records import NewServer, Server
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import Job, poll
from zonegw.servers.model.description import RESTORED_FROM, UNFINISHED, is_own_tag
from zonegw.servers.restore.builder import Builder, BuildState, build_state
from zonegw.servers.restore.key_pairs import KeyPairs
from zonegw.servers.restore.networks.creation import Creator
from zonegw.servers.restore.networks.missing_resources import NEW
from zonegw.servers.restore.server_plan import EXISTS, ServerPlan

RESTORED = "restored"
# Nova's limit for one server.
_TAGS_MAX = 50
# How long a server may take to appear after a create request with an unknown result.
_APPEAR_MAX_S = 30


class Restore:
    """Builds the planned servers, or finishes those that an earlier run has begun."""

    def __init__(self, builder: Builder) -> None:
        self._builder = builder
        self._cloud = builder.cloud
        self._nova = builder.cloud.nova
        self._key_pairs = KeyPairs(self._nova)
        self._locks: dict[str, threading.Lock] = defaultdict(threading.Lock)
        self._duplicated: set[str] = set()
        """The IDs of the lost servers of which this run has deleted a duplicate."""
        self._floating_addresses: dict[tuple[str, str, str], str] = {}
        """The floating addresses that this run has assigned, by project and planned IDs of floating IP and port."""

    def prepare_jobs(self, plans: list[ServerPlan]) -> list[Job]:
        """Delete the temporary key pairs of a killed run, and return a job for each plan. Raises ServerError."""
        self._key_pairs.delete_leftovers()
        return [Job(plan.outcome, partial(self._restore, plan)) for plan in plans]

    def _restore(self, plan: ServerPlan) -> None:
        creator = Creator(self._cloud, plan.project, plan.match.target)
        if plan.outcome.result == EXISTS:
            self._assign_floating_ips(plan, creator)
            return
        # A shared volume must be created only once. And Nova's scheduler can't keep a group's policy for servers that
        # it places at the same time.
        shared_ids = {volume.old.id for volume in plan.volumes}
        if plan.match.server_group:
            shared_ids.add(plan.match.server_group)
        with self._locking(plan.project, shared_ids):
            try:
                server = self._build(plan, creator)
            except ServerError:
                if plan.series.server not in self._duplicated:
                    raise
                # Two builds have competed for the ports, and deleting either server detaches them from both.
                self._delete_unfinished(plan)
                server = self._build(plan, creator)
        creator.delete_free_ports([port for port in plan.new_ports if port.origin])
        self._finish(plan, server, creator)

    @contextmanager
    def _locking(self, project: str, resource_ids: Iterable[str]) -> Iterator[None]:
        """Keep this run's other jobs away from the resources. Locks are taken in sorted order, to avoid deadlock."""
        with ExitStack() as stack:
            for resource_id in sorted(resource_ids):
                stack.enter_context(self._locks[f"{project} {resource_id}"])
            yield

    def _build(self, plan: ServerPlan, creator: Creator) -> Server:
        """Create the server unless it exists, and return it once it is built. An earlier failed build is replaced."""
        exists = False
        for server in self._list_restored(plan):
            if build_state(server) is BuildState.BUILD_FAILED and UNFINISHED in server.tags:
                self._builder.delete(server.id)
            else:
                exists = True
        if not exists:
            self._create(plan, creator)
        for port in plan.new_ports:
            if port.id in plan.match.wiring.temporary:
                creator.remove_temporary_address(port)
        server = self._await_idle(plan)
        if plan.new_ports and self._cloud.neutron.count_ports(server.id) < len(plan.new_ports):
            raise ServerError(
                f"its new server {server.id} lacks a port. To build it again, delete it and repeat the command; "
                "that destroys what it has written since this restore began"
            )
        return server

    def _create(self, plan: ServerPlan, creator: Creator) -> None:
        """Create the server's volumes and ports, and then request the server from Nova."""
        match = plan.match
        notes = plan.outcome.notes
        tags = _tags_for(plan)
        if dropped := tags[_TAGS_MAX:]:
            notes.append(f"it loses its tags {', '.join(dropped)}: Nova allows only {_TAGS_MAX}")
        server = NewServer(
            plan.copy_name or plan.outcome.name, tags[:_TAGS_MAX], hostname=match.hostname, group=match.server_group
        )
        if plan.description:
            server.metadata = plan.description.metadata
        if plan.details and plan.details.description:
            server.description = plan.details.description
        server.block_devices = self._builder.volumes(plan.project).restore(plan.volumes, notes)
        try:
            server.ports = [creator.ensure_port(port, match.wiring.temporary.get(port.id)) for port in plan.new_ports]
            with ExitStack() as stack:
                if match.key_pair:
                    holding = self._key_pairs.holding(match.key_pair, partial(self._delete_unfinished, plan))
                    server.key_name = stack.enter_context(holding)
                    if server.key_name != match.key_pair.name:
                        notes.append(f"its key pair is named {server.key_name}")
                self._builder.create(plan, server)
        except Refused as error:
            # The server may exist anyway: from this request, or from a killed run's, which took its ports or quota.
            if not any(self._list_restored(plan) for _ in poll(0 if error.is_definite else _APPEAR_MAX_S)):
                with suppress(Refused):
                    creator.delete_free_ports([port for port in plan.new_ports if port.id.startswith(NEW)])
                raise

    def _await_idle(self, plan: ServerPlan) -> Server:
        """Return the plan's server once it is built and has no task. Raises ServerError if it fails."""
        for _ in poll(self._builder.timeout_s):
            server = self._delete_duplicates(plan)
            plan.outcome.new_server = server.id
            match build_state(server):
                case BuildState.IDLE:
                    return server
                case BuildState.BUILD_FAILED | BuildState.BROKEN:
                    raise ServerError(self._builder.explain_error(server))
        raise ServerError(self._builder.explain_timeout(server))

    def _finish(self, plan: ServerPlan, server: Server, creator: Creator) -> None:
        """Stop and lock a built server as it was, remove its marks, assign its floating IPs, and end its outcome."""
        outcome = plan.outcome
        reason = ""
        if UNFINISHED in server.tags:
            if plan.description and plan.description.stopped:
                self._stop(plan, server)
                reason = "stopped, as it was"
            if plan.details and plan.details.lock is not None and not server.locked:
                self._nova.lock_server(server.id, plan.details.lock, self._cloud.keystone.member_token(plan.project))
            self._builder.volumes(plan.project).finish(plan.volumes, [volume.id for volume in server.volumes])
        self._nova.delete_tag(server.id, UNFINISHED)
        self._assign_floating_ips(plan, creator)
        image = self._cloud.source_image(server)
        if image != plan.backup.id:
            outcome.backup = image
            outcome.age_s = None
            outcome.volumes = []
            outcome.notes.append("an earlier run has built it from another backup")
        outcome.end(RESTORED, reason)

    def _stop(self, plan: ServerPlan, server: Server) -> None:
        if server.status != "ACTIVE":
            return
        with ignoring(409):  # another run's request was faster
            self._nova.stop_server(server.id)
        if self._await_idle(plan).status == "ACTIVE":
            advice = self._nova.explain_failure(server, "stop")
            raise ServerError(f"it runs, but Nova could not stop it as it was before: {advice}")

    def _assign_floating_ips(self, plan: ServerPlan, creator: Creator) -> None:
        for row, (_, floating) in zip(plan.outcome.floating_ips, plan.match.wiring.floating, strict=True):
            key = plan.project, floating.id, floating.port_id
            try:
                with self._locking(plan.project, [floating.id]):  # the servers behind a virtual IP share it
                    if key not in self._floating_addresses:
                        self._floating_addresses[key] = creator.assign_floating_ip(floating)
                row["new"] = self._floating_addresses[key]
            except ServerError as error:
                raise ServerError(f"it is restored, but has no floating IP for {row['old']}: {error}") from error

    def _list_restored(self, plan: ServerPlan) -> list[Server]:
        """Return the project's servers that have the plan's tag, finished or not."""
        return self._nova.list_servers(tenant_id=plan.project, tags=plan.tag)

    def _may_delete(self, server: Server) -> bool:
        return UNFINISHED in server.tags and server.user_id == self._cloud.user

    def _delete_unfinished(self, plan: ServerPlan) -> None:
        for server in filter(self._may_delete, self._list_restored(plan)):
            self._builder.delete(server.id)

    def _delete_duplicates(self, plan: ServerPlan) -> Server:
        """Return the plan's server, and delete its unfinished duplicates that this user has created.

        Nova has no idempotency key, so the request of a killed or concurrent run may arrive after this run's check.
        All runs keep the same server.
        """
        servers = sorted(
            self._list_restored(plan),
            key=lambda server: (UNFINISHED in server.tags, server.status == "ERROR", server.created, server.id),
        )
        if not servers:
            raise ServerError("its new server was deleted meanwhile: repeat the command")
        for duplicate in filter(self._may_delete, servers[1:]):
            self._duplicated.add(plan.series.server)
            self._builder.delete(duplicate.id)
        return servers[0]


def _tags_for(plan: ServerPlan) -> list[str]:
    """Return the tags for a new server: first the restore's own, then the tenant's."""
    tags = [plan.tag, UNFINISHED, *(RESTORED_FROM + ancestor for ancestor in plan.ancestors)]
    if plan.description:
        tags += [tag for tag in plan.description.tags if not is_own_tag(tag)]
    return list(dict.fromkeys(tags))
