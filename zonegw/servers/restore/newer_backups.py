"""Updates the security groups and floating IPs in a server's backup from newer backups of its project.

Servers share security groups, and floating IPs move between servers. So an older backup can hold a rule that the tenant
has since removed, or a floating IP that now belongs to another server.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from zonegw.servers.model.backups import Series
from zonegw.servers.model.details import Details
from zonegw.servers.model.topology import FloatingIp, Group, Port, R, Resource, Topology
from zonegw.servers.restore.networks.firewall import describe_rules, uncovered_rules


class NewerBackups:
    """The newest state of a project's security groups and floating IPs in its servers' backups, up to `at_s`."""

    def __init__(self, servers: Iterable[Series], at_s: float | None) -> None:
        self._newest = Topology()
        self._recorded_s: dict[tuple[type[Resource], str], float] = {}
        for created_s, details in _newest_details(servers, at_s):
            for resource in details.resources:
                key = type(resource), resource.id
                if isinstance(resource, Group | FloatingIp) and created_s >= self._recorded_s.get(key, created_s):
                    self._newest.add(resource)
                    self._recorded_s[key] = created_s

    def update_details(self, details: Details, created_s: float) -> Details:
        """Return the `details` of a backup made at `created_s` with newer rules, and without moved floating IPs.

        Each change that affects the server adds a remark. If the result would be too large, nothing is changed.
        """
        saved = details.topology()
        remarks = list(details.remarks)
        moved = []
        for floating, newer_floating in self._with_newer_state(saved, FloatingIp, created_s):
            if floating.port_id != newer_floating.port_id:
                moved.append(floating)
                address = floating.floating_ip_address
                remarks.append(f"its floating IP {address} has moved to another port since its backup")
        topology = Topology(resource for resource in saved if resource not in moved)
        used_ids = {group_id for port in saved.all(Port) for group_id in port.security_groups}
        for group, newer in self._with_newer_state(saved, Group, created_s):
            if group.owner == newer.owner and _has_changed(group, newer):
                topology.add(newer)
                if group.id in used_ids:
                    remarks.append(f"{group.title} has changed since its backup: the rules in a later backup apply")
        self._add_remote_groups(topology)
        updated = replace(details, remarks=remarks).holding(topology)
        return updated if updated.is_bounded() else details

    def _with_newer_state(self, saved: Topology, kind: type[R], created_s: float) -> Iterator[tuple[R, R]]:
        """Yield each saved resource that a backup after `created_s` also holds, together with its newest state."""
        for resource in saved.all(kind):
            if self._recorded_s.get((kind, resource.id), created_s) > created_s:
                yield resource, self._newest.table(kind)[resource.id]

    def _add_remote_groups(self, topology: Topology) -> None:
        """Add the security groups that newer rules refer to, and that the topology lacks."""
        referenced = [self._newest.table(kind)[group_id] for kind, group_id in topology.dangling()]
        for group in self._newest.part(referenced):
            if group.id not in topology.table(Group):
                topology.add(group)


def added_exposures(own: Details, updated: Details) -> Iterator[str]:
    """Yield a phrase for each way in which the `updated` security groups allow more than the server's `own` backup.

    These count as exposures, because the server may have left a group before the group gained a rule.
    """
    saved = own.topology()
    newer_groups = updated.topology().table(Group)
    for port_id in own.ports:
        groups = [saved.table(Group)[group_id] for group_id in saved.table(Port)[port_id].security_groups]
        saved_rules = [rule for group in groups for rule in group.rules]
        for group in groups:
            newer = newer_groups[group.id]
            if added := uncovered_rules(newer.rules, saved_rules):
                yield f"{newer.title} also allows {describe_rules(added, newer_groups)} since its backup"
        for group in groups:
            if newer_groups[group.id].stateful and not group.stateful:
                yield f"{group.title} is stateful, and was not"


def _has_changed(group: Group, newer: Group) -> bool:
    """Return whether a group's rules or statefulness differ. A description that either backup omits doesn't count."""
    if (len(group.rules), group.stateful) != (len(newer.rules), newer.stateful):
        return True
    return any(
        old != new and old != replace(new, description=None) and new != replace(old, description=None)
        for old, new in zip(group.rules, newer.rules, strict=True)
    )


def _newest_details(servers: Iterable[Series], at_s: float | None) -> Iterator[tuple[float, Details]]:
    """Yield the creation time and details of each server's newest trusted backup with details, up to `at_s`.

    The backup needs no readable copy, because its details are in the catalogue.
    """
    for series in servers:
        for backup in series.backups:
            is_too_new = at_s is not None and int(backup.created_s) > at_s
            if is_too_new or not backup.is_trusted:
                continue
            if details := backup.details():
                yield backup.created_s, details
                break
