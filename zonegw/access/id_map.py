"""Translation between the IDs of a zone's own Keystone or Barbican and the IDs in the catalogue."""

from collections.abc import Mapping
from typing import Any, TypeVar, cast

_Id = TypeVar("_Id", bound=str | None)


class IdMap:
    """Maps local IDs to IDs in the catalogue, one to one. Other IDs are the same in both."""

    def __init__(self, pairs: Mapping[str, str]) -> None:
        self._inward: Mapping[Any, Any] = pairs
        self._outward: Mapping[Any, Any] = {shared: local for local, shared in pairs.items()}

    def inward(self, local: _Id) -> _Id:
        """Return the catalogue's ID for a local ID."""
        return cast("_Id", self._inward.get(local, local))

    def outward(self, shared: _Id) -> _Id:
        """Return the local ID for an ID of the catalogue."""
        return cast("_Id", self._outward.get(shared, shared))
