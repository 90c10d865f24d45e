"""The adapter for Nova."""

import math
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from urllib.parse import quote

import msgspec
from keystoneauth1.adapter import Adapter
from keystoneauth1.discover import normalize_version_number
from keystoneauth1.exceptions import ClientException
from openstack.utils import maximum_supported_microversion

from zonegw.openstack_client.service import Service, Token
from zonegw.servers.adapters.cinder import Quota
from zonegw.servers.adapters.client import Client, Fields
from zonegw.servers.adapters.nova_records import (
    Action,
    ActionEvent,
    AvailabilityZone,
    ComputeService,
    FlavorAccess,
    Hypervisor,
    Limits,
    NewServer,
    NovaFlavor,
    NovaKeyPair,
    NovaServerGroup,
    Server,
    VolumeAttachment,
)
from zonegw.servers.errors import Refused
from zonegw.servers.model.volumes import Volume

# Rocky's microversion, which lists flavors with their extra specs.
NOVA = Service("Nova", "compute", "compute 2.61")
# The highest microversion that the commands know. It shows the properties of a server's image.
_VERSION_MAX = "2.98"
_DISCOVERY_PAUSES_S = (0, 0.5, 1, 2)
# Nova's own rotation counts unfinished images as backups, and also runs after some failures.
_NEVER_ROTATE = 2**31 - 1
# The fields with each quota's limit and usage.
_QUOTA_FIELDS = {
    "instances": ("maxTotalInstances", "totalInstancesUsed"),
    "cores": ("maxTotalCores", "totalCoresUsed"),
    "ram": ("maxTotalRAMSize", "totalRAMUsed"),
    "server_groups": ("maxServerGroups", "totalServerGroupsUsed"),
}


