"""Tenants with networks, and a comparison of Nova's and Neutron's records that uses no code of the product."""

import json
import re
import sqlite3
from contextlib import closing
from uuid import uuid4

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from ops.cloud.cloud import HOME, ZONES
from ops.cloud.user import User, until
from tests.harness.nova.operators import Operator, request, settled
from tests.nova import volumes

# All other fields of Neutron are compared.
VOLATILE = {
    "id", "project_id", "tenant_id", "created_at", "updated_at", "revision_number", "standard_attr_id", "status",
    "device_id", "subnets", "security_group_id", "external_fixed_ips", "external_gateways", "ip_allocation",
    "floating_ip_address", "port_details", "port_id", "router_id",
}  # fmt: skip
COLLECTIONS = ("networks", "subnets", "routers", "security-groups", "ports", "floatingips")
OF_A_SERVER = (
    "status",
    "flavor",
    "metadata",
    "key_name",
    "locked",
    "locked_reason",
    "description",
    "OS-EXT-SRV-ATTR:hostname",
)


def public_key():
    return Ed25519PrivateKey.generate().public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


def tenants(cloud):
    """The member of a new project in each zone."""
    project, columns = uuid4().hex, "project (id, name, extra, enabled, domain_id, parent_id, is_domain)"
    for keystone in cloud.identity.own.values():
        with closing(sqlite3.connect(keystone.directory / "keystone.db", timeout=60)) as database, database:
            database.execute(f"INSERT INTO {columns} VALUES (?, ?, '{{}}', 1, 'default', 'default', 0)", [project] * 2)
        keystone.add_user(project, project, "member")
    return [Tenant(cloud, zone, project) for zone in ZONES]


