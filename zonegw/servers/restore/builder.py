"""Creates and deletes servers, for both the restore and the drill."""

from dataclasses import dataclass
from enum import Enum, auto

from msgspec.structs import replace

from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import BlockDevice, NewServer, Server
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.restore.downloads import DownloadLimit
from zonegw.servers.restore.server_plan import ServerPlan
from zonegw.servers.restore.volumes import VolumeCreator

_DELETE_MAX_S = 300
_CAPACITY_FAULTS = "No valid host", "Insufficient compute resources", "No space left on device"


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


def lacks_capacity(server: Server) -> bool:
    """Return whether the server's fault shows that Nova had no suitable host, or no space on it."""
    return any(text in server.fault.message for text in _CAPACITY_FAULTS)


@dataclass(frozen=True)
class Builder:
    """Creates servers with only the rights of their project's members, and deletes them. Methods raise ServerError."""

    cloud: Cloud
    timeout_s: int
    availability_zone: str | None
    downloads: DownloadLimit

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
        assert server is not None
        raise ServerError(f"Nova has not deleted server {server_id} in time: {nova.explain_failure(server, 'delete')}")

    def explain_error(self, server: Server) -> str:
        """Return the reason to report for a new server that is in ERROR."""
        reason = self.cloud.nova.explain_failure(server, "create")
        fault = server.fault.message.rstrip(". ")
        if fault not in reason:
            reason = f"{fault}; {reason}"
        remedy = "Add or free compute capacity for its flavor" if lacks_capacity(server) else "Fix the cause"
        return " ".join(f"Nova could not build it: {reason}. {remedy}, and repeat the command".split())

    def explain_timeout(self, server: Server) -> str:
        """Return the reason to report for a new server that Nova is still working on."""
        advice = self.cloud.nova.explain_failure(server, "stop" if server.task == "powering-off" else "create")
        return f"Nova has not built it within --timeout: repeat the command with a longer one, or {advice}"

    def volumes(self, project: str) -> VolumeCreator:
        return VolumeCreator(self.cloud, project, self.timeout_s, self.downloads)
