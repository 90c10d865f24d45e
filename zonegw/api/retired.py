"""The paths that a retired zone's gateway still serves, so that operators can find out why it refuses other
requests.
"""

from raftreg.console import page
from raftreg.listeners.monitoring import PROBE_PATHS
from zonegw.api.console import OVERVIEW_PATH

_STILL_SERVED = frozenset({*PROBE_PATHS, "/metrics", "/zonegw/v1/status", "/zonegw/v1/openapi.json", OVERVIEW_PATH})


def is_still_served(path: str) -> bool:
    """Return whether a retired zone still serves `path`. All other paths get 503, including /healthcheck."""
    return path in _STILL_SERVED or path.startswith(page.ROUTES)
