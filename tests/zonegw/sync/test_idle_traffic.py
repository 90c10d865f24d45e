"""The traffic between an idle gateway and the registry doesn't depend on the size or the age of the cloud."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from raftreg.credentials.handshake import RegistryConnection
from raftreg.credentials.revocations import RevocationList
from raftreg.protocol.cloud_size import ZONES_PER_S
from raftreg.state.encoding.tables import hash16
from tests.harness.gateway import Zone, running, until
from tests.harness.registry import Registry
from tests.harness.revocations import revoke_many
from zonegw.database import schema
from zonegw.sync.revocations import LEADER_EVERY_PERIODS, Revocations
from zonegw.sync.zones import FEED_TRUSTED_PERIODS

pytestmark = pytest.mark.slow

# The most zones with which a gateway keeps its shortest intervals, so that longer ones can't hide larger messages.
ZONES = ZONES_PER_S - 2
# In this many periods of `zones_refresh_s`, each periodic request is sent at least once.
PERIODS = max(LEADER_EVERY_PERIODS, FEED_TRUSTED_PERIODS) + 2


@pytest.fixture
def counted(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the gateway's `periods`, and the `bytes` that it passes through TLS to and from the registry."""
    counts: Counter[str] = Counter()
    real_read, real_write, real_fetch = RegistryConnection.read, RegistryConnection.write, Revocations._fetch

    def read(self: RegistryConnection, *arguments: Any) -> Any:
        received = real_read(self, *arguments)
        counts["bytes"] += received if isinstance(received, int) else len(received)
        return received

    def write(self: RegistryConnection, data: Any) -> int:
        counts["bytes"] += len(data)
        return real_write(self, data)

    async def fetch(self: Revocations) -> None:
        await real_fetch(self)
        counts["periods"] += 1

    monkeypatch.setattr(RegistryConnection, "read", read)
    monkeypatch.setattr(RegistryConnection, "write", write)
    monkeypatch.setattr(Revocations, "_fetch", fetch)
    return counts


async def idle_bytes(counted: Counter[str]) -> int:
    """Return the bytes of `PERIODS` periods, after as many in which the gateway reads what has changed."""
    for _ in range(2):
        counted.clear()
        await until(lambda: counted["periods"] >= PERIODS, "the periodic requests")
    return counted["bytes"]


async def add_zones(cluster: Registry, numbers: range) -> None:
    """Register restricted zones that have a gateway each, and all have a data store in the same storage."""
    commands: list[Any] = []
    for number in numbers:
        zone = f"site-{number}"
        # Real IDs are hashes, which don't compress.
        places = {store: [hash16(f"{zone}/{store}".encode()).hex()] for store in ("disks", "ceph", "s3")}
        places["central"] = ["c" * 32]
        commands += [
            {
                "op": "register_gateway",
                "zone": zone,
                "gateway": f"{zone}-1",
                "endpoint": f"https://{zone}.invalid:9293",
            },
            {"op": "restrict_zone", "zone": zone, "projects": [f"project-{number}"]},
            {"op": "set_places", "zone": zone, "places": places},
        ]
    results = await cluster.peers["a"].proposer.propose(commands)
    assert all("ok" in result for result in results), results


def has_caught_up(zone: Zone, zones: int, revocations: RevocationList) -> bool:
    read = zone.gateway.store.committed()
    has_zones = zone.gateway.sync.zones.count() == zones + 1 and len(read.row(schema.SHARED_PLACES) or ()) == zones
    return has_zones and read.row(schema.REVOCATIONS_DIGEST) == revocations.digest()


async def test_an_idle_zone_has_the_same_traffic_with_many_revocations_and_zones_as_with_few(
    cluster: Registry, tmp_path: Path, counted: Counter[str]
) -> None:
    await add_zones(cluster, range(2))
    revoked = await revoke_many(cluster, range(2))
    async with running(tmp_path / "fra", registry=cluster, zones_refresh_s=0.1) as fra:
        few = RevocationList(revoked)
        await until(lambda: has_caught_up(fra, 2, few), "the short lists")
        with_few = await idle_bytes(counted)
        await add_zones(cluster, range(2, ZONES))
        many = RevocationList(revoked + await revoke_many(cluster, range(2, 2000)))
        await until(lambda: has_caught_up(fra, ZONES, many), "the long lists")
        with_many = await idle_bytes(counted)
    print(f"bytes in {PERIODS} periods: {with_few} with few, {with_many} with many")
    assert 0 < with_many < 1.5 * with_few
