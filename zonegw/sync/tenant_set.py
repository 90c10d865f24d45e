"""Tenant set: the projects whose images the catalogue holds ([registry] tenants), and how it follows a changed setting.

The set that the catalogue holds is stored with it. If tenants were only added, their images are back-filled while the
feed continues. After any other change the catalogue is bootstrapped again, and images that no configured tenant sees
are dropped. Until that is done, both sets are stored, so that an interrupted change starts again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zonegw.config.tenants import Tenants, query_bytes
from zonegw.database import learnt

if TYPE_CHECKING:
    from zonegw.database.store import Txn

_KEY = learnt.TENANTS_ROW


class TenantSet:
    """Compares the configured set with the one that the catalogue holds."""

    def __init__(self, wanted: Tenants, *, query_max_bytes: int) -> None:
        self._wanted = wanted
        self._query_max_bytes = query_max_bytes

    def want(self, wanted: Tenants) -> None:
        """For a zone that learns its projects, whose set depends on the registry's feature level."""
        self._wanted = wanted

    @property
    def wants_all(self) -> bool:
        return not self._wanted

    def holds_all(self, txn: Txn) -> bool:
        """Whether the catalogue is one of all images, and no change of that has begun."""
        return self._noted(txn) == (frozenset(), None)

    def needs_bootstrap(self, txn: Txn) -> bool:
        """Whether the configured set can be reached only by a new bootstrap."""
        held, filling = self._noted(txn)
        return (held, filling) != (self._wanted, None) and self.widened_from(txn) is None

    def widened_from(self, txn: Txn) -> Tenants | None:
        """The set that the catalogue holds, if a back-fill is enough to reach the configured one."""
        held, filling = self._noted(txn)
        grew = bool(held) and held != self._wanted and (not self._wanted or held < self._wanted)
        fits = query_bytes(held) + query_bytes(self._wanted) <= self._query_max_bytes
        return held if grew and fits and filling in (None, self._wanted) else None

    def begin(self, txn: Txn) -> None:
        """Record that the catalogue may contain a part of the configured set from now on."""
        held, filling = self._noted(txn)
        if held != self._wanted or filling is not None:
            txn.put_row("meta", _KEY, {"held": sorted(held), "filling": sorted(self._wanted)})

    def done(self, txn: Txn) -> None:
        """Record that the catalogue holds the configured set."""
        txn.put_row("meta", _KEY, {"held": sorted(self._wanted), "filling": None})
        if learnt.MARK not in self._wanted:
            learnt.forget_all(txn)

    @staticmethod
    def _noted(txn: Txn) -> tuple[Tenants, Tenants | None]:
        row = txn.row("meta", _KEY) or {"held": [], "filling": None}
        filling = row["filling"]
        return frozenset(row["held"]), None if filling is None else frozenset(filling)
