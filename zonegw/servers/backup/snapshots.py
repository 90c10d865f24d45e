"""Takes the snapshots of one server's volumes together.

Nova quiesces a guest only in `createImage` of a server that boots from a volume. That action snapshots all volumes with
the caller's token, and lists them in an empty image. The list is also the only place where Nova shows their buses.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from raftreg.model import server_disks
from zonegw.servers.backup.attached_volumes import Changed
from zonegw.servers.backup.temporaries import Temporaries
from zonegw.servers.cloud import CINDER, GATEWAY, NOVA, Cloud, Document
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.model.volumes import Volume
from zonegw.servers.volumes import cinder

_AGENT, _REQUIRED = "hw_qemu_guest_agent", "os_require_quiesce"
# The connections that a session keeps to one service.
_REQUESTS_MAX = 10


def _is_set(properties: Mapping[str, str], name: str) -> bool:
    return properties.get(name, "").strip().lower() in ("1", "t", "true", "on", "y", "yes")


def is_for_nova(volumes: Sequence[Volume]) -> bool:
    """Nova also snapshots the volumes that are not saved, which only a guest that it can quiesce is worth."""
    root = volumes[0]
    return root.is_root and (_is_set(root.image_metadata, _AGENT) or not any(volume.omitted for volume in volumes))


class Snapshots:
    """Those of one attempt, which all have its `name`. `waiting()` paces a loop, and raises when the time is over.

    `ids` has the snapshots by volume. Methods raise ServerError.
    """

    def __init__(
        self, cloud: Cloud, temporaries: Temporaries, name: str, waiting: Callable[[], Iterator[None]]
    ) -> None:
        self._cloud, self._temporaries, self._name, self._waiting = cloud, temporaries, name, waiting
        self.ids: dict[str, str] = {}
        self.is_quiesced = False
        self.notes: list[str] = []

    def take(self, server: Document, volumes: Sequence[Volume], *, by_nova: bool) -> None:
        """Wait until the saved volumes have their snapshots. What Nova shows of the devices goes into `volumes`."""
        saved = [volume for volume in volumes if not volume.omitted]
        refusal = self._ask_nova(server, volumes) if by_nova else None
        if refusal or not by_nova:
            with ThreadPoolExecutor(_REQUESTS_MAX) as pool:
                self.ids = dict(zip((volume.id for volume in saved), pool.map(self._ask_cinder, saved), strict=True))
        # Only now, since Cinder gives the better reason if the volumes or the quota were the cause.
        if refusal and _is_set(volumes[0].image_metadata, _REQUIRED):
            raise ServerError(f"it has {_REQUIRED}, and Nova could not quiesce it: {refusal}")
        if refusal and _is_set(volumes[0].image_metadata, _AGENT):
            self.notes.append(f"it was not quiesced: {refusal}")
        self._wait(server, saved)
        if by_nova:
            self._remove_others()

    def _ask_nova(self, server: Document, volumes: Sequence[Volume]) -> Refused | None:
        cloud = self._cloud
        # The image inherits properties that the tenant has chosen, and an administrator's token creates it.
        metadata = server_disks.DEFAULTS | server_disks.TEMPORARY | {"owner": cloud.project}
        request = {"createImage": {"name": self._name, "metadata": metadata}}
        try:
            image_id = cloud.ask(NOVA, "POST", f"servers/{server['id']}/action", request)["image_id"]
        except Refused as error:
            self._remove_others()
            return error
        image = cloud.ask(GATEWAY, "GET", f"v2/images/{image_id}")
        sources = {part.shown["id"]: part.shown["volume_id"] for part in self._temporaries.listed("snapshot")}
        devices = {sources.get(row.get("snapshot_id")): row for row in json.loads(image["block_device_mapping"])}
        for volume in volumes:
            if (device := devices.get(volume.id)) is None:
                raise Changed(f"its {volume.title} was detached during its snapshots")
            volume.bus, volume.device_type = device["disk_bus"] or volume.bus, device["device_type"] or "disk"
            if not volume.is_root:
                volume.boot_index = device["boot_index"] or -1
            if not volume.omitted:
                self.ids[volume.id] = device["snapshot_id"]
        # Without the property, Nova ignores a failure to quiesce, and does not report it.
        self.is_quiesced = server["status"] == "ACTIVE" and _is_set(image, _REQUIRED)
        return None

    def _ask_cinder(self, volume: Volume) -> str:
        request = {"snapshot": {"volume_id": volume.id, "name": self._name, "force": True}}
        try:
            return str(self._cloud.ask(CINDER, "POST", "snapshots", request)["snapshot"]["id"])
        except Refused as error:
            if error.status in (400, 404):  # such as while it is attached, detached or extended
                raise Changed(f"its {volume.title} gets no snapshot: {error}") from None
            raise

    def _wait(self, server: Document, saved: Sequence[Volume]) -> None:
        for _ in self._waiting():
            found = [part for part in self._temporaries.listed("snapshot") if part.server == server["id"]]
            if self._temporaries.in_use(found) - {self._name}:
                raise Changed("another run backs it up at the same time")
            states = {part.shown["id"]: part.shown["status"] for part in found}
            for volume in saved:
                if states.get(snapshot := self.ids[volume.id]) not in ("creating", "available"):
                    why = cinder.last_error(self._cloud, snapshot)
                    raise ServerError(f"the snapshot of its {volume.title} has failed: {why}")
            if "creating" not in states.values():
                return

    def _remove_others(self) -> None:
        self._temporaries.remove_own(
            lambda part: part.name == self._name and part.shown["id"] not in self.ids.values(), self._waiting()
        )
