"""Finds a resource's *counterpart*: the resource of the target zone that stands for it.

The operator's map decides first, then the resource's ID or identity, and then its name. Several matches are an error.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from raftreg.service.human_values import listed
from zonegw.servers.model.topology import UNKNOWN_OWNER, Group, Network, R, Resource, ServerGroup, Subnet, Topology

_SUGGESTIONS_MAX = 3


class NoCounterpart(Exception):
    """The target has no usable counterpart of a resource. The message is a noun phrase for what is missing.

    `is_creatable` says whether a member of the project can create the counterpart.
    """

    def __init__(self, message: str, *, is_creatable: bool = False) -> None:
        super().__init__(message)
        self.is_creatable = is_creatable


@dataclass(frozen=True)
class Counterparts:
    """Matches the resources of a backup's topology, `source`, with those of this zone's topology, `target`.

    `names` is the operator's map for each type. `providers` are the administrators' projects, whose shared resources
    are trusted.
    """

    source: Topology
    target: Topology
    names: Mapping[type[Resource], Mapping[str, str]]
    providers: Collection[str]

    def map_entry(self, old: Resource) -> str | None:
        """Return the name or ID that the map gives the resource: None without an entry, and "" to leave it out."""
        names = self.names.get(type(old), {})
        return names.get(old.id, names.get(old.name))

    def require(self, kind: type[R], old_id: str) -> R | None:
        """Return the counterpart of a source resource, or None if the map leaves it out. Raises NoCounterpart."""
        old = self.source.table(kind)[old_id]
        name = self.map_entry(old)
        if name == "":
            return None
        usable = list(filter(_is_usable, self.target.all(kind)))
        if name is None:
            matches = self._match_without_map(old, usable)
        else:
            matches = [new for new in usable if new.name == name] or [new for new in usable if new.id == name]
        if len(matches) == 1:
            return matches[0]
        if matches:
            raise NoCounterpart(f"the choice among {len(matches)} {old.kind}s {name or old.name!r}")
        if name and name == old.name:
            raise NoCounterpart(f"{old.kind} {name!r}")
        if name:
            raise NoCounterpart(f"{old.kind} {name!r} (the map's choice for {old.name or old.id!r})")
        raise NoCounterpart(old.title + self._hint(old), is_creatable=not (old.owner or _is_public(old)))

    def find(self, kind: type[R], old_id: str) -> R | None:
        """Return the counterpart of a source resource, or None if it is missing, ambiguous or left out."""
        try:
            return self.require(kind, old_id)
        except NoCounterpart:
            return None

    def find_subnet(self, old: Subnet) -> Subnet | None:
        """Return the subnet that has the same range in the counterpart of the old subnet's network, if any."""
        network = self.find(Network, old.network_id)
        if network is None:
            return None
        return next((new for new in self.target.subnets(network.id) if new.cidr == old.cidr), None)

    def _match_without_map(self, old: R, usable: list[R]) -> list[R]:
        candidates = [new for new in usable if self._may_stand_for(new, old)]
        if same_id := [new for new in candidates if new.id == old.id]:
            return same_id
        if same_identity := [new for new in candidates if new.identity == old.identity]:
            return same_identity
        if self._has_ambiguous_name(old):
            return []
        claimed = {other.identity for other in self.source.all(type(old))}
        return [new for new in candidates if new.name == old.name and new.identity not in claimed]

    def _has_ambiguous_name(self, old: Resource) -> bool:
        namesakes = (other for other in self.source.all(type(old)) if other.id != old.id and other.name == old.name)
        return any(self._may_stand_for(namesake, old) for namesake in namesakes)

    def _may_stand_for(self, new: Resource, old: Resource) -> bool:
        if isinstance(old, ServerGroup) and isinstance(new, ServerGroup):
            return (new.policy, new.rank) == (old.policy, old.rank)
        if not (old.owner and new.owner):  # a private network is never replaced by a shared network of the same name
            return old.owner == new.owner
        # Any tenant can share a resource with this project, under any name, so the owner must be trusted.
        return _is_public(new) or new.owner in (old.owner, *self.providers)

    def _hint(self, old: Resource) -> str:
        """Return a remark in parentheses that helps the operator to create or map a missing resource, or ""."""
        hints = []
        if not (isinstance(old, Network) and old.is_external):
            hints += [subnet.cidr for subnet in self.source.subnets(old.id)]
        elif names := [repr(new.name) for new in self.target.all(Network) if new.is_external]:
            hints.append(f"the map can choose among {listed(names[:_SUGGESTIONS_MAX])}")
        if old.name and self._has_ambiguous_name(old):
            hints.append(f"its name is not unique, so the map needs its ID {old.id}")
        return f" ({', '.join(hints)})" if hints else ""


def _is_public(resource: Resource) -> bool:
    """Return whether the resource is a network that is external or shared with all projects."""
    return isinstance(resource, Network) and (resource.is_external or "*" in resource.shared_with)


def _is_usable(resource: Resource) -> bool:
    """Return whether the project owns the resource, or another project lets it use the resource."""
    if not resource.owner:
        return True
    if isinstance(resource, Network):
        return resource.is_external or bool(resource.shared_with)
    return isinstance(resource, Group) and resource.owner != UNKNOWN_OWNER
