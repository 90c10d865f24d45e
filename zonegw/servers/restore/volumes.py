"""Creates the volumes of one server from their backups, with no more rights than a member of its project has.

A new volume has a mark in its metadata until its server is finished, so a repetition finds it. It also has the backup's
properties until just before Nova gets it. So no guest has written to a volume that has both, and a restore deletes
no other.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from raftreg.model.server_description import DESCRIBED
from zonegw.servers.cloud import CINDER, Cloud, Document
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import poll
from zonegw.servers.model import volumes as records
from zonegw.servers.model.backups import is_nova_id
from zonegw.servers.model.description import DRILL
from zonegw.servers.model.volumes import DISK_ID, SOURCE, UNFINISHED
from zonegw.servers.restore.volume_plan import Planned
from zonegw.servers.volumes import cinder

_FILLING = ("creating", "downloading")
# Nova reserves the volumes of a new server before it shows the server.
_RESERVED_MAX_S = 30


class Unreadable(ServerError):
    """Cinder has accepted a backup, and could not make a volume of it."""


def _is_unused(shown: Document) -> bool:
    is_new = shown["status"] == "available" and DESCRIBED in records.image_properties(shown)
    has_failed = shown["status"] == "error" and not shown.get("volume_image_metadata", {}).get("image_id")
    return UNFINISHED in shown["metadata"] and (is_new or has_failed or shown["status"] in _FILLING)


def surviving_originals(volumes: Sequence[Planned], existing: Sequence[Document]) -> Iterator[str]:
    """Yield a note on each volume that its server has left in this zone. The new one gets the same name."""
    for old in (volume.old for volume in volumes):
        for row in existing:
            is_related = old.disk_id in (row["id"], row["metadata"].get(DISK_ID))
            if is_related and row["metadata"].get(SOURCE) != old.id and row["status"] != "deleting":
                yield f"its former volume {row['id']} still exists here: the server gets a new one from the backup"


def drilled_volumes(cloud: Cloud) -> list[Document]:
    """Return the volumes of this user's drills, in all projects."""
    query = {"all_tenants": 1, "metadata": str({UNFINISHED: DRILL})}
    rows = cloud.each(CINDER, "volumes/detail", "volumes", **query) if cloud.has(CINDER) else ()
    own = (row for row in rows if row["user_id"] == cloud.user and row["metadata"].get(UNFINISHED) == DRILL)
    return [row for row in own if (row["name"] or "").startswith(f"{DRILL}-") and SOURCE not in row["metadata"]]


