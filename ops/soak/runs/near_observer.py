"""`observer`: N bounded reads (3,000) at a near observer, while the voters are 100 ms away.

The client library knows all endpoints and must choose the observer.
"""

from __future__ import annotations

import asyncio
from functools import partial

from chaos.cluster.cluster import Cluster
from ops.measure.driver import in_turns
from ops.measure.latencies import quantiles_ms
from ops.soak import peers
from ops.soak.outcome import Outcome
from raftreg.client.client import Client

READS = 3000
ONE_WAY_MS = 50
READ_P99_MAX_S = 0.005
MAX_STALENESS_S = 2.0
OBSERVER = "o"
_SETTLE_S = 3.0


async def run(reads: int = READS) -> Outcome:
    outcome = Outcome("observer")
    async with peers.running(proxied=True, observers=(OBSERVER,)) as cluster:
        far = _delay(cluster)
        near = cluster.url(OBSERVER)
        async with Client([*far, near], ssl=cluster.client_context()) as client:
            image = await client.create_image(attributes={"name": "read"})
            await asyncio.sleep(_SETTLE_S)  # the client measures its endpoints, and the observer catches up
            read = partial(client.get_image, image["uuid"], consistency="bounded", max_staleness=MAX_STALENESS_S)
            took = (await in_turns({near: read}, reads))[near]
            endpoint = client.nearest().url
    quantiles = quantiles_ms(took)
    outcome.figures = {
        "reads": len(took),
        **{f"read_{name}": value for name, value in quantiles.items()},
        "read_most_ms": round(max(took) * 1000, 2),
        "round_trip_ms": 2 * ONE_WAY_MS,
    }
    outcome.require(endpoint == near, f"the client found {endpoint} nearest, not {near}")
    outcome.within(
        quantiles["p99_ms"] <= READ_P99_MAX_S * 1000, f"p99 of a bounded read above {READ_P99_MAX_S * 1000:.0f} ms"
    )
    return outcome


def _delay(cluster: Cluster) -> list[str]:
    """Delay the links from the voters to the observer and the clients, and return the URLs of the voters."""
    for name in cluster.links.addresses():
        if OBSERVER in name.split("-")[1:]:
            cluster.links.latency(name, ONE_WAY_MS)
    urls = []
    for peer in cluster.peers:
        address = cluster.links.create(f"far-{peer}", cluster.wiring.listen(f"api-{peer}"))
        cluster.links.latency(f"far-{peer}", ONE_WAY_MS)
        urls.append(f"https://{address}")
    return urls
