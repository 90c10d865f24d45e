"""The base class of the gateway's subsystems.

Packages such as `blobs` and `sync` define a subsystem in their module `subsystem`. It builds the package's parts, and
provides their workers, figures, problems and limits. `zonegw.gateway.role` builds the subsystems in order.
"""

from collections.abc import Mapping

from raftreg.service.limit_use import Limit
from raftreg.service.problems import Problem
from raftreg.service.workers import Workers


class Subsystem:
    def workers(self) -> Workers:
        """Return this subsystem's background workers."""
        return {}

    def document(self) -> Mapping[str, object]:
        """Return this subsystem's status record, whose type is a part of `zonegw.gateway.status.StatusDocument`."""
        return {}

    def problems(self) -> list[Problem]:
        """Return the kinds of problems that this subsystem can have, for the `errors` in the status."""
        return []

    def limits(self) -> list[Limit]:
        """Return this subsystem's limits that ordinary use can reach over time."""
        return []
