"""The faults of the group simulation. Each function injects one if that is possible, and returns whether it did.

Faults of one peer prefer the leader. A majority of the peers keeps its disks under all faults but `recover`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from chaos.simulation.disks import damage_write_ahead
from zonegw.errors import GatewayError
from zonegw.group import offline
from zonegw.group.directory import replica_directory

if TYPE_CHECKING:
    from chaos.simulation.group.peers import GroupPeer
    from chaos.simulation.group.schedule import GroupSchedule

Fault = Callable[["GroupSchedule"], bool]
# Seconds in which every request to the registry gets a delayed copy.
DELAYING_S = 2.0


def kill(schedule: GroupSchedule) -> bool:
    """Kill a peer of the group, usually the leader, as SIGKILL does. The schedule restarts it later."""
    victim = schedule.victim()
    if victim is None:
        return False
    victim.crash()
    schedule.world.note(f"{victim.name} is killed")
    return True


def power_cut(schedule: GroupSchedule) -> bool:
    """Kill all peers of the group at once."""
    for peer in schedule.peers:
        peer.crash()
    schedule.world.note("all peers are killed")
    return True


def pause(schedule: GroupSchedule) -> bool:
    """Pause a peer of the group for a while, as SIGSTOP does."""
    victim = schedule.victim()
    if victim is None:
        return False
    seconds = schedule.duration_s()
    victim.paused_until = schedule.world.now + seconds
    schedule.world.note(f"{victim.name} is paused for {seconds} s")
    return True


def failing_disk(schedule: GroupSchedule) -> bool:
    """Make the next commit of a peer fail, before or after it has reached the disk."""
    victim = schedule.victim()
    if victim is None:
        return False
    victim.commit_fails = schedule.random.choice(("before", "after"))
    schedule.world.note(f"the next commit of {victim.name} will fail {victim.commit_fails} it is on the disk")
    return True


def flap(schedule: GroupSchedule) -> bool:
    """Break a random connection, at one end or at both."""
    if not schedule.world.network.connections:
        return False
    connection = schedule.random.choice(schedule.world.network.connections)
    schedule.world.reset(connection, schedule.random.choice(("dialler", "listener", "both")))
    return True


def one_way(schedule: GroupSchedule) -> bool:
    """Block the traffic from one random peer to another, in that direction only."""
    names = [peer.name for peer in schedule.members()]
    if len(names) < 2:
        return False
    a, b = schedule.random.sample(names, 2)
    schedule.block({(a, b)})
    return True


def partition(schedule: GroupSchedule) -> bool:
    """Partition up to half of the peers from the others. All peers still reach clients and the registry."""
    victim = schedule.victim()
    members = schedule.members()
    if victim is None:
        return False
    side = [victim, *schedule.random.sample(members, schedule.random.randrange(max(1, len(members) // 2)))]
    schedule.block({(a.name, b.name) for a in schedule.peers for b in schedule.peers if (a in side) != (b in side)})
    return True


def isolation(schedule: GroupSchedule) -> bool:
    """Block all incoming traffic of one peer, all its outgoing traffic, or both, including that with the registry."""
    victim = schedule.victim()
    if victim is None:
        return False
    others = [name for name in schedule.world.processes if name != victim.name]
    incoming = {(other, victim.name) for other in others}
    outgoing = {(victim.name, other) for other in others}
    schedule.block(schedule.random.choice((incoming, outgoing, incoming | outgoing)))
    return True


def zone_cut(schedule: GroupSchedule) -> bool:
    """Partition the zone from the registry, or block only the registry's responses, for four times a fault's usual
    duration.
    """
    responses = {(schedule.registry.name, peer.name) for peer in schedule.peers}
    requests = {(b, a) for a, b in responses}
    schedule.block(schedule.random.choice((responses, responses | requests)), times=4)
    return True


def late_requests(schedule: GroupSchedule) -> bool:
    """Duplicate the requests to the registry for a while. The copies arrive late, possibly after a failover."""
    schedule.delays_requests_until = schedule.world.now + DELAYING_S
    schedule.world.note("requests to the registry get delayed copies")
    return True


def hand_over(schedule: GroupSchedule) -> bool:
    """Start a leadership transfer, to a random peer or to one that the leader chooses."""
    leader = next((peer for peer in schedule.peers if peer.leads), None)
    roles = None if leader is None else leader.roles
    if leader is None or roles is None:
        return False
    to = schedule.random.choice((None, None, schedule.random.choice(schedule.members()).name))

    async def transfer() -> None:
        with contextlib.suppress(GatewayError):
            schedule.outcome.counts["transfers"] += await roles.transfer_leadership(to) != leader.name

    leader.spawn(transfer())
    schedule.world.note(f"{leader.name} transfers leadership to {to or 'any'}")
    return True


def wiped_disk(schedule: GroupSchedule) -> bool:
    """Delete a peer's data directory and let it rejoin, provided that a majority keeps its data."""
    victim = _victim_that_may_lose_data(schedule)
    if victim is None:
        return False
    victim.wipe()
    schedule.outcome.counts["wipes"] += 1
    schedule.world.note(f"{victim.name} gets an empty disk and rejoins")
    return True


