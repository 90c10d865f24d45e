"""Translation of project IDs, for a zone that has its own Keystone.

Use cases, policy and catalogue know a project by its ID in the catalogue. The Images API translates what clients send
and get, so that they see the IDs of their Keystone.
"""

from collections.abc import Iterable, Mapping
from typing import Any, TypeVar, cast

from zonegw.access.id_map import IdMap

_Owned = TypeVar("_Owned", bound=Mapping[str, Any])


class ProjectMap(IdMap):
    """Translates project IDs, including the field `owner`, between this zone's Keystone and the catalogue."""

    def has(self, project: str) -> bool:
        """Return whether `project`, an ID in the catalogue, has an entry in this map."""
        return project in self._outward

    def to_catalogue(self, fields: _Owned) -> _Owned:
        """Translate `owner` in a client's unvalidated fields to the catalogue's project ID."""
        return _with_owner(fields, self._inward)

    def to_local(self, fields: _Owned) -> _Owned:
        """Translate `owner` to this zone's project ID, for a response. Return the same object if the owner is not
        mapped.
        """
        return _with_owner(fields, self._outward) if self._outward else fields

    def query(self, pairs: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
        """Translate `owner` in a client's list filters to the catalogue's project ID."""
        return [(name, self.inward(value) if name == "owner" else value) for name, value in pairs]


def _with_owner(fields: _Owned, others: Mapping[str, str]) -> _Owned:
    owner = fields.get("owner")
    return cast("_Owned", {**fields, "owner": others[owner]}) if isinstance(owner, str) and owner in others else fields


UNMAPPED = ProjectMap({})
