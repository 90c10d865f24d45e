"""`identity`: the latency of `GET /v2/images/{id}` with a token of a real Keystone, compared with a static token.

Keystone confirms the token once. After that it is in the gateway's memory.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
from functools import partial
from pathlib import Path

from chaos.cluster.cluster import Zone
from chaos.cluster.ports import Reservation
from chaos.workloads.images_api import ImagesApi
from ops.dev import setup
from ops.dev.keystone import PASSWORD, keystone
from ops.measure.driver import in_turns
from ops.soak import servers
from ops.soak.outcome import Outcome
from zonegw.identity.static_tokens import create_token

REQUESTS = 5000
RATIO_MAX = 1.1


async def run(requests: int = REQUESTS) -> Outcome:
    """The whole run, with this many requests with each token."""
    outcome = Outcome("identity", {"requests": requests})
    await asyncio.to_thread(setup.prepare, setup.OPENSTACK)
    with tempfile.TemporaryDirectory() as directory:
        base = Path(directory)
        with keystone(base) as users:
            users.add_user("zonegw", "service", "service")
            project = users.add_user("alice", "demo", "member")
            token, _ = users.log_in("alice", PASSWORD, "demo")
            tokens = {
                "static": create_token(base / "tokens.json", user="alice", project=project, roles=["member"]),
                "keystone": token,
            }
            port = Reservation()
            servers.write_config(base, port.address, tokens_file="tokens.json")
            users.accepted_by(base / servers.CONFIG)
            serve = ("serve", "--config", base / servers.CONFIG)
            with servers.serving(base, "gateway", port, "zonegw.cli.main", *serve) as (url, _):
                took = await _measure(url, tokens, requests)
    p50_ms = {name: statistics.median(seconds) * 1000 for name, seconds in took.items()}
    ratio = p50_ms["keystone"] / p50_ms["static"]
    outcome.figures |= {"p50_ms": {name: round(ms, 3) for name, ms in p50_ms.items()}, "ratio": round(ratio, 3)}
    outcome.within(ratio <= RATIO_MAX, f"a request with a cached token of Keystone took {ratio:.2f} times as long")
    return outcome


async def _measure(url: str, tokens: dict[str, str], requests: int) -> dict[str, list[float]]:
    """Seconds of each request. The tokens take turns, so that a slow moment of the machine affects both."""
    async with ImagesApi(Zone(url, tokens["static"])) as api:
        image = (await api.expect(201, "POST", "/v2/images", json={"name": "asked for"})).document()["self"]
        sides = {
            name: partial(api.expect, 200, "GET", image, headers={"X-Auth-Token": tokens[name]}) for name in tokens
        }
        await in_turns(sides, 1)  # Keystone is asked with the first request
        return await in_turns(sides, requests)
