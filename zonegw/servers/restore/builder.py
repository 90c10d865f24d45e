"""Creates and deletes servers, for both the restore and the drill."""

from dataclasses import dataclass
from enum import Enum, auto

from msgspec.structs import replace

from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import BlockDevice, NewServer, Server
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.restore.server_plan import ServerPlan
from zonegw.servers.restore.volumes import VolumeCreator

_DELETE_MAX_S = 300


class BuildState(Enum):
    """The condition of a server that a restore or drill has created."""

    BUILDING = auto()
    BUSY = auto()  # built, but with a task, such as powering off
    IDLE = auto()
    BUILD_FAILED = auto()  # its guest has never run
    BROKEN = auto()  # in ERROR after its guest has run


def build_state(server: Server) -> BuildState:
    if server.status == "ERROR":
        return BuildState.BROKEN if server.launched_at else BuildState.BUILD_FAILED
    if server.status == "BUILD":
        return BuildState.BUILDING
    return BuildState.BUSY if server.task else BuildState.IDLE


@dataclass(frozen=True)
class Builder:
    """Creates servers with only the rights of their project's members, and deletes them. Methods raise ServerError."""

    cloud: Cloud
    timeout_s: int
    availability_zone: str | None

    def create(self, plan: ServerPlan, server: NewServer) -> str:
        """Begin to build `server` with the plan's flavor, root disk and config drive, and return its ID."""
        assert plan.match.flavor, "a plan without a flavor is never ready"
        server = replace(
            server,
            flavor_id=plan.match.flavor.id,
            config_drive=bool(plan.description and plan.description.config_drive),
            availability_zone=self.availability_zone or None,
        )
        if not plan.backup.is_of_volume:
            self.cloud.gateway.grant_access(plan.backup)
            server.image_id = plan.backup.id
            if server.block_devices:
                root = BlockDevice(plan.backup.id, "image", "local", boot_index=0, delete_on_termination=True)
                server.block_devices = [root, *server.block_devices]
        return self.cloud.nova.create_server(server, self.cloud.keystone.member_token(plan.project))

    def delete(self, server_id: str) -> None:
        """Delete a server that a restore or drill has created, and wait until it is gone."""
        nova = self.cloud.nova
        nova.delete_server(server_id)
        for _ in poll(_DELETE_MAX_S):
            server = nova.find_server(server_id)
            if server is None:
                return
            if server.status == "SOFT_DELETED" and not server.task:
                nova.force_delete_server(server_id)
        raise ServerError(f"Nova does not finish the delete of server {server_id}")

    def explain_error(self, server: Server) -> str:
        """Return the reason to report for a new server that is in ERROR."""
        return f"Nova could not build it: {server.fault.message or 'see its log'}"

    def volumes(self, project: str) -> VolumeCreator:
        return VolumeCreator(self.cloud, project, self.timeout_s, self.availability_zone)
