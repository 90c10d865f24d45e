"""A project's quotas as the Images API reports them."""

from typing import Any

from tests.harness.gateway import Zone


async def usage_shown(zone: Zone, **options: Any) -> dict[str, tuple[int, int]]:
    """Return (limit, usage) for each quota of the user's project, by name."""
    rows = (await zone.get("/v2/info/usage", **options))["usage"]
    return {name: (row["limit"], row["usage"]) for name, row in rows.items()}
