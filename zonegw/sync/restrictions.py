"""Keeps the stored restrictions of zones current, and resends those that a restored registry has lost.

Only the leader's list of zones changes them: the changefeed may come from an observer, which is trusted less.
"""

import logging
from collections.abc import Mapping
from typing import Any, Protocol

import msgspec

from raftreg.model.restrictions import NEVER_RESTRICTED, Restriction, merge
from raftreg.service.human_values import first_names
from raftreg.service.logs import STATE_CHANGE
from raftreg.service.problems import Problem
from zonegw.database import restrictions
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Store, Txn
from zonegw.errors import RegistryRefused

logger = logging.getLogger(__name__)

# The zones that are compared in one transaction. Each list can have 64 KiB.
_ZONES_AT_ONCE = 16


class RestrictionsLink(Protocol):
    async def recover_restriction(self, zone: str, projects: list[str]) -> None: ...


class Restrictions:
    """Synchronises the zones' restrictions between the registry's list of zones and this zone's database."""

    def __init__(self, store: Store, registry: RestrictionsLink) -> None:
        self._store = store
        self._registry = registry
        self._refused: dict[str, str] = {}
        self.problem = Problem("restrictions", logger, self._describe_problem, of_leader=True)

    def _describe_problem(self) -> str | None:
        """Return the status message about restrictions that the registry has lost, and refuses to accept again."""
        if not self._refused:
            return None
        return (
            f"the registry has lost the restrictions of {first_names([*self._refused])}, and doesn't enforce them: run "
            f"`raftreg zone restrict`. This zone can't resend them: {next(iter(self._refused.values()))}"
        )

    def is_outdated(self, txn: Txn, zone: Mapping[str, Any]) -> bool:
        """Return whether a zone's record from the changefeed gives a reason to read the list of zones again."""
        if "restriction" not in zone:
            return False
        known = restrictions.get(txn, zone["zone"])
        return zone["zone"] in self._refused or merge(known, restriction_in(zone)) != known

    async def update(self, listed: Mapping[str, Any]) -> None:
        """Store the restrictions in the registry's list of zones, and resend those that it lacks. Raises
        RegistryAway.
        """
        registered = (name for name, zone in listed.items() if isinstance(zone, dict) and "restriction" in zone)
        names = sorted({*restrictions.zones(self._store.read()), *registered})
        lost: dict[str, list[str]] = {}
        for first in range(0, len(names), _ZONES_AT_ONCE):
            with self._store.transaction(reserved=True) as txn:
                for name in names[first : first + _ZONES_AT_ONCE]:
                    with skip_bad_record(f"the restriction of zone {name}"):
                        if (projects := _store(txn, name, listed.get(name, {}))) is not None:
                            lost[name] = projects
            await self._store.durable()
        await self._resend(lost)

    async def _resend(self, lost: dict[str, list[str]]) -> None:
        refused = {}
        for name, projects in lost.items():
            try:
                await self._registry.recover_restriction(name, projects)
            except RegistryRefused as error:
                refused[name] = error.message
            else:
                logger.warning(
                    "resent the restriction of zone %s, which the registry had lost", name, extra=STATE_CHANGE
                )
        self._refused = refused


def _store(txn: Txn, name: str, zone: Mapping[str, Any]) -> list[str] | None:
    """Merge a zone's registered restriction into the stored one. Return its projects if the registry allows more."""
    known = restrictions.get(txn, name)
    registered = restriction_in(zone)
    merged = merge(known, registered)
    if merged != known:
        restrictions.put(txn, name, merged)
        projects = "all" if merged["projects"] is None else first_names(merged["projects"]) or "none"
        logger.info("the projects of zone %s are now: %s", name, projects, extra=STATE_CHANGE)
    is_lost = merged["projects"] != registered["projects"] and "retired" not in zone
    return merged["projects"] if is_lost else None


def restriction_in(zone: Mapping[str, Any]) -> Restriction:
    """Return the restriction in a zone's record from the registry. Raises msgspec.ValidationError."""
    return msgspec.convert(zone.get("restriction", NEVER_RESTRICTED), Restriction)
