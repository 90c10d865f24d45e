"""The adapter for the zone's gateway: its Images API, and its own routes for backups and restores."""

import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Literal
from urllib.parse import quote

import msgspec

from raftreg.model.findings import Lack, Result
from raftreg.model.server_description import ancestors_in
from zonegw.errors import ConfigError
from zonegw.openstack_client.service import Service, Token
from zonegw.servers.adapters.client import Client, Response, seconds_of
from zonegw.servers.errors import ServerError
from zonegw.servers.model.backups import Backup

GATEWAY = Service("the gateway", "image")
RunEvent = Literal["began", "ended"]


class BlockDevice(msgspec.Struct):
    """A disk in the list that Nova attaches to the snapshot of a volume-backed server."""

    snapshot_id: str | None = None
    disk_bus: str | None = None
    device_type: str | None = None
    boot_index: int | None = None


class Image(msgspec.Struct):
    """An image of the Images API. `properties` is its whole document, which has the free-form properties too."""

    id: str
    status: str
    created_at: str
    properties: dict[str, Any]
    name: str = ""
    owner: str | None = None
    size: int | None = None
    protected: bool = False
    disk_format: str | None = None
    checksum: str | None = None
    os_hash_algo: str | None = None
    os_hash_value: str | None = None

    @classmethod
    def from_document(cls, document: dict[str, Any]) -> "Image":
        return msgspec.convert(document | {"properties": {"owner": None, "size": None} | document}, cls)

    @property
    def created_s(self) -> float:
        return seconds_of(self.created_at)

    @property
    def block_devices(self) -> list[BlockDevice]:
        return msgspec.json.decode(self.properties.get("block_device_mapping", "[]"), type=list[BlockDevice])


class Finding(msgspec.Struct, kw_only=True):
    """A backup run's result for one server (see `raftreg.model.findings`), with the digest of the run's `selection`."""

    server: str
    project: str
    name: str
    result: Result
    reason: str = ""
    lacks: list[Lack] = []
    time: int = 0
    selection: str = ""


class Posted(msgspec.Struct):
    """The response to posted findings: the servers whose findings were refused, and why."""

    refused: list[str] = []
    refusal: str = ""


class RefusedSize(msgspec.Struct):
    """The bytes that a refused upload sent, and the size in bytes of the disk that they describe, if that is known."""

    size: int
    virtual_size: int | None = None


class OtherServer(msgspec.Struct, frozen=True):
    """A server that has backups from another zone than the listed one."""

    server: str
    zone: str = ""
    ancestors: tuple[str, ...] = ()


class DeletedPoint(msgspec.Struct):
    """A recovery point that was deleted, as a gateway remembers it. `id` is the ID of its root disk's backup.

    With it, a rollback refuses an --at that names this point, instead of choosing an older one.
    """

    id: str
    taken_us: int


class Clones(msgspec.Struct):
    """The IDs of a backup's clones in Ceph, or None if it can't be cloned. Nova may have made it inside Ceph."""

    clones: list[str] | None = None
    made_in_place: bool = False


class QuotaUsage(msgspec.Struct):
    """One quota of a project in the zone. Sizes are in MiB, and a negative `limit` means that there is none."""

    limit: int
    usage: int


class _Overview(msgspec.Struct):
    zone: str
    status: object = None


class _Page(msgspec.Struct):
    next: str | int | None = None
    elsewhere: list[OtherServer] = []
    restricted_to: list[str] | None = None


