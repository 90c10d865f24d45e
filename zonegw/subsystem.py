"""Subsystems. Each package with background work has one, in its module `subsystem`: it builds the parts of the package,
and gives their tasks and their status. `zonegw.gateway.role` builds the subsystems in order."""

from collections.abc import Callable, Coroutine
from typing import Any

Run = Callable[[], Coroutine[Any, Any, None]]
Tasks = dict[str, Run]
Problems = dict[str, str | None]


class Subsystem:
    # The fields of `document` that only the leader of a group knows. The other gateways repeat them.
    OF_LEADER: tuple[str, ...] = ()

    def tasks(self) -> Tasks:
        """Background tasks, by the name under which the status shows their failures. None of them returns."""
        return {}

    def document(self) -> dict[str, Any]:
        """Fields of the status document."""
        return {}

    def problems(self) -> Problems:
        """What is wrong at this gateway, for the `errors` of the status."""
        return {}

    def zone_problems(self) -> Problems:
        """The same for what only the leader of a group knows. The other gateways repeat it."""
        return {}
