"""Finds a resource's *twin*: the resource of the target zone that stands for it.

The operator's map decides first, then the identity, and then the name. Nothing is guessed among several.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from raftreg.service.human_values import listed
from zonegw.servers.model.topology import Group, Network, R, Resource, ServerGroup, Subnet, Topology

_HINTS_MAX = 3


class NoTwin(Exception):
    """The message names what is missing. `is_creatable`: a member can create it."""

    def __init__(self, message: str, *, is_creatable: bool = False) -> None:
        super().__init__(message)
        self.is_creatable = is_creatable


@dataclass(frozen=True)
class Twins:
    """`names` is the operator's map. `providers` are the administrators' projects."""

    source: Topology
    target: Topology
    names: Mapping[type[Resource], Mapping[str, str]]
    providers: Collection[str]

    def mapped(self, old: Resource) -> str | None:
        names = self.names.get(type(old), {})
        return names.get(old.id, names.get(old.name))

    def require(self, kind: type[R], key: str) -> R | None:
        """Return the twin of the source's resource with this ID; None if the map leaves it out. Raises NoTwin."""
        old, among = self.source.table(kind)[key], list(filter(_is_usable, self.target.all(kind)))
        if (name := self.mapped(old)) == "":
            return None
        if name is None:
            found = self._unmapped(old, among)
        else:
            found = [new for new in among if new.name == name] or [new for new in among if new.id == name]
        if len(found) == 1:
            return found[0]
        if found:
            raise NoTwin(f"the choice among {len(found)} {old.kind}s {name or old.name!r}")
        if name:
            raise NoTwin(f"{old.kind} {name!r} (the map's choice for {old.name or old.id!r})")
        needs_admin = isinstance(old, Network) and (old.is_external or "*" in old.shared_with)
        raise NoTwin(old.title + self._hint(old), is_creatable=not (old.owner or needs_admin))

    def find(self, kind: type[R], key: str) -> R | None:
        try:
            return self.require(kind, key)
        except NoTwin:
            return None

    def subnet(self, old: Subnet) -> Subnet | None:
        network = self.find(Network, old.network_id)
        return next((new for new in self.target.subnets(network.id) if new.cidr == old.cidr), None) if network else None

    def _unmapped(self, old: R, among: list[R]) -> list[R]:
        among = [new for new in among if self._may_stand_for(new, old)]
        if same := [new for new in among if new.id == old.id] or [new for new in among if new.identity == old.identity]:
            return same
        claimed = {other.identity for other in self.source.all(type(old))}
        return (
            []
            if self._has_namesake(old)
            else [new for new in among if new.name == old.name and new.identity not in claimed]
        )

    def _has_namesake(self, old: Resource) -> bool:
        others = (other for other in self.source.all(type(old)) if other.id != old.id and other.name == old.name)
        return any(self._may_stand_for(other, old) for other in others)

    def _may_stand_for(self, new: Resource, old: Resource) -> bool:
        if isinstance(old, ServerGroup) and isinstance(new, ServerGroup):
            return (new.policy, new.rank) == (old.policy, old.rank)
        if not (old.owner and new.owner):  # a private network is never replaced by a shared one of the same name
            return old.owner == new.owner
        # Any tenant can share something with this project, under any name.
        is_public = isinstance(new, Network) and ("*" in new.shared_with or new.is_external)
        return is_public or new.owner in (old.owner, *self.providers)

    def _hint(self, old: Resource) -> str:
        hints = [subnet.cidr for subnet in self.source.subnets(old.id)]
        if isinstance(old, Network) and old.is_external:
            names = [repr(new.name) for new in self.target.all(Network) if new.is_external]
            hints = [f"the map can choose among {listed(names[:_HINTS_MAX])}"] if names else []
        if old.name and self._has_namesake(old):
            hints.append(f"its name is not unique, so the map needs its ID {old.id}")
        return f" ({', '.join(hints)})" if hints else ""


def _is_usable(resource: Resource) -> bool:
    if isinstance(resource, Network):
        return not resource.owner or resource.is_external or bool(resource.shared_with)
    return not resource.owner or (isinstance(resource, Group) and resource.owner != "unknown")