class Gateway:
    """The images, backups, findings and restore leases of the zone."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def now_s(self) -> float:
        """Return the time by the gateway's clock, which dates the images."""
        return self._client.now_s()

    def read_zone_name(self, user_name: str | None) -> str:
        """Return the gateway's zone. Raises ConfigError if this is no gateway, or the user may not operate it."""
        overview = self._client.find(_Overview, "zonegw/v1/overview")
        if overview is None:
            raise ConfigError(f"{self._client.url} is no gateway: choose a cloud whose image service is one")
        if overview.status is None:
            raise ConfigError(
                f"{user_name} is no administrator of this zone: log in as one, or see `operate_zone` in policy"
            )
        return overview.zone

    def check_access(self, token: Token) -> None:
        """Send a read request with the token, and raise Refused if it fails."""
        self._client.get("v2/images", query={"limit": 1}, token=token)

    def is_alive(self, zone: str) -> bool:
        return self._client.get(f"zonegw/v1/zones/{quote(zone, safe='')}").read(bool, "alive")

    # Images.

    def find_image(self, image_id: str) -> Image | None:
        document = self._client.find(dict[str, Any], f"v2/images/{image_id}")
        return None if document is None else Image.from_document(document)

    def list_images(self, **filters: str) -> list[Image]:
        documents = self._client.list_all(list[dict[str, Any]], "v2/images", "images", query=filters)
        return list(map(Image.from_document, documents))

    def set_properties(self, image_id: str, properties: Mapping[str, str]) -> None:
        patch = [{"op": "add", "path": f"/{name}", "value": value} for name, value in properties.items()]
        self._client.request("PATCH", f"v2/images/{image_id}", patch)

    def verify_data(self, image_id: str, token: Token, on_read: Callable[[int], None]) -> None:
        """Download an image with the token. Raises ServerError unless the data have its size, and any known hash.

        `on_read` gets the size of each chunk.
        """
        image = self.find_image(image_id)
        if image is None:
            raise ServerError(f"image {image_id} was deleted meanwhile")
        digest = hashlib.new(image.os_hash_algo or "sha256")
        size = 0
        for chunk in self._client.download(f"v2/images/{image_id}/file", token):
            digest.update(chunk)
            size += len(chunk)
            on_read(len(chunk))
        if size != image.size or image.os_hash_value not in (None, digest.hexdigest()):
            raise ServerError(f"the data of image {image_id} are corrupt or truncated: see the gateway's log")

    def read_head(self, image_id: str, size_max: int) -> bytes:
        """Return the first bytes of an image's data."""
        return b"".join(self._client.download(f"v2/images/{image_id}/file", None, size_max))

    def read_quotas(self, token: Token) -> dict[str, QuotaUsage]:
        """Return the zone's own quotas of the token's project, by their names in Glance."""
        return self._client.get("v2/info/usage", token=token).read(dict[str, QuotaUsage], "usage")

    def delete_image(self, image_id: str, token: Token | None = None) -> None:
        self._client.delete(f"v2/images/{image_id}", token=token)

    # Backups.

    def list_backups(self, zone: str) -> list[Backup]:
        """Return the backups that were made in `zone`."""
        return [backup for backups, _ in self._backup_pages(zone) for backup in backups]

    def list_with_relatives(self, zone: str, also: Collection[str] = ()) -> tuple[list[Backup], list[Backup]]:
        """Return the backups made in `zone`, and other zones' backups of their servers' ancestors and descendants.

        `also` has the IDs of further ancestors.
        """
        backups: list[Backup] = []
        others: set[OtherServer] = set()
        for listed, elsewhere in self._backup_pages(zone, elsewhere="true"):
            backups += listed
            others.update(elsewhere)
        servers = {backup.server for backup in backups}
        ancestors = {key for backup in backups for key in ancestors_in(backup.properties, backup.created_s)}
        ancestors.update(also)
        related = {
            (other.zone, other.server)
            for other in others
            if other.zone and (other.server in ancestors or not servers.isdisjoint(other.ancestors))
        }
        relatives = []
        for other_zone in sorted({other_zone for other_zone, _ in related}):
            for listed, _ in self._backup_pages(other_zone):
                relatives += [backup for backup in listed if (other_zone, backup.server) in related]
        return backups, [backup for backup in relatives if backup.server not in servers]

    def _backup_pages(self, zone: str, **query: str) -> Iterator[tuple[list[Backup], list[OtherServer]]]:
        for page in self._pages("backups", zone=zone, **query):
            backups = [msgspec.structs.replace(backup, zone=zone) for backup in page.read(list[Backup], "backups")]
            yield backups, page.read(_Page).elsewhere

    def list_deleted_points(self, project: str, server_id: str) -> list[DeletedPoint]:
        """Return the deleted recovery points of a server in this zone."""
        query = {"project": project, "server": server_id}
        return self._client.get("zonegw/v1/deleted-points", query=query).read(list[DeletedPoint], "points")

    def read_clones(self, image_id: str) -> Clones:
        """Return the disks that were cloned from a backup in this zone's Ceph, as evidence of a rebuild.

        They are unknown if the backup no longer exists.
        """
        return self._client.find(Clones, f"zonegw/v1/backups/{image_id}/clones") or Clones()

    def find_refused_size(self, image_id: str) -> RefusedSize | None:
        """Return the size of the image's upload if the gateway refused that size."""
        return self._client.find(RefusedSize, f"zonegw/v1/backups/{image_id}/refused-size")

    def list_findings(self) -> list[Finding]:
        return [finding for page in self._pages("findings") for finding in page.read(list[Finding], "findings")]

    def read_restriction(self) -> list[str] | None:
        """Return the projects to which the zone is restricted, or None."""
        return next(self._pages("findings")).read(_Page).restricted_to

    def _pages(self, collection: str, **filters: str) -> Iterator[Response]:
        after = None
        while True:
            page = self._client.get(f"zonegw/v1/{collection}", query={**filters, "after": after})
            yield page
            after = page.read(_Page).next
            if not after:
                return

    def post_findings(self, findings: Sequence[Finding], run: RunEvent | None = None) -> Posted:
        """Report findings and the start or end of a nightly run."""
        body = {"findings": msgspec.to_builtins(findings), "run": run}
        response = self._client.request("POST", "zonegw/v1/findings", body, retry=True, is_change=bool(findings or run))
        return response.read(Posted)

    # Holds.

    def place_hold(self, holder: str, image_ids: Sequence[str], *, is_quota_exempt: bool, **records: str) -> list[str]:
        """Hold up to DISKS_MAX backups, and return the IDs of those that are missing.

        `records` may have the holder's `progress`, and a rollback's `result`.
        """
        body = {"images": image_ids, "quota_exempt": is_quota_exempt, **records}
        response = self._client.request("POST", f"zonegw/v1/holds/{holder}/place", body, retry=True)
        return response.read(list[str], "missing")

    def release_hold(self, holder: str, image_ids: Sequence[str]) -> None:
        """Release the hold from up to DISKS_MAX backups."""
        self._client.request("POST", f"zonegw/v1/holds/{holder}/release", {"images": image_ids}, retry=True)

    def list_held(self) -> list[Backup]:
        """Return the held backups of all zones."""
        pages = self._pages("backups", held="true")
        return [backup for page in pages for backup in page.read(list[Backup], "backups") if backup.holds]

    # Restores.

    def grant_access(self, backup: Backup) -> None:
        """Grant a deleted backup's project temporary access to its retained copy. Other backups need nothing."""
        if backup.kept:
            self._client.request("POST", f"zonegw/v1/backups/{backup.id}/lend")

    def record_drill(self, backup_id: str, failure: str | None) -> None:
        self._client.request("POST", "zonegw/v1/drills", {"backup": backup_id, "failure": failure})

    def request_lease(self, run: str, projects: Sequence[str]) -> str:
        """Take or renew the restore lease of the projects, or of all if none is given. Return the run that holds it."""
        response = self._client.request("PUT", _lease_path(run), {"projects": projects}, is_change=False)
        return response.read(str, "holder")

    def release_lease(self, run: str) -> None:
        self._client.delete(_lease_path(run), retry=False, is_change=False)


def _lease_path(run: str) -> str:
    return f"zonegw/v1/restore-leases/{quote(run, safe='')}"
