"""Network partitions: faults that reset the connections of some links, or silently drop their bytes."""

from __future__ import annotations

import random
from abc import abstractmethod
from collections.abc import Sequence

from chaos.cluster.links import Direction, Mode
from chaos.cluster.under_test import ClusterUnderTest
from chaos.cluster.wan.link import WanLink
from chaos.faults.fault import Aim, Fault


class Partition(Fault):
    """The base class of faults that cut links, at random either by resetting connections or by dropping their bytes."""

    _links: Sequence[str] = ()
    _mode: Mode = "blackhole"
    _direction: Direction | None = None

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._mode = chance.choice(("blackhole", "reset"))
        aim, self._links = self._choose(cluster, chance)
        return Aim(f"{aim.target} ({self._mode})", cut=aim.cut)

    @abstractmethod
    def _choose(self, cluster: ClusterUnderTest, chance: random.Random) -> tuple[Aim, Sequence[str]]:
        """Choose what to partition. Return its description, and the names of the links to cut."""

    def inject(self, cluster: ClusterUnderTest) -> None:
        for link in self._links:
            cluster.links.cut(link, self._direction, mode=self._mode)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.links.heal(self._links)


class LeaderAlone(Partition):
    """A fault that partitions the leader from the other voters. Clients can still connect to it."""

    name = "partition-leader"

    def _choose(self, cluster: ClusterUnderTest, chance: random.Random) -> tuple[Aim, Sequence[str]]:
        leader = cluster.wait_leader()
        return Aim(f"leader {leader} from the other peers"), cluster.wiring.links_of_peer(leader)


class MajorityRing(Partition):
    """A fault that lets each voter reach only its two neighbours in a ring. With three voters, one pair is cut."""

    name = "partition-ring"

    def _choose(self, cluster: ClusterUnderTest, chance: random.Random) -> tuple[Aim, Sequence[str]]:
        ring = chance.sample(cluster.peers, len(cluster.peers))
        near = {frozenset((peer, ring[index - 1])) for index, peer in enumerate(ring)}
        apart = [pair for pair in _pairs(ring) if frozenset(pair) not in near] or [(ring[0], ring[1])]
        links = [
            f"{kind}-{a}-{b}"
            for peer, other in apart
            for a, b in ((peer, other), (other, peer))
            for kind in ("raft", "api")
        ]
        return Aim(f"ring {' '.join(ring)}"), links


class OneWay(Fault):
    """A fault that drops the Raft messages that one voter sends to the others. The voter still receives theirs."""

    name = "partition-one-way"
    _peer = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._peer = chance.choice(cluster.peers)
        return Aim(f"what {self._peer} sends to the other peers")

    def inject(self, cluster: ClusterUnderTest) -> None:
        for other in cluster.peers:
            if other != self._peer:
                cluster.links.cut(f"raft-{self._peer}-{other}", "upstream", mode="blackhole")
                cluster.links.cut(f"raft-{other}-{self._peer}", "downstream", mode="blackhole")

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.links.heal(cluster.wiring.links_of_peer(self._peer))


class ZoneAlone(Partition):
    """A fault that partitions a zone from the registry and from the other zones.

    A cut in the proxy also separates the other zones from each other. If the zone has a packet-level link, the mode
    `blackhole` drops the packets there instead.
    """

    name = "partition-zone"
    _wan_link: WanLink | None = None

    def _choose(self, cluster: ClusterUnderTest, chance: random.Random) -> tuple[Aim, Sequence[str]]:
        zone = chance.choice(list(cluster.zones))
        if self._mode == "blackhole":
            self._wan_link = cluster.wan.get(zone)
        return Aim(f"zone {zone}", cut=(zone,)), cluster.wiring.links_of_zone(zone)

    def inject(self, cluster: ClusterUnderTest) -> None:
        if self._wan_link:
            self._wan_link.cut()
        else:
            super().inject(cluster)

    def heal(self, cluster: ClusterUnderTest) -> None:
        if self._wan_link:
            self._wan_link.heal()
        else:
            super().heal(cluster)


class ZoneFromPeer(Partition):
    """A fault that cuts the link between a zone and one of the registry's voters."""

    name = "partition-zone-peer"

    def _choose(self, cluster: ClusterUnderTest, chance: random.Random) -> tuple[Aim, Sequence[str]]:
        gateway = chance.choice(cluster.gateways)
        peer = chance.choice(cluster.peers)
        return Aim(f"{gateway} from peer {peer}"), [f"registry-{gateway}-{peer}"]


def _pairs(names: Sequence[str]) -> list[tuple[str, str]]:
    return [(peer, other) for index, peer in enumerate(names) for other in names[index + 1 :]]
