"""The runner of a gateway's background workers. No single fault stops the gateway.

A worker quarantines a row that it can't process (`database.quarantine`) and continues. Any other error is logged and
shown in the status, and the worker starts again with backoff. Only a failure of the metadata store or a lack of memory
stops the process.
"""

import logging
from collections.abc import Callable

from raftreg.service.workers import Delays, Runner
from zonegw.config.limits import Limits
from zonegw.database.quarantine import is_fatal
from zonegw.errors import Degraded, RegistryAway

logger = logging.getLogger(__name__)


class Background(Runner):
    """A `Runner` with a gateway's settings and fatal errors."""

    def __init__(self, limits: Limits, reaches_registry: Callable[[], bool] = lambda: True) -> None:
        restart = Delays(limits.task_restart_min_s, limits.task_restart_max_s)

        def is_due_to_partition(error: Exception) -> bool:
            return isinstance(error, RegistryAway | Degraded) and not reaches_registry()

        super().__init__(restart=restart, is_fatal=is_fatal, is_due_to_partition=is_due_to_partition, log=logger)
