"""Recognises the servers in an unfinished rollback. Their disks may be of different days, so a run skips them."""

from collections.abc import Iterable

from zonegw.servers.adapters.gateway import Gateway
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.model.backups import Series
from zonegw.servers.model.rollbacks import ROLLBACK_PREFIX, is_unfinished


class UnfinishedRollbacks:
    """Looks up a rollback's progress in its hold. `all_series` are the backups as they were when the run began."""

    def __init__(self, gateway: Gateway, all_series: Iterable[Series]) -> None:
        self._gateway = gateway
        self._holders = {holder for series in all_series for backup in series.backups for holder in backup.holds}

    def is_unfinished(self, server: Server) -> bool:
        """Return whether the server is in a rollback now. Raises Refused.

        A rollback locks its server, and a killed one was seen at the start, so other servers cost no request.
        """
        if not (server.locked or ROLLBACK_PREFIX + server.id in self._holders):
            return False
        # No disk changes before the saved state, which is among these images, has the progress.
        images = self._gateway.list_images(owner=server.project, instance_uuid=server.id)
        return is_unfinished(server.id, server.tags, (image.properties for image in images))
