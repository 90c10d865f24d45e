"""Unified limits: quotas that operators set in Keystone, as defaults or for single projects.

All limits are fetched periodically. They are stored in the database, for use while Keystone is unreachable.
"""

import logging
from urllib.parse import urlencode

import msgspec

from raftreg.service.mistakes import advice
from raftreg.service.problems import Problem
from raftreg.service.workers import Due, Worker
from zonegw.access.project_map import UNMAPPED, ProjectMap
from zonegw.config.quotas import NAMES, UNBOUNDED, QuotaRules
from zonegw.database import schema
from zonegw.database.store import Store
from zonegw.identity.keystone import Keystone, KeystoneAway

logger = logging.getLogger(__name__)

EVERY = ""
Limits = dict[str, dict[str, int]]
_LISTS = ("registered_limits", "limits")
_TRUNCATED = (
    "Keystone lists only some of its limits, so the others are not enforced: "
    "raise list_limit in [unified_limit] of keystone.conf"
)


class _Service(msgspec.Struct):
    id: str


class _Limit(msgspec.Struct):
    service_id: str
    resource_name: str
    region_id: str | None = None
    project_id: str | None = None
    default_limit: int = 0
    resource_limit: int | None = None


class _List(msgspec.Struct):
    """Keystone's response with a list of services, registered limits or project limits.

    Keystone truncates a list at its `list_limit`, and offers no further pages of limits.
    """

    services: list[_Service] | None = None
    registered_limits: list[_Limit] | None = None
    limits: list[_Limit] | None = None
    truncated: bool = False

    def __post_init__(self) -> None:
        if self.services is None and self.registered_limits is None and self.limits is None:
            raise ValueError("Keystone's response has no list of services or limits")


class UnifiedLimits:
    """Provides each project's quotas: Keystone's unified limits, or the configured `rules` where Keystone has none."""

    def __init__(
        self,
        rules: QuotaRules,
        keystone: Keystone | None,
        service_type: str,
        store: Store,
        projects: ProjectMap = UNMAPPED,
    ) -> None:
        self._projects = projects
        self._rules = rules
        self._keystone = keystone
        self._service_type = service_type
        self._store = store
        self._known: Limits = (store.read().row(schema.UNIFIED_LIMITS) or {}) if rules.keystone else {}
        self._has_failed = False
        self.problem = Problem("unified limits", logger, of_leader=True)

    def bound(self, project: str, name: str) -> int:
        """Return the project's limit for the quota `name`, or UNBOUNDED if there is none."""
        project = self._projects.outward(project)
        for limits in (self._known.get(project, {}), self._known.get(EVERY, {})):
            if name in limits:
                return limits[name]
        return self._rules.bound(project, name)

    def worker(self) -> Worker:
        """Return the worker that fetches the limits every `keystone_refresh_s`, and more often after a failure."""

        async def step() -> Due:
            await self.refresh()
            return Due(self._rules.keystone_refresh_s / (10 if self._has_failed else 1))

        return Worker(step)

    async def refresh(self) -> None:
        """Fetch the limits from Keystone and store them. If that fails, the previous limits stay in force."""
        try:
            limits, is_truncated = await self._fetch()
        except (KeystoneAway, msgspec.DecodeError) as error:
            prefix = "can't fetch the limits from Keystone, so the last known limits apply: "
            self.problem.set(str(error), log_prefix=prefix)
            self._has_failed = True
            return
        found = _of_region(limits, self._rules.keystone_region)
        if is_truncated:
            found = {project: self._known.get(project, {}) | found.get(project, {}) for project in self._known | found}
        self.problem.set(_TRUNCATED if is_truncated else self._warning(limits))
        self._has_failed = False
        if found != self._known:
            with self._store.transaction(reserved=True) as txn:
                txn.set_row(schema.UNIFIED_LIMITS, found)
            self._known = found

    async def _fetch(self) -> tuple[list[_Limit], bool]:
        """Fetch the image service's limits from Keystone. Return them, and whether Keystone truncated a list."""
        services, *lists = await self._lists(f"services?{urlencode({'type': self._service_type})}", *_LISTS)
        ours = {service.id for service in services.services or ()}
        if any(response.truncated for response in lists):
            filters = [
                urlencode({"service_id": service_id, "resource_name": name}) for service_id in ours for name in NAMES
            ]
            lists = await self._lists(*(f"{path}?{query}" for path in _LISTS for query in filters))
        limits = [limit for response in lists for limit in response.registered_limits or response.limits or ()]
        is_truncated = any(response.truncated for response in (services, *lists))
        return [limit for limit in limits if limit.service_id in ours], is_truncated

    async def _lists(self, *paths: str) -> list[_List]:
        if self._keystone is None:
            raise AssertionError("the configuration requires a Keystone for its limits")
        return [msgspec.json.decode(body, type=_List) for body in await self._keystone.get_as_system(*paths)]

    def _warning(self, limits: list[_Limit]) -> str | None:
        """Return a warning if the limits in force may differ from what the operator meant to register."""
        chosen = self._rules.keystone_region
        regions = {limit.region_id for limit in limits}
        named = ", ".join(sorted(filter(None, regions)))
        if not limits:
            return (
                f"Keystone has no limits for a service of type {self._service_type}: create them with `openstack "
                "registered limit create`, or set quotas.keystone = false"
            )
        if chosen and regions.isdisjoint({chosen, None}):
            return f"Keystone has no limits in region {chosen}, only in {named}: correct quotas.keystone_region"
        if not chosen and len(regions - {None}) > 1:
            return f"Keystone has limits in the regions {named}, so the lowest apply: set quotas.keystone_region"
        if unknown := sorted({limit.resource_name for limit in limits}.difference(NAMES)):
            return f"Keystone's limit {unknown[0]} is ignored; {advice(unknown[0], NAMES)}"
        return None


def _of_region(limits: list[_Limit], region: str) -> Limits:
    """Return the limits that apply in `region`, by project and name.

    A limit for the region overrides a limit without a region. If `region` is empty, the lowest of all regions' limits
    overrides it.
    """

    def rank(limit: _Limit) -> tuple[bool, bool, int]:
        return limit.region_id is not None, _value(limit) != UNBOUNDED, -_value(limit)

    found: Limits = {}
    for limit in sorted(limits, key=rank):
        is_of_domain = limit.resource_limit is not None and not limit.project_id
        if limit.resource_name in NAMES and not is_of_domain and (not region or limit.region_id in (None, region)):
            found.setdefault(limit.project_id or EVERY, {})[limit.resource_name] = _value(limit)
    return found


def _value(limit: _Limit) -> int:
    return limit.default_limit if limit.resource_limit is None else limit.resource_limit
