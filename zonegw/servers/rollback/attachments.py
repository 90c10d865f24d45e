"""Attaches and detaches the volumes of a rollback's server, which is stopped or shelved."""

from functools import partial

from msgspec.structs import replace

from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.model.volumes import Volume
from zonegw.servers.rollback.progress import SHELVED
from zonegw.servers.rollback.server import LockedServer

# Nova shows no task while it attaches or detaches a volume.
_ATTACHMENT_MAX_S = 300


class Attachments:
    """The volume attachments of one server. Methods wait for Nova, can be repeated, and raise ServerError."""

    def __init__(self, cloud: Cloud, server: LockedServer, timeout_s: int) -> None:
        self._cinder = cloud.cinder
        self._nova = cloud.nova
        self._server = server
        self._timeout_s = min(timeout_s, _ATTACHMENT_MAX_S)

    def list_ids(self) -> set[str]:
        return {volume.id for volume in self._server.read().volumes}

    def await_settled(self, volume: Volume) -> bool:
        """Wait until Nova and Cinder agree on whether the server has the volume, and return whether it has."""
        for _ in poll(self._timeout_s):
            record = self._cinder.get_volume(volume.id)
            server = self._server.read()
            is_listed = volume.id in {other.id for other in server.volumes}
            if server.status == SHELVED:  # Nova changes these attachments within the request
                return is_listed
            is_attached = any(attachment.server_id == server.id for attachment in record.attachments)
            is_changing = record.status in ("reserved", "attaching", "detaching")
            if not is_changing and is_attached == is_listed:
                return is_attached
        raise ServerError(
            f"its {volume.title} stays {record.status}: see `openstack server event list {self._server.id}`. After a "
            "failed rebuild, `nova-manage volume_attachment refresh` repairs that"
        )

    def detach(self, volume: Volume) -> None:
        """Detach the volume, and keep it. This is the only place where a rollback detaches one."""
        if not self.await_settled(volume):
            return
        if self._server.read().status == SHELVED:
            self._prevent_deletion(volume)
        self._server.request(partial(self._nova.detach_volume, self._server.id, volume.id))
        if self.await_settled(volume):
            raise self._failure(volume, "detach")

    def _prevent_deletion(self, volume: Volume) -> None:
        """Clear the flag with which Nova would delete the volume when it is detached from the shelved server.

        The flag is read from Nova, since a tenant can set it on a locked server.
        """
        if not self._is_deleted_on_termination(volume):
            return
        if self._nova.supports("2.85"):
            self._nova.keep_on_termination(self._server.id, volume.id, self._server.token)
        if self._is_deleted_on_termination(volume):
            raise ServerError(
                f"Nova would delete its {volume.title} if that were detached while it is shelved, and keeps the flag "
                "delete_on_termination: unlock and unshelve it"
            )

    def _is_deleted_on_termination(self, volume: Volume) -> bool:
        return any(other.id == volume.id and other.delete_on_termination for other in self._server.read().volumes)

    def attach(self, volume: Volume) -> None:
        """Attach the volume as its record describes. Nova accepts no device tag for a shelved server."""
        if self.await_settled(volume):
            return
        if self._server.read().status == SHELVED:
            volume = replace(volume, tag=None)
        self._server.request(partial(self._nova.attach_volume, self._server.id, volume))
        if not self.await_settled(volume):
            raise self._failure(volume, "attach")

    def _failure(self, volume: Volume, verb: str) -> ServerError:
        advice = self._nova.explain_failure(self._server.read(), f"{verb}_volume")
        return ServerError(f"Nova could not {verb} its {volume.title}: {advice}")
