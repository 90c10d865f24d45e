"""The Images API of a retired zone: only what operators need to find out why still answers."""

from raftreg.console import page
from raftreg.listeners.monitoring import PROBE_PATHS
from zonegw.api.console import OVERVIEW_PATH

_STILL_SERVED = frozenset({*PROBE_PATHS, "/metrics", "/zonegw/v1/status", "/zonegw/v1/openapi.json", OVERVIEW_PATH})


def is_still_served(path: str) -> bool:
    """All other paths get 503, also the health check."""
    return path in _STILL_SERVED or path.startswith(page.ROUTES)
