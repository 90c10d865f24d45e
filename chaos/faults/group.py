"""Faults within a group of gateways: failures of its leader or a follower, rolling restarts and leadership
transfers.
"""

from __future__ import annotations

import contextlib
import random
from typing import ClassVar

from chaos import config
from chaos.cluster.groups.group import Group
from chaos.cluster.links import Mode
from chaos.cluster.processes import ProcessError, wait_until
from chaos.cluster.state_file import ClusterError
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault

NO_GROUP = "no zone has several gateways (GROUPS=1 makes one)"
# Before the balancer drops a silent gateway, every client has a request stuck there. The fault must outlast their
# timeout, so that they write again.
_STUCK_S = config.REQUEST_MAX_S


class OfGroup(Fault):
    """The base class of faults within one group of gateways. They can be injected while the zone is partitioned."""

    within_zone = True
    _group: Group

    def why_unavailable(self, cluster: ClusterUnderTest) -> str | None:
        return None if cluster.wiring.groups else NO_GROUP

    def _choose_group(self, cluster: ClusterUnderTest, chance: random.Random) -> Group:
        self._group = chance.choice([*cluster.groups.values()])
        return self._group


class OfOneGateway(OfGroup):
    """The base class of faults in which a group's leader or one follower fails.

    The fault's duration counts from when the zone serves without that gateway, so that clients write meanwhile.
    """

    hits_leader: ClassVar[bool] = True
    _victim = ""

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        group = self._choose_group(cluster, chance)
        leader = group.wait_leader()
        follower = chance.choice([peer for peer in group.peers if peer != leader])
        self._victim = leader if self.hits_leader else follower
        return Aim(self._victim, down=cluster.affected_by(self._victim))

    def _wait_replaced(self) -> None:
        """Wait until the balancer uses all gateways except the failed one, and one of those is the leader."""
        group = self._group
        others = [peer for peer in self._group.peers if peer != self._victim]

        def is_replaced() -> bool:
            return group.balancer.serving() == others and any((group.view(peer) or {}).get("leads") for peer in others)

        if not wait_until(is_replaced, config.RECOVERY_MAX_S, config.POLL_S):
            raise ClusterError(f"{group.gateway} does not serve without {self._victim} after {config.RECOVERY_MAX_S} s")


class KillLeader(OfOneGateway):
    name = "group-kill-leader"

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.kill(self._victim)
        self._wait_replaced()

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.restart(self._victim)


class KillFollower(KillLeader):
    name = "group-kill-follower"
    hits_leader = False


class PauseLeader(OfOneGateway):
    """A fault that pauses a group's leader with SIGSTOP.

    When it resumes, the gateway finds the requests that the balancer sent to it meanwhile.
    """

    name = "group-pause-leader"
    longer_s = _STUCK_S

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.pause(self._victim)
        self._wait_replaced()

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.resume(self._victim)


class PauseFollower(PauseLeader):
    name = "group-pause-follower"
    hits_leader = False


class IsolateLeader(OfOneGateway):
    """A fault that cuts the Raft and API links from the other gateways to a group's leader.

    The balancer still reaches the gateway, and the gateway still reaches the registry and the other gateways' APIs.
    """

    name = "group-partition-leader"
    longer_s = _STUCK_S
    _mode: Mode = "blackhole"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        aim = super().aim(cluster, chance)
        self._mode = chance.choice(("blackhole", "reset"))
        return Aim(f"{aim.target} ({self._mode})", down=aim.down)

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.isolate(self._victim, self._mode)
        self._wait_replaced()

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.reconnect(self._victim)


class IsolateFollower(IsolateLeader):
    name = "group-partition-follower"
    hits_leader = False


class WipeLeader(KillLeader):
    """A fault that kills a group's leader and empties its disk.

    Healing waits until all data have their copies again, so that the next fault may hit another gateway.
    """

    name = "group-wipe-leader"

    def inject(self, cluster: ClusterUnderTest) -> None:
        super().inject(cluster)
        self._group.wipe(self._victim)

    def heal(self, cluster: ClusterUnderTest) -> None:
        super().heal(cluster)
        self._group.wait_healthy()
        self._group.wait_refilled()


class WipeFollower(WipeLeader):
    name = "group-wipe-follower"
    hits_leader = False


class RollingRestart(OfGroup):
    """A fault that restarts a group's gateways in turn with SIGTERM, each once the group is healthy again."""

    name = "group-rolling-restart"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        group = self._choose_group(cluster, chance)
        self._order = chance.sample(group.peers, len(group.peers))
        return Aim(", ".join(self._order), down=(*self._order, group.gateway))

    def inject(self, cluster: ClusterUnderTest) -> None:
        for peer in self._order:
            cluster.stop_process(peer)
            if cluster.processes[peer].exit_status != 0:
                raise ProcessError(f"the gateway did not exit cleanly on SIGTERM: {cluster.processes[peer].ending()}")
            cluster.restart(peer)
            self._group.wait_healthy()

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.restart(*self._order)


class TransferLeadership(OfGroup):
    """A fault that runs `zonegw leader transfer` at a random gateway of a group. The leader chooses its successor."""

    name = "group-transfer"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        group = self._choose_group(cluster, chance)
        self._command_peer = chance.choice(group.peers)
        return Aim(f"leadership of {group.wait_leader()}, at {self._command_peer}")

    def inject(self, cluster: ClusterUnderTest) -> None:
        # During another fault the gateway may be down, or there may be no successor.
        with contextlib.suppress(ProcessError):
            self._group.zonegw(self._command_peer, "leader", "transfer")

    def heal(self, cluster: ClusterUnderTest) -> None:
        return
