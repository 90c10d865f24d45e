"""`rollout`: one base image reaches N simulated zones (1,000), and a quarter as many for comparison.

It passes if `raftreg image distribution --wait` ends with all zones, and a zone gets no more of the changefeed in the
larger cloud. Feed bytes are those of all changes in msgpack, without heartbeats, HTTP and TLS.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time

from ops.soak.images import client
from ops.soak.load.uplink_crowd import names_of
from ops.soak.outcome import Outcome
from ops.soak.runs.many_zones import ZONES, simulated
from raftreg.client.client import Client
from raftreg.model.public_images import LOCATIONS_MAX
from raftreg.state.schema import Image

TRANSFER_MAX_S = 20.0
GROWTH_MAX = 1.05
"""The most that the changefeed's bytes per zone may grow. More zones have longer names."""
_WAIT_S = 240
_NAME = "Debian 13"


async def run(zones: int = ZONES) -> Outcome:
    outcome = Outcome("rollout")
    if sys.platform != "linux":
        outcome.skipped = "the processor time of other processes is read as on Linux"
        return outcome
    # Up to LOCATIONS_MAX zones, each one adds a change.
    fewer, more = [await _roll_out(outcome, count) for count in (max(zones // 4, LOCATIONS_MAX), zones)]
    outcome.require(more <= fewer * GROWTH_MAX, f"the changefeed has grown from {fewer} to {more} bytes per zone")
    return outcome


async def _roll_out(outcome: Outcome, zones: int) -> int:
    """Publish a base image to `zones` simulated zones, and return the bytes of the changefeed per zone."""
    async with simulated(Outcome("start"), zones) as steps, client(steps.cluster) as registry:
        await steps.request("expect_rollout", transfer_max_s=TRANSFER_MAX_S)
        began = time.monotonic()
        image = await _publish(registry)
        options = ("--wait", _WAIT_S, "--json", "--config", steps.cluster.wiring.registry)
        printed = await asyncio.to_thread(
            steps.cluster.raftreg, "image", "distribution", _NAME, *options, timeout_s=_WAIT_S + 60
        )
        took_s = time.monotonic() - began
        held = json.loads(printed)["images"][0]["held"]["count"]
        changes = (await registry.get_image(image["uuid"]))["version"]
        feed_bytes: int = (await steps.request("settle", changes=changes))["feed_bytes"]
    outcome.require(held == zones, f"the wait has ended with {held} of {zones} zones")
    outcome.figures[f"zones_{zones}"] = {"seconds": round(took_s, 1), "changes": changes, "feed_bytes": feed_bytes}
    return feed_bytes // zones


async def _publish(registry: Client) -> Image:
    home = names_of(0)[0]
    size = 1 << 30
    md5 = "5" * 32
    sha512 = "5" * 128
    return await registry.create_image(
        attributes={"name": _NAME, "visibility": "public", "status": "active", "size": size, "checksum": md5},
        home_zone=home,
        locations=[{"zone": home, "store": "default", "key": "original", "size": size, "md5": md5, "sha512": sha512}],
    )
