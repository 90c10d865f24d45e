"""The adapter for Cinder, and the arithmetic of its quotas."""

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Literal

import msgspec

from zonegw.openstack_client.service import Service, Token
from zonegw.servers.adapters.cinder_records import (
    CinderVolume,
    ListedAttachment,
    Message,
    NewVolume,
    Pool,
    QuotaUsage,
    Snapshot,
    TypeAccess,
    VolumeService,
    VolumeType,
)
from zonegw.servers.adapters.client import Client, Fields, ignoring
from zonegw.servers.errors import Refused

# The microversion of Queens, which has multiattach volumes.
CINDER = Service("Cinder", "block-storage", "volume 3.50")
# The microversion of 2024.1. Earlier releases can leave old data where an image has zeros (bug 2045431).
_REIMAGE_VERSION = "volume 3.71"
_KEY_ID_VERSION = "volume 3.64"

Kind = Literal["volume", "snapshot"]
Quota = Counter[tuple[str, str]]
"""Amounts of quota, by the names of the service and of the quota."""


def quota_for(kind: Kind, size_gib: int, volume_type: str) -> Quota:
    """Return the quota that one volume or snapshot uses."""
    amounts = {f"{kind}s": 1, "gigabytes": size_gib}
    amounts |= {f"{name}_{volume_type}": amount for name, amount in amounts.items()}
    return Counter({(CINDER.name, name): amount for name, amount in amounts.items()})


def fits(needs: Quota, free: Quota) -> bool:
    """Return whether the free quota covers `needs`. A quota that `free` lacks has no limit."""
    return all(needs[key] <= free[key] for key in needs.keys() & free.keys())


