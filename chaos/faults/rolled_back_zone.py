"""A fault that replaces a gateway's database with an older copy, as when a virtual machine reverts to a snapshot.

The registry has all writes that the gateway acknowledged, but the gateway no longer knows which image numbers it
issued.
"""

from __future__ import annotations

import contextlib
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

from chaos import config
from chaos.cluster.ports import Reservation
from chaos.cluster.processes import ProcessError, wait_until
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault


class RolledBackZone(Fault):
    """A fault that copies a gateway's database, and rolls back to the copy once all newer writes have drained.

    Clients can't connect while the gateway drains, nor until it has caught up, because it has forgotten the newer
    writes. Writes that were parked since the copy are lost, and are reported to the checker as parked.
    """

    name = "rolled-back-zone"
    crashes = True
    alone = True
    _victim = ""

    def why_unavailable(self, cluster: ClusterUnderTest) -> str | None:
        return None if cluster.single_gateways else "no zone has a single gateway"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._victim = chance.choice(cluster.single_gateways)
        return Aim(self._victim, down=(self._victim,))

    def inject(self, cluster: ClusterUnderTest) -> None:
        store = cluster.store_of(self._victim)
        cluster.kill(self._victim)
        shutil.rmtree(_copy_of(store), ignore_errors=True)  # left if the last healing failed
        shutil.copytree(store, _copy_of(store))
        cluster.restart(self._victim)
        # The copy ages only while the gateway serves, and its start can take as long as a fault lasts.
        if not wait_until(lambda: cluster.gateway_status(self._victim) is not None, config.RECOVERY_MAX_S):
            raise ProcessError(f"{self._victim} does not respond {config.RECOVERY_MAX_S:.0f} s after its start")

    def heal(self, cluster: ClusterUnderTest) -> None:
        store = cluster.store_of(self._victim)
        cluster.kill(self._victim)
        if _copy_of(store).exists():
            with _hidden_from_clients(cluster, self._victim) as address:
                _catch_up(cluster, self._victim, address)
                cluster.replace_store(self._victim, _copy_of(store))
                _catch_up(cluster, self._victim, address)
        cluster.restart(self._victim)


def _copy_of(store: Path) -> Path:
    return store.with_name("store of before")


@contextlib.contextmanager
def _hidden_from_clients(cluster: ClusterUnderTest, gateway: str) -> Iterator[str]:
    """Configure the gateway to listen on an address that no client knows during the block, and yield that address."""
    path = cluster.wiring.gateway_dir(gateway) / "zonegw.toml"
    elsewhere = Reservation()
    original = path.read_text(encoding="utf-8")
    path.write_text(original.replace(cluster.wiring.listen(f"images-{gateway}"), elsewhere.address), encoding="utf-8")
    try:
        yield elsewhere.address
    finally:
        path.write_text(original, encoding="utf-8")
        elsewhere.release()


def _catch_up(cluster: ClusterUnderTest, gateway: str, address: str) -> None:
    """Start the gateway, wait until it has drained and reached the registry's present revision, and then kill it."""
    head = cluster.head()
    cluster.restart(gateway)

    def has_caught_up() -> bool:
        status = cluster.gateway_status(gateway, address)
        return (
            status is not None
            and (status["state"], status["queue_depth"]) == ("online", 0)
            and tuple(map(int, status["feed_position"].split("."))) >= head
        )

    try:
        if not wait_until(has_caught_up, config.RECOVERY_MAX_S):
            raise ProcessError(f"{gateway} has not caught up {config.RECOVERY_MAX_S:.0f} s after its start")
    finally:
        cluster.kill(gateway)
