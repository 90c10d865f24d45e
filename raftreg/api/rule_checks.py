"""The checks that the leader runs before it proposes a replication rule.

The stores of a zone are known from its heartbeats only. They are not in the state, so apply can't check them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping

from raftreg import errors
from raftreg.model.feature_levels import DEFAULT_RETENTION_LEVEL
from raftreg.peer.leases import LeaseKeeper
from raftreg.service.mistakes import nearest
from raftreg.state.schema import Rule, Zone
from raftreg.state.validators.rule_format import RULES_MAX

_NAMED_MAX = 10


def check_stores(leases: LeaseKeeper, rule: Rule, *, refuse: bool) -> list[str]:
    """Return warnings about target zones that lack, or may lack, the data store that the rule names.

    With `refuse`, raises Conflict if a target is known to lack the store.
    """
    if "store" not in rule:
        return []
    store = rule["store"]
    zones = leases.zones.rows()
    lacking = []
    unknown = []
    for zone in _targets(zones, rule):
        _, report = leases.last_heartbeat(zone)
        if report is None or not report.stores or not zones[zone]["live"]:
            unknown.append(zone)
            continue
        stores = report.stores.split(",")
        if store not in stores:
            lacking.append(f"zone {zone} has no store {store}, only {', '.join(stores)}")
    warnings = []
    if lacking:
        warnings.append(f"{_listed(lacking, '; ')}. Name a store that it has, or add this one to its [[stores]]")
        if refuse:
            raise _UnknownStore(warnings[0])
    if unknown:
        warnings.append(
            f"it is unknown whether zone {_listed(unknown, ', ')} has the store {store}, as when a zone is "
            "unreachable. Without that store, the rule gets no copies there"
        )
    return warnings


class _UnknownStore(errors.Conflict):
    """A replication rule names a data store that one of its target zones lacks."""

    code = "unknown_store"


def _listed(items: list[str], separator: str) -> str:
    more = len(items) - _NAMED_MAX
    return separator.join(items[:_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")


def _targets(zones: Mapping[str, Zone], rule: Rule) -> list[str]:
    """Return the rule's target zones, whose data stores must be checked. Retired zones in `to_zones` are left out.

    Without `to_zones`, these are the successors of each home zone in the ring of zones sorted by name.
    """
    if "to_zones" in rule:
        return [name for name in rule["to_zones"] if name in zones and "retired" not in zones[name]]
    ring = sorted(
        name for name, zone in zones.items() if any(gateway["endpoint"] for gateway in zone["gateways"].values())
    )
    if "from_zones" not in rule or not ring:
        return ring
    targets = set()
    for home in rule["from_zones"]:
        first = bisect_right(ring, home)
        successors = {ring[(first + step) % len(ring)] for step in range(rule["copies"] - 1)}
        targets |= successors - {home}
    return sorted(targets)


def check_zones(zones: Mapping[str, Zone], rule: Rule, *, refuse: bool) -> list[str]:
    """Return a warning for each retired zone that the rule names.

    Like the state machine, raises NotFound for an unknown zone and, with `refuse`, ZoneRetired for a retired target.
    """
    warnings = []
    targets = rule.get("to_zones", [])
    for name in dict.fromkeys((*rule.get("from_zones", ()), *targets)):
        if name not in zones:
            similar = nearest(name, zones)
            advice = f"did you mean {similar}?" if similar else "`raftreg zone list` has all zones"
            raise errors.NotFound(f"zone {name} is not registered; {advice}", code="zone_not_found", zone=name)
        if retired := zones[name].get("retired"):
            effect = "it takes no copies" if name in targets else "no new backup is from there"
            warnings.append(f"zone {name} is retired, so {effect}; its images went to zone {retired['new_home']}")
            if refuse and name in targets:
                raise errors.ZoneRetired(f"{warnings[-1]}. Name another zone", zone=name)
    return warnings


def check_period(rule: Rule, level: int) -> list[str]:
    """Return a warning if the rule's retention period of 0 has no effect at this feature level."""
    if rule.get("keep_s") != 0 or level >= DEFAULT_RETENTION_LEVEL:
        return []
    return [
        f"a retention period of 0 needs feature level {DEFAULT_RETENTION_LEVEL}, and copies get the default until "
        "then. Use --keep 1s, or run `raftreg level raise`"
    ]


def check_rule_limit(rules: Mapping[str, Rule], name: str) -> None:
    """Check that storing the rule `name` stays within `RULES_MAX`. Raises StorageFull, as the state machine would."""
    if name not in rules and len(rules) >= RULES_MAX:
        message = f"there are {RULES_MAX} rules, which is the most: merge or delete some"
        raise errors.StorageFull(message, code="too_many_rules")