class Cinder:
    """The volumes and snapshots of the zone. `exists` is whether the service catalogue has Cinder."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.exists = bool(client.url)
        self._request_ids: dict[str, str | None] = {}
        """The request with which this command has last created or uploaded each volume or snapshot."""

    def check_access(self, token: Token) -> None:
        """Send a read request with the token, and raise Refused if it fails."""
        self._client.get("volumes", query={"limit": 1}, token=token)

    def now_s(self) -> float:
        """Return the time by Cinder's clock, which dates its volumes and snapshots."""
        return self._client.now_s()

    # Backends.

    def list_volume_services(self) -> list[VolumeService]:
        # From microversion 3.49 on, this request would wait for the scheduler.
        response = self._client.get("os-services", query={"binary": "cinder-volume"}, version="volume 3.48")
        return response.read(list[VolumeService], "services")

    def list_pools(self) -> list[Pool]:
        return self._client.get("scheduler-stats/get_pools", query={"detail": "true"}).read(list[Pool], "pools")

    # Volumes.

    def get_volume(self, volume_id: str) -> CinderVolume:
        return self._client.get(f"volumes/{volume_id}").read(CinderVolume, "volume")

    def find_volume(self, volume_id: str) -> CinderVolume | None:
        return self._client.find(CinderVolume, f"volumes/{volume_id}", "volume")

    def list_volumes(self, **filters: str) -> list[CinderVolume]:
        """Return the volumes of all projects that match the filters."""
        query = {"all_tenants": 1, **filters}
        return self._client.list_all(list[CinderVolume], "volumes/detail", "volumes", query=query)

    def list_own_volumes(self) -> list[CinderVolume]:
        """Return the volumes of the operator's project."""
        return self._client.list_all(list[CinderVolume], "volumes/detail", "volumes")

    def clone_snapshot(self, snapshot_id: str, size_gib: int, name: str) -> str:
        """Begin to create a volume from the snapshot, and return its ID."""
        return self._create("volume", {"snapshot_id": snapshot_id, "size": size_gib, "name": name})

    def upload_volume(self, volume_id: str, image_name: str, disk_format: str) -> str:
        """Begin to upload the volume as a private image, and return the image's ID."""
        action = "os-volume_upload_image"
        image = {
            "image_name": image_name,
            "disk_format": disk_format,
            "container_format": "bare",
            "visibility": "private",
        }
        response = self._client.request("POST", f"volumes/{volume_id}/action", {action: image})
        self._request_ids[volume_id] = response.headers.get("X-OpenStack-Request-ID")
        return response.read(str, action, "image_id")

    def set_image_metadata(self, volume_id: str, metadata: Mapping[str, str], token: Token | None = None) -> None:
        self._run_action(volume_id, "os-set_image_metadata", {"metadata": metadata}, token)

    def unset_image_metadata(self, volume_id: str, key: str, token: Token | None = None) -> None:
        with ignoring(404):
            self._run_action(volume_id, "os-unset_image_metadata", {"key": key}, token)

    def _run_action(self, volume_id: str, action: str, arguments: Fields, token: Token | None) -> None:
        """Run an idempotent action on the volume."""
        self._client.request("POST", f"volumes/{volume_id}/action", {action: arguments}, token=token, retry=True)

    # Restoring volumes.

    def create_volume(self, volume: NewVolume, token: Token | None) -> str:
        """Begin to create a volume in the token's project, or else in the operator's, and return its ID."""
        return self._create("volume", msgspec.to_builtins(volume), token)

    def list_incomplete_volumes(self) -> list[CinderVolume]:
        """Return the volumes of all projects that Cinder is still creating. A volume may appear twice."""
        # In the order of a volume's life, so that it is not missed if its status changes between the requests.
        return self.list_volumes(status="creating") + self.list_volumes(status="downloading")

    def list_cached_copies(self, volume: CinderVolume) -> list[CinderVolume]:
        """Return the clones of a new volume that Cinder's image-volume cache keeps in its internal project."""
        namesakes = self.list_volumes(name=f"image-{volume.image_id}")
        return [clone for clone in namesakes if clone.source_volid == volume.id and clone.project != volume.project]

    def clear_bootable(self, volume_id: str, token: Token) -> None:
        self._run_action(volume_id, "os-set_bootable", {"bootable": False}, token)

    def set_read_only(self, volume_id: str, token: Token) -> None:
        self._run_action(volume_id, "os-update_readonly_flag", {"readonly": True}, token)

    def delete_metadata(self, volume_id: str, key: str, token: Token) -> None:
        self._client.delete(f"volumes/{volume_id}/metadata/{key}", token=token)

    def list_reservations(self, volume_id: str, token: Token) -> list[ListedAttachment]:
        """Return the volume's attachments that are reserved for a server, but not connected."""
        response = self._client.get("attachments", query={"volume_id": volume_id}, token=token)
        attachments = response.read(list[ListedAttachment], "attachments")
        return [entry for entry in attachments if entry.volume_id == volume_id and entry.status == "reserved"]

    def delete_attachment(self, attachment_id: str, token: Token) -> None:
        self._client.delete(f"attachments/{attachment_id}", token=token)

    # Rolling back volumes.

    def can_reimage(self) -> bool:
        with ignoring(406):
            self._client.get("volumes", query={"limit": 1}, version=_REIMAGE_VERSION)
            return True
        return False

    def reimage(self, volume_id: str, image_id: str, token: Token | None) -> None:
        """Begin to overwrite a volume that is detached, or reserved for a shelved server."""
        body = {"os-reimage": {"image_id": image_id, "reimage_reserved": True}}
        self._client.request("POST", f"volumes/{volume_id}/action", body, token=token, version=_REIMAGE_VERSION)

    def set_metadata(self, volume_id: str, metadata: Mapping[str, str], token: Token | None) -> None:
        self._client.request("POST", f"volumes/{volume_id}/metadata", {"metadata": metadata}, token=token, retry=True)

    def find_key_id(self, volume_id: str) -> str | None:
        """Return the ID of an encrypted volume's key in the key manager, or None if Cinder shows none."""
        with ignoring(406):
            response = self._client.get(f"volumes/{volume_id}", version=_KEY_ID_VERSION)
            return response.read(CinderVolume, "volume").encryption_key_id
        return None

    def list_snapshots_of(self, volume_id: str) -> list[Snapshot]:
        query = {"all_tenants": 1, "volume_id": volume_id}
        return self._client.list_all(list[Snapshot], "snapshots/detail", "snapshots", query=query)

    # Volume types.

    def list_usable_types(self, project: str) -> list[VolumeType]:
        """Return the public volume types, and the private types to which the project has access."""

        def has_access(type_id: str) -> bool:
            response = self._client.get(f"types/{type_id}/os-volume-type-access")
            return TypeAccess(project) in response.read(list[TypeAccess], "volume_type_access")

        types = self._client.get("types", query={"is_public": "None"}).read(list[VolumeType], "volume_types")
        return [volume_type for volume_type in types if volume_type.is_public or has_access(volume_type.id)]

    # Snapshots.

    def list_own_snapshots(self) -> list[Snapshot]:
        """Return the snapshots of the operator's project."""
        return self._client.list_all(list[Snapshot], "snapshots/detail", "snapshots")

    def create_snapshot(self, volume_id: str, name: str) -> str:
        """Begin a snapshot of the volume, which may be attached, and return its ID."""
        return self._create("snapshot", {"volume_id": volume_id, "name": name, "force": True})

    def set_snapshot_metadata(self, snapshot_id: str, metadata: Mapping[str, str]) -> None:
        self._client.request("POST", f"snapshots/{snapshot_id}/metadata", {"metadata": metadata})

    # Volumes and snapshots alike.

    def _create(self, kind: Kind, fields: Fields, token: Token | None = None) -> str:
        response = self._client.request("POST", f"{kind}s", {kind: fields}, token=token)
        resource_id = response.read(str, kind, "id")
        self._request_ids[resource_id] = response.headers.get("X-OpenStack-Request-ID")
        return resource_id

    def delete(self, kind: Kind, resource_id: str, token: Token | None = None) -> None:
        self._client.delete(f"{kind}s/{resource_id}", token=token)

    def force_delete(self, kind: Kind, resource_id: str) -> None:
        """Begin to delete a volume or snapshot, whatever its status is."""
        self._client.request("POST", f"{kind}s/{resource_id}/action", {"os-force_delete": {}})

    def reset_status(self, kind: Kind, resource_id: str, status: str) -> None:
        """Overwrite the status in Cinder's database. A running operation continues."""
        body = {"os-reset_status": {"status": status}}
        self._client.request("POST", f"{kind}s/{resource_id}/action", body, retry=True)

    def list_messages(self, resource_id: str, token: Token | None = None) -> list[Message]:
        """Return Cinder's messages about a volume or snapshot, newest first; none if they can't be read."""
        with suppress(Refused):
            response = self._client.get("messages", query={"resource_uuid": resource_id}, token=token)
            return response.read(list[Message], "messages")
        return []

    def explain_failure(self, resource_id: str, token: Token | None = None) -> str:
        """Return what Cinder shows about the last failure of a volume or snapshot, and where to read more."""
        message = next(iter(self.list_messages(resource_id, token)), Message())
        request_id = message.request_id or self._request_ids.get(resource_id)
        advice = f"see the log of cinder-volume for {request_id or resource_id}"
        return f"{message.user_message.rstrip('.')}; {advice}" if message.user_message else advice

    # Projects.

    def free_quota(self, project: str) -> Quota:
        """Return the project's unused quota. Quotas without a limit are left out."""
        response = self._client.get(f"os-quota-sets/{project}", query={"usage": "true"})
        free: Quota = Counter()
        for name, usage in response.read(dict[str, QuotaUsage | str], "quota_set").items():
            if isinstance(usage, QuotaUsage) and usage.limit >= 0:
                free[CINDER.name, name] = usage.limit - usage.in_use - usage.reserved
        return free
