"""Faults that delay, throttle or repeatedly cut links."""

from __future__ import annotations

import contextlib
import random

from chaos import config
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault


class Latency(Fault):
    """The base class of faults that delay the links of one peer or gateway, possibly beyond an election timeout."""

    _links: tuple[str, ...] = ()
    _ms = 0

    def _choose_delay(self, victim: str, links: tuple[str, ...], chance: random.Random) -> Aim:
        self._links = links
        self._ms = chance.choice(config.FAULT_LATENCIES_MS)
        return Aim(f"{victim} by {self._ms} ms each way")

    def inject(self, cluster: ClusterUnderTest) -> None:
        for link in self._links:
            cluster.links.latency(link, self._ms)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.links.latency(self._links, 0)


class FarPeer(Latency):
    """A fault that adds latency between one voter and the other voters and observers."""

    name = "latency-peer"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        victim = chance.choice(cluster.peers)
        links = tuple(link for link in links_at(cluster, victim) if not link.startswith("registry-"))
        return self._choose_delay(victim, links, chance)


class FarZone(Latency):
    """A fault that adds latency to a gateway's links to the registry, and to the link on which other zones reach it."""

    name = "latency-zone"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        victim = chance.choice(cluster.gateways)
        return self._choose_delay(victim, links_at(cluster, victim), chance)


def links_at(cluster: ClusterUnderTest, name: str) -> tuple[str, ...]:
    """Return the names of the proxied links that begin or end at a peer, observer or gateway.

    Of the links between zones, only a gateway's incoming link is included.
    """
    return tuple(link for link in cluster.links.addresses() if _is_end(link, name))


def _is_end(link: str, name: str) -> bool:
    kind, _, ends = link.partition("-")
    return ends == name if kind == "interzone" else ends.startswith(f"{name}-") or ends.endswith(f"-{name}")


class Bandwidth(Fault):
    """A fault that throttles the proxied links of one voter or gateway, so that data pile up."""

    name = "bandwidth"
    _links: tuple[str, ...] = ()
    _kib_per_s = 0

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        victim = chance.choice([*cluster.peers, *cluster.gateways])
        self._kib_per_s = chance.choice(config.FAULT_BANDWIDTHS_KIB_PER_S)
        self._links = links_at(cluster, victim)
        return Aim(f"{victim} to {self._kib_per_s} KiB/s")

    def inject(self, cluster: ClusterUnderTest) -> None:
        for link in self._links:
            cluster.links.throttle(link, self._kib_per_s)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.links.throttle(self._links, None)


class Flapping(Fault):
    """A fault that repeatedly cuts and heals two links of one peer or gateway."""

    name = "flapping"

    def __init__(self) -> None:
        self._links: list[str] = []
        self._down_s = self._up_s = 0.0
        self._flaps = contextlib.ExitStack()

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        victim = chance.choice([*cluster.peers, *cluster.gateways])
        self._links = chance.sample(links_at(cluster, victim), 2)
        self._down_s = chance.uniform(0.1, 0.6)
        self._up_s = chance.uniform(0.1, 0.6)
        return Aim(" and ".join(self._links))

    def inject(self, cluster: ClusterUnderTest) -> None:
        for link in self._links:
            self._flaps.enter_context(cluster.links.flap(link, down_s=self._down_s, up_s=self._up_s))

    def heal(self, cluster: ClusterUnderTest) -> None:
        self._flaps.close()
