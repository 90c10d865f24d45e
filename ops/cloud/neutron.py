"""A stand-in for one zone's Neutron: it keeps networks, ports and security groups, and carries no packet."""

from __future__ import annotations

from collections import defaultdict
from ipaddress import ip_network
from itertools import count, islice
from uuid import uuid4

from ops.cloud.stand_in import Document

_NO_FILTERS = ("fields", "limit", "marker")


class Neutron:
    """`answer` is for `stand_in.serving`."""

    def __init__(self) -> None:
        self._rows: dict[str, dict[str, Document]] = defaultdict(dict)
        self._macs = count(1)

    def add_network(self, project: str, name: str, cidr: str, *, shared: bool = False) -> str:
        """Returns its ID."""
        network = self._add("networks", project, name=name, shared=shared, mtu=1500)
        subnet = self._add("subnets", project, network_id=network["id"], cidr=cidr, gateway_ip=str(ip_network(cidr)[1]))
        network["subnets"] = [subnet["id"]]
        return str(network["id"])

    def add_group(self, project: str, name: str) -> str:
        """Returns the ID of the new security group."""
        return str(self._add("security_groups", project, name=name)["id"])

    def _add(self, kind: str, project: str, /, **fields: object) -> Document:
        row: Document = {"id": str(uuid4()), "tenant_id": project, "project_id": project, **fields}
        self._rows[kind][row["id"]] = row
        return row

    def answer(self, method: str, path: list[str], query: dict[str, list[str]], body: Document) -> Document:
        if len(path) < 2:
            link = {"rel": "self", "href": "SELF_URL/v2.0/"}
            return {"versions": [{"id": "v2.0", "status": "CURRENT", "links": [link]}]}
        kind = path[1].replace("-", "_")
        rows = self._rows[kind]
        if kind == "quotas":
            return {"quota": {"port": -1}}
        if method == "POST":
            return {"port": self._add_port(body["port"])}
        if len(path) == 2:
            return {kind: [row for row in rows.values() if _matches(row, query)]}
        if method == "PUT":
            rows[path[2]].update(body[kind[:-1]])
        return {kind[:-1]: rows.pop(path[2]) if method == "DELETE" else rows[path[2]]}

    def _add_port(self, port: Document) -> Document:
        (subnet,) = self._rows["networks"][port["network_id"]]["subnets"]
        used = {
            ip["ip_address"]
            for one in self._rows["ports"].values()
            for ip in one["fixed_ips"]
            if ip["subnet_id"] == subnet
        }
        free = (
            one
            for one in map(str, islice(ip_network(self._rows["subnets"][subnet]["cidr"]), 10, None))
            if one not in used
        )
        address = port["fixed_ips"][0]["ip_address"] if "fixed_ips" in port else next(free)
        fields = {
            "fixed_ips": [{"subnet_id": subnet, "ip_address": address}], "status": "ACTIVE", "binding:vif_type": "tap",
            "mac_address": f"fa:16:3e:{next(self._macs).to_bytes(3).hex(':')}", "binding:vif_details": {},
        }  # fmt: skip
        return self._add("ports", port["tenant_id"], **{"security_groups": [], **port, **fields})


def _matches(row: Document, query: dict[str, list[str]]) -> bool:
    def values(name: str) -> list[str]:
        if name == "fixed_ips":
            return [f"ip_address={one['ip_address']}" for one in row[name]]
        return [str(row.get(name))]

    return all(set(values(name)) & set(wanted) for name, wanted in query.items() if name not in _NO_FILTERS)
