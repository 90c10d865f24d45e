"""Project IDs of a zone with a Keystone of its own.

Use cases, policy and catalogue know a project by its ID in the catalogue. The Images API translates what clients send
and get, so that they see the IDs of their Keystone.
"""

from collections.abc import Iterable, Mapping
from typing import Any, TypeVar, cast

from zonegw.access.id_map import IdMap

_Owned = TypeVar("_Owned", bound=Mapping[str, Any])


class ProjectMap(IdMap):
    """Translates project IDs, and the field `owner`."""

    def has(self, project: str) -> bool:
        """Whether a line names this ID of the catalogue."""
        return project in self._outward

    def taken(self, fields: _Owned) -> _Owned:
        """What a client has sent, unchecked, with the catalogue's ID as `owner`."""
        return _with_owner(fields, self._inward)

    def shown(self, fields: _Owned) -> _Owned:
        """With the local ID as `owner`. It is the same object if that changes nothing."""
        return _with_owner(fields, self._outward) if self._outward else fields

    def query(self, pairs: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
        """The parameters of a list, with the catalogue's ID as `owner`."""
        return [(name, self.inward(value) if name == "owner" else value) for name, value in pairs]


def _with_owner(fields: _Owned, others: Mapping[str, str]) -> _Owned:
    owner = fields.get("owner")
    return cast("_Owned", {**fields, "owner": others[owner]}) if isinstance(owner, str) and owner in others else fields


UNMAPPED = ProjectMap({})
