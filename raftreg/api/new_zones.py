"""Decides whether a zone may be registered, so that no zone reaches all projects unless an operator has said so.

A registered zone without a restriction has all projects. So only a registry's first zone can be registered without the
operator's choice, and the gateways of an unregistered zone can do nothing else than try to register it.
"""

from raftreg import errors
from raftreg.state import queries
from raftreg.state.encoding.tables import View

REGISTERING_COMMANDS = ("register_zone", "register_gateway", "open_session")
"""The commands that register their `zone` if it is new, and give it no restriction."""


def not_added(zone: str) -> errors.ZoneNotAdded:
    """Return the refusal of a zone for which no operator has chosen the projects."""
    return errors.ZoneNotAdded(
        f"zone {zone} is not added yet: an operator must choose its projects, with `raftreg zone add {zone} "
        f"--project ID` or `raftreg zone add {zone} --all-projects`",
        zone=zone,
    )


class FirstZone:
    """Lets exactly one zone be registered without a choice of projects, even if several ask at once.

    Only the leader proposes commands, and a new leader applies its predecessors' entries before a linearizable read.
    So it is enough that each peer remembers the zone that it has let pass.
    """

    def __init__(self) -> None:
        self._name: str | None = None

    def claim(self, view: View, zone: str) -> None:
        """Raise ZoneNotAdded unless `zone` is the registry's first. `view` must come from a linearizable read."""
        if queries.counts(view)["zones"] or self._name not in (None, zone):
            raise not_added(zone)
        self._name = zone
