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
        if self.await_settled(volume):
            self._server.request(partial(self._nova.detach_volume, self._server.id, volume.id))
            if self.await_settled(volume):
                raise self._failure(volume, "detach")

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
