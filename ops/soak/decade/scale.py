"""Scales the product's limits down to the decade's small load, so that a leak reaches them within a few years."""

import importlib
import sys
from typing import Any

from ops.soak.decade.clock import YEAR_S
from zonegw.database.image_cache import DecodedImages
from zonegw.sync import forgetting

_SESSION_WINDOW = 63
_DECODED_IMAGES_BYTES = 16 << 10
# By module and name. A limit leaves room for about twice the live entries, and a cache is full within a year or two.
_CONSTANTS: dict[tuple[str, str], int] = {
    ("zonegw.copies.findings", "SERVERS_MAX"): 64,
    ("zonegw.copies.health_report", "OWNERS_MAX"): 2,
    ("zonegw.database.markers", "MARKERS_MAX"): 32,
    ("zonegw.database.deleted_points", "POINTS_MAX"): 32,
    ("raftreg.state.limits", "SESSION_WINDOW"): _SESSION_WINDOW + 1,
    ("zonegw.config.limits", "SESSION_WINDOW_MAX"): _SESSION_WINDOW,
    ("raftreg.service.aiohttp_internals", "_URLS_MAX"): 2,
    ("zonegw.access.policy", "_DECISIONS_MAX"): 16,
    ("raftreg.protocol.feed_filter", "PROJECTS_MAX"): 96,
    ("raftreg.state.limits", "GATEWAYS_PER_ZONE_MAX"): 16,
    # Idle time is counted in steps of a worker, and that takes one step in each round.
    ("zonegw.sync.forgetting", "IDLE_MIN_S"): int(forgetting.REVIEW_PERIOD_S),
    ("zonegw.sync.forgetting", "IDLE_MAX_S"): int(2 * forgetting.REVIEW_PERIOD_S),
    # These are filled or emptied in batches. A sample may fall anywhere in a batch, so it must be within the noise.
    ("raftreg.raft.snapshots", "COMPACTED_ENTRIES_MAX"): 8,
    ("raftreg.listeners.request_log", "_IDS_AT_ONCE"): 8,
    # The registry takes a longer gap between two entries for a wrong clock.
    ("raftreg.state.limits", "CLOCK_STEP_MAX_US"): YEAR_S * 1_000_000,
}

REGISTRY_LIMITS: dict[str, Any] = {"log_keep_entries": 100, "digests_kept_max": 4, "feed_encoded_max_bytes": 64 << 10}
GATEWAY_LIMITS: dict[str, Any] = {
    "deleted_uuids_max": 32,
    "session_window": _SESSION_WINDOW,
    "tenants_max": 4,
    "tokens_cached_max": 16,
    "withdrawn_keys_max": 4,
    # Each step of the clock ends the requests in flight. These only shorten the wait for the next ones.
    "heartbeat_interval_s": 0.1,
    "retry_delay_min_s": 0.01,
    "retry_delay_max_s": 0.05,
}


def scale_constants() -> None:
    """Replace the product's constants by their scaled values, also in the modules that have imported them."""
    DecodedImages.__init__.__defaults__ = (_DECODED_IMAGES_BYTES,)
    for (home, name), scaled in _CONSTANTS.items():
        original = getattr(importlib.import_module(home), name)
        for module in list(sys.modules.values()):
            if module.__name__.startswith(("raftreg.", "zonegw.")) and vars(module).get(name) is original:
                setattr(module, name, scaled)
