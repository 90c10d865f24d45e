"""The base class of the gateway's subsystems.

Packages such as `blobs` and `sync` define a subsystem in their module `subsystem`. It builds the package's parts, and
provides their background tasks and status. `zonegw.gateway.role` builds the subsystems in order.
"""

from collections.abc import Callable, Coroutine
from typing import Any

Run = Callable[[], Coroutine[Any, Any, None]]
Tasks = dict[str, Run]
Problems = dict[str, str | None]


class Subsystem:
    # The fields of `document` that only a group's leader knows. The other gateways report the leader's values.
    OF_LEADER: tuple[str, ...] = ()

    def tasks(self) -> Tasks:
        """Return this subsystem's background tasks, by the name under which the status shows their failures. Each runs
        until cancelled.
        """
        return {}

    def document(self) -> dict[str, Any]:
        """Return this subsystem's fields of the gateway's status document."""
        return {}

    def problems(self) -> Problems:
        """Return this gateway's problems by component, for the `errors` in its status. None means no problem."""
        return {}

    def zone_problems(self) -> Problems:
        """Return the zone-wide problems, by component, that only a group's leader knows. The other gateways report the
        leader's values.
        """
        return {}
