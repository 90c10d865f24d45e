"""The filter of a changefeed consumer. The feed, its bootstrap and the consumer use the same rules."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raftreg import errors
from raftreg.model.restrictions import RestrictedZone
from raftreg.state.encoding.index_definitions import zones_of
from raftreg.state.validators.image_rules import MEMBER_CHARS_MAX, VISIBILITIES

KINDS = ("image", "zone", "session", "block", "epoch", "project", "level", "metadef", "revocation", "rule")
"""The kinds of changes that a feed filter can select."""

FILTERS = ("kind", "tenant", "visibility")
"""The names of the query parameters that make up a feed filter."""

PROJECTS_MAX = 10_000
"""The maximum number of tenants in a filter with a `zone`. They take a megabyte of the peer's memory."""
PARTS_MAX = 512
"""The maximum number of parts (index lookups) in one request to the `selection` route."""
EVERY_ZONE = "*"
"""The wildcard zone under which the index `held_by` lists the images without an owner, since every zone needs them.

Gateways look it up through the `selection` route.
"""

_KINDS_OF_RESTRICTED = ("image", "zone", "epoch", "project", "level", "metadef", "revocation")
_SEEN_BY_ALL = ("community", "public")


@dataclass(frozen=True, slots=True)
class FeedFilter:
    """Selects changes by kind, tenant and visibility. An empty set matches everything. A change of an image must match
    all three, a change of a project its kind and tenant, and any other change only its kind.

    A tenant matches an image that Images v2 shows to it by ID: one that it owns, one that is public or community, even
    if hidden, and a shared one of which it is a member with any status. A change of a project matches its own tenant.

    Images that a rule replicates to `replica_zone` match in addition to the tenants' images. This field is not a query
    parameter: the registry uses the zone of the requesting gateway.

    `zone` is set by a gateway that learns its tenants from their requests, and may have none yet. The filter then also
    matches images without an owner, and images that the zone is home to, has data of, or will receive by a rule.

    With `quiet`, the feed may leave out changes of leases, sessions and blocks, and delays the other changes until its
    next heartbeat.
    """

    kinds: frozenset[str] = frozenset()
    tenants: frozenset[str] = frozenset()
    visibilities: frozenset[str] = frozenset()
    replica_zone: str | None = None
    zone: str | None = None
    quiet: bool = False
    restricted: RestrictedZone | None = None
    """The rights of a restricted consumer, which narrow all of the above. The registry takes them from its state."""

    @property
    def images_are_narrowed(self) -> bool:
        return bool(self.tenants or self.visibilities or self.zone or self.restricted)

    def wants(self, kind: str) -> bool:
        if self.restricted and kind not in _KINDS_OF_RESTRICTED:
            return False
        return not self.kinds or kind in self.kinds

    def shows(self, image: Mapping[str, Any]) -> bool:
        """Return whether the filter includes an image, given as a whole or as an `Audience` (its fields for filtering).

        A consumer that narrows its filter uses this to find the images to drop.
        """
        if not self.wants("image") or (self.restricted and not self.restricted.may_read(image)):
            return False
        visibility = image["visibility"]
        if self.visibilities and visibility not in self.visibilities:
            return False
        if not (self.tenants or self.zone) or visibility in _SEEN_BY_ALL or image["owner"] in self.tenants:
            return True
        if self.zone and (image["owner"] is None or self.zone in zones_of(image)):
            return True
        if "replication" in image and (self.zone or self.replica_zone) in image["replication"]["zones"]:
            return True
        return visibility == "shared" and ("ownerless" in image or not self.tenants.isdisjoint(image["members"]))

    def shows_project(self, project: str) -> bool:
        if self.restricted and project not in self.restricted.projects:
            return False
        return not (self.tenants or self.zone) or project in self.tenants

    def to_query(self, prefix: str = "") -> dict[str, list[str]]:
        """Return the query parameters of the filter."""
        values = {"kind": self.kinds, "tenant": self.tenants, "visibility": self.visibilities}
        return {prefix + name: sorted(chosen) for name, chosen in values.items() if chosen}


ALL = FeedFilter()


def parse_filter(values: Callable[[str], Sequence[str]], values_max: int, prefix: str = "") -> FeedFilter:
    """Parse a feed filter from query parameters; `values` returns all values of a parameter. Raises BadRequest."""

    def parse_values(name: str, known: Collection[str] | None) -> frozenset[str]:
        name = prefix + name
        chosen = values(name)
        if len(chosen) > values_max:
            raise errors.BadRequest(f"{name} has {len(chosen)} values; at most {values_max} are allowed")
        for value in chosen:
            if known is not None and value not in known:
                raise errors.BadRequest(f"{name} must be one of {', '.join(known)}, not {value[:40]!r}")
            if not 0 < len(value) <= MEMBER_CHARS_MAX:
                raise errors.BadRequest(f"{name} must have 1 to {MEMBER_CHARS_MAX} characters")
        return frozenset(chosen)

    kinds, tenants, visibilities = map(parse_values, FILTERS, (KINDS, None, VISIBILITIES))
    return FeedFilter(kinds, tenants, visibilities)