class Tenant(User):
    @property
    def operator(self):
        return Operator(self.cloud, self.zone)

    @property
    def project(self):
        if self.name == "admin":
            return self.operator.keystone.ask("GET", "projects?name=admin")["projects"][0]["id"]
        return self.name if len(self.name) == 32 else self.operator.project(self.name)

    @property
    def admin(self):
        return Tenant(self.cloud, self.zone, "admin")

    def public(self):
        """The zone's external network. Its range differs between the zones."""
        if found := self.neutron("networks?name=public")["networks"]:
            return found[0]["id"]
        cidr = "203.0.113.0/24" if self.zone == HOME else "198.51.100.0/24"
        return self.admin.network("public", cidr, **{"router:external": True})

    def router(self, name="", **fields):
        return self.add("router", name=name, external_gateway_info={"network_id": self.public()}, **fields)

    def network(self, name, *ranges, mode="slaac", router=None, subnet=(), **fields):
        network = self.add("network", name=name, **fields)
        for cidr in ranges:
            six = {"ip_version": 6, "ipv6_address_mode": mode, "ipv6_ra_mode": mode}
            made = self.add(
                "subnet", network_id=network, cidr=cidr, **six if ":" in cidr else dict(subnet, ip_version=4)
            )
            if router:
                self.neutron(f"routers/{router}/add_router_interface", {"subnet_id": made}, "PUT")
        return network

    def group(self, name, *ports):
        if name == "default":
            group = self.neutron("security-groups?name=default")["security_groups"][0]["id"]
        else:
            group = self.add("security_group", name=name)
        for port in ports:
            self.allow(group, protocol="tcp", port_range_min=port, port_range_max=port)
        return group

    def allow(self, group, direction="ingress", **rule):
        return self.add("security_group_rule", security_group_id=group, direction=direction, **rule)

    def port(self, network, **fields):
        return {"port": self.add("port", network_id=network, **fields)}

    def key_pair(self, name):
        self.ask(f"{self.nova.url}/os-keypairs", {"keypair": {"name": name, "public_key": public_key()}})
        return name

    def server_group(self, name, policy="anti-affinity"):
        body = {"server_group": {"name": name, "policy": policy}}
        return self.ask(f"{self.nova.url}/os-server-groups", body)["server_group"]["id"]

    def build(self, *arguments, **fields):
        return settled(self, self.begin(*arguments, **fields))["id"]

    def begin(self, name, *networks, group=None, **fields):
        wanted = [network if isinstance(network, dict) else {"uuid": network} for network in networks]
        body = {"server": request(self, name=name, networks=wanted or "none", **fields)}
        body["os:scheduler_hints"] = {"group": group} if group else {}
        return self.ask(f"{self.nova.url}/servers", body)["server"]["id"]

    def servers(self):
        return self.ask(f"{self.nova.url}/servers/detail")["servers"]

    def listed(self, collection):
        rows = self.neutron(collection)[collection.replace("-", "_")]
        for row in rows:  # Neutron lists a group's rules in any order
            row.get("security_group_rules", []).sort(key=lambda rule: rule["id"])
        return rows

    def run(self, line, status=0):
        """The operator's `zonegw server LINE` for this project; returns each server's line by name."""
        return self.operator.outcomes(f"{line} --project {self.project}", status)

    def document(self, line, status=0):
        """The whole output of the operator's `zonegw server LINE --json` for this project."""
        return json.loads(self.operator.zonegw_server(f"{line} --project {self.project} --json", status))

    def back_up_to(self, other, options=""):
        """Returns the backups' IDs by the servers' names."""
        rows = self.run(f"backup --per-host 4 {options}")
        backups = {name: row["backup"] for name, row in rows.items() if row["backup"]}
        images = {*backups.values(), *(part["backup"] for row in rows.values() for part in row["volumes"])} - {None}
        operator = other.operator

        def are_copied():
            return images <= {row["id"] for row in operator.all_backups() if other.zone in row.get("stores", "")}

        until("the copies", are_copied)
        return backups

    def counts(self):
        counts = {name: sum(row["project_id"] == self.project for row in self.listed(name)) for name in COLLECTIONS}
        groups = self.ask(f"{self.nova.url}/os-server-groups")["server_groups"]
        return counts | {"servers": len(self.servers()), "server groups": len(groups)}

    def records(self):
        """By name: each server, with its ports in the guest's order, and with the content of all that they refer to."""
        tables = {name: {row["id"]: row for row in self.listed(name)} for name in COLLECTIONS}
        names = {key: row.get("cidr", row.get("name")) for table in tables.values() for key, row in table.items()}
        groups = self.ask(f"{self.nova.url}/os-server-groups")["server_groups"]

        def plain(value):
            if isinstance(value, dict):
                return {key: plain(part) for key, part in value.items() if key not in VOLATILE}
            if isinstance(value, list):
                return sorted(map(plain, value), key=lambda part: json.dumps(part, sort_keys=True))
            return (
                re.sub(r" ?restored-from:\S+$", "", names.get(value, value) or "")
                if isinstance(value, str | None)
                else value
            )

        def of_port(port):
            neighbours = [row for row in tables["ports"].values() if row["network_id"] == port["network_id"]]
            links = [row for row in neighbours if row["device_id"] in tables["routers"]]
            return plain({
                "port": port,
                "network": tables["networks"][port["network_id"]],
                "ranges": [row for row in tables["subnets"].values() if row["network_id"] == port["network_id"]],
                "routers": [tables["routers"][row["device_id"]] | at for row in links for at in row["fixed_ips"]],
                "groups": [tables["security-groups"][key] for key in port["security_groups"]],
                "floating": [row for row in tables["floatingips"].values() if row["port_id"] == port["id"]],
            })  # fmt: skip

        def of_server(server):
            def stored(column, table):
                where = f"instance_uuid = '{server['id']}'"
                return json.loads(self.cloud.edit_nova(self.zone, f"SELECT {column} FROM {table} WHERE {where}"))

            pairs = stored("keypairs", "instance_extra")["nova_object.data"]["objects"]
            return {field: server[field] for field in OF_A_SERVER} | {
                "ports": [
                    of_port(tables["ports"][card["id"]]) for card in stored("network_info", "instance_info_caches")
                ],
                "volumes": volumes.records(self, server),
                "keys": [pair["nova_object.data"]["public_key"] for pair in pairs],
                "groups": [
                    (row["name"], row["policy"], row["rules"]) for row in groups if server["id"] in row["members"]
                ],
            }

        return {server["name"]: of_server(server) for server in self.servers()}


def differences(old, new, path=""):
    """By path, the pairs of values in which two records differ."""
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        old, new = dict(enumerate(old)), dict(enumerate(new))
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return {} if old == new else {path: (old, new)}
    return {
        at: pair for key in old | new for at, pair in differences(old.get(key), new.get(key), f"{path}/{key}").items()
    }


def assert_equal(old, new):
    assert old
    assert not differences(old, new), differences(old, new)