class VolumeCreator:
    """Acts in one project. Methods raise ServerError."""

    def __init__(self, cloud: Cloud, project: str, timeout_s: int, availability_zone: str | None) -> None:
        self._cloud, self._project, self._timeout_s, self._zone = cloud, project, timeout_s, availability_zone

    @property
    def _token(self) -> str:
        return self._cloud.token_in(self._project, only_member=True)

    def restore(self, volumes: Sequence[Planned], notes: list[str]) -> list[Document]:
        """Create the volumes that don't exist, and return Nova's block device mappings."""
        found, ids = self._earlier(volumes), []
        for volume in volumes:
            usable = [row for row in found if volume.is_restored_as(row, self._cloud.user) and row["status"] != "error"]
            ids.append(min(usable, key=lambda row: (_is_unused(row), row["created_at"]))["id"] if usable else "")
            sources = [row.get("volume_image_metadata", {}).get("image_id") for row in usable if row["attachments"]]
            if sources and volume.backup.id not in sources:
                notes.append(f"it gets the shared volume {ids[-1]} as another server uses it, not as in this backup")
        for row in found:
            if row["status"] == "reserved" and UNFINISHED in row["metadata"]:
                self._release(row["id"])
            if row["id"] not in ids and _is_unused(row):
                self.remove(row["id"])
            elif row["id"] not in ids and not row["attachments"]:
                notes.append(f"volume {row['id']} is left from an earlier restore: delete it if it is not needed")
        notes += surviving_originals(volumes, cinder.volumes_of(self._cloud, self._project) if volumes else [])
        for place, volume in enumerate(volumes):
            old = volume.old
            metadata = old.metadata | {DISK_ID: old.disk_id, SOURCE: old.id, UNFINISHED: volume.backup.id}
            ids[place] = ids[place] or self._create(volume, old.name, metadata)
        return self._mappings(volumes, ids)

    def finish(self, volumes: Sequence[Planned], attached: Sequence[str]) -> None:
        """Unmark the server's volumes. A killed run's request may have created another after `restore` had looked."""
        for row in self._earlier(volumes):
            if row["id"] in attached and UNFINISHED in row["metadata"]:
                self._cloud.find(CINDER, f"volumes/{row['id']}/metadata/{UNFINISHED}", "DELETE", self._token)
            elif _is_unused(row):
                self.remove(row["id"])

    def for_drill(self, volumes: Sequence[Planned], name: str, created: Callable[[str], object]) -> list[Document]:
        """As `restore`, but always with new volumes, which `drilled_volumes` finds. `created` gets each ID."""
        ids = []
        for volume in volumes:
            ids.append(self._create(volume, name, {UNFINISHED: DRILL}))
            created(ids[-1])
        return [mapping | {"delete_on_termination": False} for mapping in self._mappings(volumes, ids)]

    def remove(self, volume: str) -> None:
        """Delete a volume that this command has made, and wait until it is gone."""
        for _ in poll(self._timeout_s):
            if (found := self._cloud.find(CINDER, f"volumes/{volume}")) is None:
                return
            if (status := found["volume"]["status"]) in ("available", "error"):
                try:
                    self._cloud.find(CINDER, f"volumes/{volume}", "DELETE", self._token)
                except Refused:
                    if self._cloud.find(CINDER, f"volumes/{volume}") == found:  # else another request was faster
                        raise
            elif status not in (*_FILLING, "detaching", "deleting"):
                raise ServerError(f"volume {volume} can't be deleted: it is {status}")
        raise ServerError(f"Cinder has not deleted volume {volume} within --timeout")

    def _release(self, volume: str) -> None:
        """Nova keeps the reservations of a server that it has refused, and no other server can get the volume."""
        cloud = self._cloud
        for row in cloud.ask(CINDER, "GET", "attachments", None, self._token, volume_id=volume)["attachments"]:
            is_held = (row["volume_id"], row["status"]) == (volume, "reserved") and is_nova_id(row["instance"] or "")
            if is_held and not any(cloud.server(row["instance"]) for _ in poll(_RESERVED_MAX_S)):
                cloud.find(CINDER, f"attachments/{row['id']}", "DELETE", self._token)

    def _earlier(self, volumes: Sequence[Planned]) -> list[Document]:
        """Return what this user's restores have made of the volumes, from any backup."""
        sources = {volume.old.id for volume in volumes}
        rows = cinder.volumes_of(self._cloud, self._project) if volumes else []
        own = [row for row in rows if row["user_id"] == self._cloud.user and row["metadata"].get(SOURCE) in sources]
        for row in own:
            if row["status"] == "deleting":  # it still takes quota
                self.remove(row["id"])
        return [row for row in own if row["status"] != "deleting"]

    def _create(self, volume: Planned, name: str | None, metadata: dict[str, str]) -> str:
        self._cloud.gateway.grant_access(volume.backup)
        fields = {"imageRef": volume.backup.id, "size": volume.size, "name": name, "metadata": metadata}
        fields |= {"description": volume.old.description, "volume_type": volume.type}
        fields["availability_zone"] = self._availability_zone()
        request = {"volume": {key: value for key, value in fields.items() if value is not None}}
        return str(self._cloud.ask(CINDER, "POST", "volumes", request, self._token)["volume"]["id"])

    def _availability_zone(self) -> str | None:
        """Nova may refuse a volume of another availability zone. Many clouds have only one in Cinder."""
        if not (wanted := (self._zone or "").partition(":")[0]):
            return None
        zones = self._cloud.ask(CINDER, "GET", "os-availability-zone")["availabilityZoneInfo"]
        return wanted if any(zone["zoneName"] == wanted for zone in zones) else None

    def _mappings(self, volumes: Sequence[Planned], ids: Sequence[str]) -> list[Document]:
        mappings = []
        for volume, shown in zip(volumes, list(map(self._filled, volumes, ids)), strict=True):
            if _is_unused(shown):
                self._prepare(volume.old, shown)
            old = volume.old
            mapping = {"source_type": "volume", "destination_type": "volume", "uuid": shown["id"], "tag": old.tag}
            mapping |= {"boot_index": old.boot_index, "disk_bus": old.bus, "device_type": old.device_type}
            mapping["delete_on_termination"] = old.delete_on_termination
            mappings.append({key: value for key, value in mapping.items() if value is not None})
        return mappings

    def _filled(self, volume: Planned, key: str) -> Document:
        for _ in poll(self._timeout_s):
            shown: Document = self._cloud.ask(CINDER, "GET", f"volumes/{key}")["volume"]
            if shown["status"] == "error":
                why = cinder.last_error(self._cloud, key, self._token)
                with suppress(ServerError):
                    self.remove(key)
                raise Unreadable(f"Cinder could not create its {volume.old.title}: {why}")
            if shown["status"] not in _FILLING:
                return shown
        raise ServerError(f"Cinder has not created its {volume.old.title} within --timeout; it goes on")

    def _prepare(self, old: records.Volume, shown: Document) -> None:
        """Replace the backup's properties with the old image metadata, which choose firmware and devices."""
        cloud, key, token = self._cloud, shown["id"], self._token
        if old.image_metadata:
            cinder.act(cloud, key, "os-set_image_metadata", token, metadata=old.image_metadata)
        if not (old.bootable or old.is_root):
            cinder.act(cloud, key, "os-set_bootable", token, bootable=False)
        if old.read_only:
            cinder.act(cloud, key, "os-update_readonly_flag", token, readonly=True)
        inherited = records.image_properties(shown).keys() - old.image_metadata.keys()
        for name in sorted(inherited, key=lambda name: (name == DESCRIBED, name)):
            cinder.unset_image_metadata(cloud, key, name, token)