class Nova:
    """The servers, hosts, flavors, key pairs and server groups of the zone."""

    def __init__(self, client: Client) -> None:
        self._client = client

    @cached_property
    def _microversion(self) -> str:
        """The highest microversion that both Nova and the commands know."""
        client = self._client
        adapter = Adapter(
            client.session, NOVA.type, endpoint_override=client.url, min_version="2.1", max_version="2.latest"
        )
        for pause_s in _DISCOVERY_PAUSES_S:  # openstacksdk neither retries discovery nor reports why it has failed
            time.sleep(pause_s)
            with suppress(ClientException):
                if version := maximum_supported_microversion(adapter, _VERSION_MAX):
                    return version
        client.get("flavors", query={"limit": 1})  # raises a precise error if Nova is down
        raise Refused(f"Nova at {client.url} shows no microversions: see `openstack versions show`", None)

    @property
    def _latest(self) -> str:
        return f"compute {self._microversion}"

    def supports(self, microversion: str) -> bool:
        return normalize_version_number(self._microversion) >= normalize_version_number(microversion)

    def check_access(self, token: Token) -> None:
        """Send a read request with the token, and raise Refused if it fails."""
        self._client.get("servers", query={"limit": 1}, token=token)

    # Reading servers.

    def list_servers(self, **filters: str) -> list[Server]:
        """Return the servers of all projects that match the filters. Nova omits those of a cell that is down."""
        query = {"all_tenants": 1, **filters}
        return self._client.list_all(list[Server], "servers/detail", "servers", query=query, version=self._latest)

    def find_server(self, server_id: str) -> Server | None:
        """Return the server, or None if it doesn't exist. Raises Refused if its cell is down."""
        # From microversion 2.69 on, Nova would return a partial record instead.
        return self._client.find(Server, f"servers/{server_id}", "server")

    def lock_reason(self, server_id: str) -> str:
        if not self.supports("2.73"):
            return ""
        return self._client.get(f"servers/{server_id}", version=self._latest).read(Server, "server").locked_reason

    def list_attachments(self, server_id: str) -> list[VolumeAttachment]:
        """Return the server's volume attachments. A deleted server has none."""
        path = f"servers/{server_id}/os-volume_attachments"
        return self._client.find(list[VolumeAttachment], path, "volumeAttachments", version=self._latest) or []

    def list_actions(self, server_id: str) -> list[Action]:
        """Return the server's latest actions, newest first."""
        return self._client.get(f"servers/{server_id}/os-instance-actions").read(list[Action], "instanceActions")

    def explain_failure(self, server: Server, action_name: str) -> str:
        """Return what Nova shows about the failure of the server's last action of this name, and where to read more.

        Nova keeps the reason only in the action's events, and shows it from microversion 2.84 on.
        """
        path = f"servers/{server.id}/os-instance-actions"
        advice = f"see the log of nova-compute on {server.host}" if server.host else "see the log of nova-conductor"
        with suppress(Refused, StopIteration):
            actions = self.list_actions(server.id)
            request_id = next(action.request_id for action in actions if action.action == action_name)
            advice += f" for {request_id}"
            action = self._client.get(f"{path}/{request_id}", version=self._latest).read(Action, "instanceAction")
            reason = next(event.details for event in action.events if event.details)
            return f"{reason.rstrip('. ')}; {advice}"
        return advice

    # Backing up servers.

    def create_backup(self, server_id: str, name: str, kind: str, properties: Mapping[str, str], token: Token) -> str:
        """Begin the backup of a local root disk, and return its image's ID. Nova deletes no older backup."""
        backup = {"name": name, "backup_type": kind, "rotation": _NEVER_ROTATE, "metadata": properties}
        response = self._client.request("POST", f"servers/{server_id}/action", {"createBackup": backup}, token=token)
        return response.read(str, "image_id")

    def create_image(self, server_id: str, name: str, properties: Mapping[str, str]) -> str:
        """Snapshot all volumes of a volume-backed server, and return the ID of the empty image that lists them."""
        body = {"createImage": {"name": name, "metadata": properties}}
        return self._client.request("POST", f"servers/{server_id}/action", body).read(str, "image_id")

    # Restoring servers.

    def create_server(self, server: NewServer, token: Token) -> str:
        """Begin to build a server in the token's project, and return its ID."""
        fields = msgspec.to_builtins(server)
        fields["networks"] = [{"port": port} for port in fields.pop("ports", ())] or "none"
        body = {"server": fields}
        if group := fields.pop("group", None):
            body["os:scheduler_hints"] = {"group": group}
        return self._client.request("POST", "servers", body, token=token, version=self._latest).read(
            str, "server", "id"
        )

    def stop_server(self, server_id: str) -> None:
        self._client.request("POST", f"servers/{server_id}/action", {"os-stop": None})

    def lock_server(self, server_id: str, reason: str, token: Token | None = None) -> None:
        """Lock the server. Before microversion 2.73, the reason is dropped."""
        lock = {"locked_reason": reason} if reason and self.supports("2.73") else None
        self._client.request("POST", f"servers/{server_id}/action", {"lock": lock}, token=token, version=self._latest)

    def delete_tag(self, server_id: str, tag: str) -> None:
        self._client.delete(f"servers/{server_id}/tags/{tag}")

    def delete_server(self, server_id: str) -> None:
        self._client.delete(f"servers/{server_id}")

    def force_delete_server(self, server_id: str) -> None:
        """Begin the final delete of a soft-deleted server."""
        self._client.request("POST", f"servers/{server_id}/action", {"forceDelete": None})

    def read_console(self, server_id: str, lines: int) -> str:
        body = {"os-getConsoleOutput": {"length": lines}}
        return self._client.request("POST", f"servers/{server_id}/action", body, is_change=False).read(str, "output")

    # Rolling back servers.

    def list_events(self, server_id: str, action: Action) -> list[ActionEvent]:
        response = self._client.get(f"servers/{server_id}/os-instance-actions/{action.request_id}")
        return response.read(Action, "instanceAction").events

    def has_shares(self, server_id: str) -> bool:
        """Return whether Nova has attached a share of Manila to the server."""
        path = f"servers/{server_id}/shares"
        return self.supports("2.97") and bool(self._client.find(list[object], path, "shares", version=self._latest))

    def set_tags(self, server_id: str, tags: list[str]) -> None:
        self._client.request("PUT", f"servers/{server_id}/tags", {"tags": tags})

    def unlock_server(self, server_id: str) -> None:
        self._client.request("POST", f"servers/{server_id}/action", {"unlock": None}, retry=True)

    def start_server(self, server_id: str, token: Token) -> None:
        self._client.request("POST", f"servers/{server_id}/action", {"os-start": None}, token=token)

    def shelve_server(self, server_id: str, token: Token) -> None:
        self._client.request("POST", f"servers/{server_id}/action", {"shelve": None}, token=token)

    def unshelve_server(self, server_id: str, token: Token) -> None:
        self._client.request("POST", f"servers/{server_id}/action", {"unshelve": None}, token=token)

    def rebuild_server(self, server_id: str, image_id: str, token: Token) -> None:
        """Begin to replace the server's local disks. Nova boots even a stopped server for a moment."""
        self._client.request("POST", f"servers/{server_id}/action", {"rebuild": {"imageRef": image_id}}, token=token)

    def keep_on_termination(self, server_id: str, volume_id: str, token: Token) -> None:
        """Clear an attachment's flag `delete_on_termination`. That needs microversion 2.85, but no unlocked server."""
        body = {"volumeAttachment": {"volumeId": volume_id, "delete_on_termination": False}}
        path = f"servers/{server_id}/os-volume_attachments/{volume_id}"
        self._client.request("PUT", path, body, token=token, version="compute 2.85")

    def detach_volume(self, server_id: str, volume_id: str, token: Token) -> None:
        """Begin to detach a volume. From a shelved server, this deletes a volume that has `delete_on_termination`."""
        self._client.delete(f"servers/{server_id}/os-volume_attachments/{volume_id}", token=token, retry=False)

    def attach_volume(self, server_id: str, volume: Volume, token: Token) -> None:
        """Begin to attach a volume as its record describes. Nova chooses the device name and the bus."""
        fields = {"volumeId": volume.id, "tag": volume.tag, "delete_on_termination": volume.delete_on_termination}
        body = {"volumeAttachment": {name: value for name, value in fields.items() if value}}
        self._client.request(
            "POST", f"servers/{server_id}/os-volume_attachments", body, token=token, version=self._latest
        )

    # Flavors and quotas.

    def list_flavors(self) -> list[NovaFlavor]:
        """Return all flavors, including private and disabled ones."""
        return self._client.list_all(list[NovaFlavor], "flavors/detail", "flavors", query={"is_public": "None"})

    def list_flavor_projects(self, flavor_id: str) -> set[str]:
        """Return the IDs of the projects that may use a private flavor."""
        response = self._client.get(f"flavors/{flavor_id}/os-flavor-access")
        return {access.tenant_id for access in response.read(list[FlavorAccess], "flavor_access")}

    def read_limits(self, project: str) -> Limits:
        values = self._client.get("limits", query={"tenant_id": project}).read(dict[str, int], "limits", "absolute")
        free: Quota = Counter()
        for name, (limit, used) in _QUOTA_FIELDS.items():
            if values[limit] >= 0:
                free[NOVA.name, name] = values[limit] - values[used]
        return Limits(
            free,
            group_members=_limit(values, "maxServerGroupMembers"),
            metadata_items=_limit(values, "maxServerMeta"),
            key_pairs=_limit(values, "maxTotalKeypairs"),
        )

    # Hosts.

    def list_availability_zones(self) -> list[str]:
        """Return the sorted names of the availability zones that are available."""
        zones = self._client.get("os-availability-zone").read(list[AvailabilityZone], "availabilityZoneInfo")
        return sorted(zone.name for zone in zones if zone.state.available)

    def list_compute_services(self) -> list[ComputeService]:
        return self._client.get("os-services", query={"binary": "nova-compute"}).read(list[ComputeService], "services")

    def list_hosts_of_down_cells(self) -> list[str]:
        """Return the compute hosts whose servers `list_servers` omits. Nova shows them from microversion 2.69 on."""
        response = self._client.get("os-services", query={"binary": "nova-compute"}, version=self._latest)
        services = response.read(list[ComputeService], "services")
        return [service.host for service in services if service.status == "UNKNOWN"]

    def list_hypervisors(self) -> list[Hypervisor]:
        return self._client.list_all(list[Hypervisor], "os-hypervisors/detail", "hypervisors")

    # Server groups.

    def list_server_groups(self, token: Token | None = None) -> list[NovaServerGroup]:
        """Return the server groups of the token's project, or else of all projects. This list has no marker."""
        groups: list[NovaServerGroup] = []
        scope = {} if token else {"all_projects": True}
        while True:
            query = {**scope, "offset": len(groups)}
            response = self._client.get("os-server-groups", query=query, token=token, version=self._latest)
            page = response.read(list[NovaServerGroup], "server_groups")
            if not page:
                return groups
            groups += page

    def create_server_group(self, name: str, policy: str, rules: Mapping[str, int], token: Token) -> None:
        """Create a server group. Before microversion 2.64, it gets no rules."""
        group: Fields = {"name": name, "policy": policy}
        if not self.supports("2.64"):
            group = {"name": name, "policies": [policy]}
        elif rules:
            group = {**group, "rules": rules}
        self._client.request("POST", "os-server-groups", {"server_group": group}, token=token, version=self._latest)

    # Key pairs.

    def find_key_pair(self, name: str, user_id: str | None = None) -> NovaKeyPair | None:
        """Return a key pair of the user, by default of the operator's, or None if it doesn't exist."""
        return self._client.find(NovaKeyPair, _key_pair_path(name), "keypair", query={"user_id": user_id})

    def list_key_pairs(self) -> list[NovaKeyPair]:
        """Return the key pairs of the operator's user."""
        rows = self._client.get("os-keypairs").read(list[dict[str, NovaKeyPair]], "keypairs")
        return [row["keypair"] for row in rows]

    def create_key_pair(self, name: str, public_key: str, key_type: str) -> None:
        pair = {"name": name, "public_key": public_key, "type": key_type}
        self._client.request("POST", "os-keypairs", {"keypair": pair}, version=self._latest)

    def delete_key_pair(self, name: str) -> None:
        self._client.delete(_key_pair_path(name))


def _limit(values: Mapping[str, int], name: str) -> float:
    return values[name] if values.get(name, -1) >= 0 else math.inf


def _key_pair_path(name: str) -> str:
    return f"os-keypairs/{quote(name, safe='')}"
