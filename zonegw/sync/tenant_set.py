"""Tenant set: the projects whose images the catalogue holds ([registry] tenants), and how it follows a changed setting.

The set that the catalogue holds is stored with it. If tenants were only added, their images are normally loaded
(back-filled) on their own, and the feed then resumes at its old position. After any other change the catalogue is
bootstrapped again, and images that no configured tenant sees are dropped. Until that is done, both sets are stored, so
that an interrupted change starts again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zonegw.config.tenants import Tenants, query_bytes
from zonegw.database import learnt_projects, schema
from zonegw.records import TenantsRow

if TYPE_CHECKING:
    from zonegw.database.store import Txn


class TenantSet:
    """Tracks which tenants' images the catalogue holds, compared with the configured tenants. An empty set means
    all.
    """

    def __init__(self, wanted: Tenants, *, query_max_bytes: int) -> None:
        self._wanted = wanted
        self._query_max_bytes = query_max_bytes

    def want(self, wanted: Tenants) -> None:
        """Replace the set of tenants that the catalogue should hold.

        With `registry.learn_tenants`, this set depends on whether the zone is restricted.
        """
        self._wanted = wanted

    @property
    def wants_all(self) -> bool:
        return not self._wanted

    def holds_all(self, txn: Txn) -> bool:
        """Return whether the catalogue holds the images of all tenants, and no change of the tenant set is in
        progress.
        """
        return self._noted(txn) == (frozenset(), None)

    def needs_bootstrap(self, txn: Txn) -> bool:
        """Return whether the configured tenants have changed in a way that requires a new bootstrap of the
        catalogue.
        """
        held, filling = self._noted(txn)
        return (held, filling) != (self._wanted, None) and self.widened_from(txn) is None

    def widened_from(self, txn: Txn) -> Tenants | None:
        """Return the tenants that the catalogue holds if it suffices to load the images of newly added tenants, else
        None.
        """
        held, filling = self._noted(txn)
        grew = bool(held) and held != self._wanted and (not self._wanted or held < self._wanted)
        fits = query_bytes(held) + query_bytes(self._wanted) <= self._query_max_bytes
        return held if grew and fits and filling in (None, self._wanted) else None

    def begin(self, txn: Txn) -> None:
        """Record that the catalogue is changing to the configured tenants, and may hold only a part of their images."""
        held, filling = self._noted(txn)
        if held != self._wanted or filling is not None:
            txn.set_row(schema.TENANTS, TenantsRow(held=sorted(held), filling=sorted(self._wanted)))

    def done(self, txn: Txn) -> None:
        """Record that the catalogue now holds all images of the configured tenants."""
        txn.set_row(schema.TENANTS, TenantsRow(held=sorted(self._wanted), filling=None))
        if learnt_projects.MARK not in self._wanted:
            learnt_projects.forget_all(txn)

    @staticmethod
    def _noted(txn: Txn) -> tuple[Tenants, Tenants | None]:
        row = txn.row(schema.TENANTS) or {"held": [], "filling": None}
        filling = row["filling"]
        return frozenset(row["held"]), None if filling is None else frozenset(filling)