def damaged_write_ahead(schedule: GroupSchedule) -> bool:
    """Kill a peer and destroy its write-ahead file, provided that a majority keeps its data."""
    victim = _victim_that_may_lose_data(schedule)
    if victim is None or not victim.alive:
        return False
    victim.crash()
    victim.lacks_data = True
    done = damage_write_ahead(replica_directory(victim.config.data_dir), schedule.random)
    schedule.world.note(f"the write-ahead file of {victim.name} is {done}")
    return True


def _victim_that_may_lose_data(schedule: GroupSchedule) -> GroupPeer | None:
    victim = schedule.victim()
    members = schedule.members()
    if victim is None or not victim.is_member or schedule.operator.plan:
        return None
    is_minority = 2 * sum(peer.lacks_data or peer is victim for peer in members) < len(members)
    return victim if is_minority else None


def replaced_peer(schedule: GroupSchedule) -> bool:
    """Have the operator replace a peer: remove it and add it again, or add a spare first. Other faults continue."""
    victim = schedule.victim()
    members = schedule.members()
    if victim is None or not victim.is_member or schedule.operator.plan or any(peer.lacks_data for peer in members):
        return False
    spares = [peer for peer in schedule.peers if not peer.is_member and peer.is_witness == victim.is_witness]
    if spares and schedule.random.random() < 0.5:
        schedule.operator.add(spares[0])
        schedule.operator.remove(victim)
    else:
        schedule.operator.remove(victim)
        schedule.operator.add(victim)
    schedule.world.note(f"an operator begins to replace {victim.name}")
    return True


def recover(schedule: GroupSchedule) -> bool:
    """Lose all peers but one gateway, which continues alone as after `zonegw recover`. The others are added again."""
    members = schedule.members()
    candidates = [peer for peer in members if not peer.is_witness and not peer.lacks_data]
    if schedule.operator.plan or not candidates or not schedule.clients.history.is_exact:
        return False
    schedule.random.shuffle(candidates)
    survivor = min(candidates, key=lambda peer: peer.raft.journal.last_index if peer.raft else 0)  # the worst choice
    for peer in schedule.peers:
        peer.crash()
        peer.is_member = peer is survivor
    offline.recover(survivor.config)
    schedule.clients.history.is_exact = False
    schedule.world.note(f"{survivor.name} recovers the group alone")
    schedule.begin_with(survivor, [peer for peer in members if peer is not survivor])
    return True


FAULTS: dict[str, Fault] = {
    kind.__name__.replace("_", "-"): kind
    for kind in (
        kill,
        power_cut,
        pause,
        failing_disk,
        flap,
        one_way,
        partition,
        isolation,
        zone_cut,
        late_requests,
        hand_over,
        wiped_disk,
        damaged_write_ahead,
        replaced_peer,
        recover,
    )
}
