"""Decides whether a zone may be registered, so that no zone reaches all projects unless an operator has said so.

A registered zone without a restriction has all projects. So only a registry's first zone can be registered without the
operator's choice, and the gateways of an unregistered zone can do nothing else than try to register it.
"""

import logging
import time
from collections.abc import Callable

from raftreg import errors
from raftreg.service.human_values import first_names
from raftreg.service.problems import Problem
from raftreg.state import queries
from raftreg.state.encoding.tables import View

logger = logging.getLogger(__name__)

REGISTERING_COMMANDS = ("register_zone", "register_gateway", "open_session")
"""The commands that register their `zone` if it is new, and give it no restriction."""
# How long a refused zone is reported after its last attempt. In a large cloud, a gateway backs off for minutes.
_REPORTED_S = 600


def not_added(zone: str) -> errors.ZoneNotAdded:
    """Return the refusal of a zone for which no operator has chosen the projects."""
    return errors.ZoneNotAdded(
        f"zone {zone} is not added yet: an operator must choose its projects, with `raftreg zone add {zone} "
        f"--project ID` or `raftreg zone add {zone} --all-projects`",
        zone=zone,
    )


class NewZones:
    """Lets exactly one zone be registered without a choice of projects, and reports the zones that wait for a choice.

    Several zones may ask at once. Only the leader proposes commands, and a new leader applies its predecessors' entries
    before a linearizable read. So it is enough that each peer remembers the zone that it has let pass.
    """

    def __init__(self, view: Callable[[], View], epoch: int) -> None:
        self._view = view
        self._epoch = epoch
        self._first: str | None = None
        self._refused_at: dict[str, float] = {}
        self.problem = Problem("new zones", logger, self._describe_waiting)

    def claim_first(self, zone: str, *, is_gateway: bool) -> None:
        """Raise ZoneNotAdded unless the unregistered `zone` is the registry's first. Call it after a read barrier."""
        # A restored backup may be older than the real first zone.
        may_be_first = not is_gateway or self._epoch == 1
        if may_be_first and not queries.counts(self._view())["zones"] and self._first in (None, zone):
            self._first = zone
            return
        if is_gateway:
            self._refused_at[zone] = time.monotonic()
        raise not_added(zone)

    def _describe_waiting(self) -> str | None:
        since = time.monotonic() - _REPORTED_S
        self._refused_at = {
            zone: refused_at
            for zone, refused_at in self._refused_at.items()
            if refused_at > since and queries.get_zone(self._view(), zone) is None
        }
        if not self._refused_at:
            return None
        names = first_names(sorted(self._refused_at))
        return (
            f"the gateways of these zones are refused, and queue their writes: {names}. "
            "Add each with `raftreg zone add ZONE` and its projects, or revoke its gateway's certificate"
        )
