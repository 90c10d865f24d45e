"""Updates a server's details with what later backups of its project show.

Servers share security groups, and floating IPs move between them. So an older backup can hold a rule that the tenant
has since removed, or a floating IP that is another server's by now.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from zonegw.servers.model.backups import Series
from zonegw.servers.model.details import Details
from zonegw.servers.model.topology import FloatingIp, Group, Port, R, Resource, Topology
from zonegw.servers.restore.networks.firewall import beyond, worded


class LaterBackups:
    """The last known state of one project's security groups and floating IPs, up to the time `at_s`."""

    def __init__(self, project: Iterable[Series], at_s: float | None) -> None:
        self._latest = Topology()
        self._seen_s: dict[tuple[type[Resource], str], float] = {}
        for created_s, details in _newest_details(project, at_s):
            for resource in details.resources:
                key = type(resource), resource.id
                if isinstance(resource, Group | FloatingIp) and created_s >= self._seen_s.get(key, created_s):
                    self._latest.add(resource)
                    self._seen_s[key] = created_s

    def applied_to(self, details: Details, created_s: float) -> Details:
        """`details` are from a backup of `created_s`. The result has a remark on each change for the server."""
        old, remarks = details.topology(), list(details.remarks)
        moved = [ip for ip, later in self._later(old, FloatingIp, created_s) if ip.port_id != later.port_id]
        remarks += [
            f"its floating IP {ip.floating_ip_address} has moved to another port since its backup" for ip in moved
        ]
        new = Topology(resource for resource in old if resource not in moved)
        used = {key for port in old.all(Port) for key in port.security_groups}
        for group, later in self._later(old, Group, created_s):
            if group.owner == later.owner and (group.rules, group.stateful) != (later.rules, later.stateful):
                new.add(later)
                if group.id in used:
                    remarks.append(f"{group.title} has changed since its backup: the rules in a later backup apply")
        for remote in self._latest.part(self._latest.table(kind)[key] for kind, key in new.dangling()):
            if remote.id not in new.table(Group):
                new.add(remote)
        updated = replace(details, remarks=remarks).holding(new)
        return updated if updated.is_bounded() else details

    def _later(self, old: Topology, kind: type[R], created_s: float) -> Iterator[tuple[R, R]]:
        for resource in old.all(kind):
            if self._seen_s.get((kind, resource.id), created_s) > created_s:
                yield resource, self._latest.table(kind)[resource.id]


def added_exposures(own: Details, updated: Details) -> Iterator[str]:
    """What the later rules allow beyond those in the server's own backup. It may have left the group before."""
    old, new = own.topology(), updated.topology().table(Group)
    for port in (old.table(Port)[key] for key in own.ports):
        groups = [old.table(Group)[key] for key in port.security_groups]
        for later in (new[group.id] for group in groups):
            if more := beyond(later.rules, (rule for group in groups for rule in group.rules)):
                yield f"{later.title} also allows {worded(more, new)} since its backup"
        yield from (
            f"{group.title} is stateful, and was not" for group in groups if new[group.id].stateful > group.stateful
        )


def _newest_details(project: Iterable[Series], at_s: float | None) -> Iterator[tuple[float, Details]]:
    """A backup needs no copy for this, since its details are in the catalogue."""
    for series in project:
        for backup in series.backups:
            if backup.is_trusted and (at_s is None or int(backup.created_s) <= at_s) and (details := backup.details()):
                yield backup.created_s, details
                break
