"""The faults of the registry simulation. Each function injects one if that is possible, and returns whether it did.

Except in the disasters of `epochs`, at most a minority of the voters lacks its data at any time. A voter's disk is
replaced by an older copy, or by an empty one without `raftreg rejoin`, only if the other voters remember its log
position (see `raftreg.raft.positions`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from chaos.simulation.disks import damage_write_ahead
from chaos.simulation.epochs import recovered, restored
from chaos.simulation.operator import voter_change
from chaos.simulation.world import DAY_US
from raftreg import errors

if TYPE_CHECKING:
    from chaos.simulation.schedule import Schedule

Fault = Callable[["Schedule"], bool]
PAUSE_S = (0.3, 1.2, 3.0, 8.0)
JUMP_S = (0.5, 2.0, 30.0)
WALL_JUMP_US = (-3_600_000_000, -2_000_000, 2_000_000, 3_600_000_000)
SLOW_COMMIT_S = (0.2, 0.6, 1.5)


def crash(schedule: Schedule) -> bool:
    """Kill a random peer, as SIGKILL does. The schedule restarts it later."""
    victim = schedule.draw(schedule.world.up())
    if victim is None:
        return False
    victim.crash()
    schedule.world.note(f"{victim.name} is killed")
    return True


def power_cut(schedule: Schedule) -> bool:
    """Kill all running peers at once."""
    victims = schedule.world.up()
    for victim in victims:
        victim.crash()
    schedule.world.note("all peers are killed")
    return bool(victims)


def failing_disk(schedule: Schedule) -> bool:
    """Make the next durable commit of a random peer fail, before or after it has reached the disk."""
    victim = schedule.draw([peer for peer in schedule.world.up() if not peer.commit_fails])
    if victim is None:
        return False
    victim.commit_fails = schedule.random.choice(("before", "after"))
    schedule.world.note(f"the next commit of {victim.name} will fail {victim.commit_fails} it is on the disk")
    return True


def slow_disk(schedule: Schedule) -> bool:
    """Slow down every disk commit of a random peer, until the fault is healed."""
    victim = schedule.draw([peer for peer in schedule.world.up() if not peer.commit_takes_s])
    if victim is None:
        return False
    victim.commit_takes_s = schedule.random.choice(SLOW_COMMIT_S)
    schedule.repair_later(lambda: setattr(victim, "commit_takes_s", 0.0))
    schedule.world.note(f"commits of {victim.name} take {victim.commit_takes_s} s")
    return True


def slow_disks(schedule: Schedule) -> bool:
    """Slow down the disk commits of all peers, as on overloaded shared storage. Writes must continue, if slowly."""
    takes_s = schedule.random.choice(SLOW_COMMIT_S)
    schedule.slow_disks_s = takes_s
    schedule.slow_all_disks(takes_s)
    schedule.repair_later(lambda: schedule.slow_all_disks(0.0))
    schedule.world.note(f"all commits take {takes_s} s")
    return True


def full_disk(schedule: Schedule) -> bool:
    """Make a random peer's disk report no free space, until the fault is healed."""
    victim = schedule.draw([peer for peer in schedule.world.up() if not peer.disk_is_full])
    if victim is None:
        return False
    victim.disk_is_full = True
    schedule.repair_later(lambda: setattr(victim, "disk_is_full", False))
    schedule.world.note(f"the disk of {victim.name} is full")
    return True


def flap(schedule: Schedule) -> bool:
    """Break a random connection at both ends, and drop the bytes in transit."""
    connection = schedule.draw(schedule.world.network.connections)
    if connection is None:
        return False
    schedule.world.reset(connection, "both")
    return True


def half_open(schedule: Schedule) -> bool:
    """Break a random connection at one end. The other end still gets the bytes in transit, even after a reconnect."""
    connection = schedule.draw(schedule.world.network.connections)
    if connection is None:
        return False
    schedule.world.reset(connection, schedule.random.choice(("dialler", "listener")))
    return True


def one_way(schedule: Schedule) -> bool:
    """Block the traffic from one random peer to another, in that direction only."""
    a, b = schedule.pair()
    schedule.block({(a, b)})
    return True


def partition(schedule: Schedule) -> bool:
    """Partition up to half of the peers, often including the leader, from the others. Clients still reach all peers."""
    names = [peer.name for peer in schedule.world.peers]
    if len(names) < 2:
        return False
    side = set(schedule.random.sample(names, schedule.random.randint(1, len(names) // 2)))
    leader = schedule.draw(schedule.world.leaders())
    if leader is not None and schedule.random.random() < 0.5:
        side = {leader.name, *sorted(side)[1:]}
    schedule.block({(a, b) for a in names for b in names if (a in side) != (b in side)})
    return True


def isolation(schedule: Schedule) -> bool:
    """Block all incoming traffic of one voter (often the leader), all its outgoing traffic, or both."""
    leaders = schedule.world.leaders() if schedule.random.random() < 0.5 else []
    victim = schedule.random.choice(leaders or schedule.world.voters).name
    others = [name for name in schedule.world.processes if name != victim]
    incoming = {(other, victim) for other in others}
    outgoing = {(victim, other) for other in others}
    schedule.block(schedule.random.choice((incoming, outgoing, incoming | outgoing)))
    return True


def delay(schedule: Schedule) -> bool:
    """Hold back the traffic from one random peer to another, and deliver it when the fault is healed."""
    a, b = schedule.pair()
    schedule.block({(a, b)}, short=True)
    return True


def lost_request(schedule: Schedule) -> bool:
    """Break the connection of a random API call, so that its request or its response is lost."""
    call = schedule.draw(schedule.world.calls)
    if call is None:
        return False
    schedule.world.note(f"a call is lost: {call}")
    call.lose()
    call.client.run()
    return True


def pause(schedule: Schedule) -> bool:
    """Pause a random peer for a while, as SIGSTOP does."""
    victim = schedule.draw(schedule.world.up())
    if victim is None:
        return False
    victim.paused_until = schedule.world.now + schedule.random.choice(PAUSE_S)
    schedule.world.note(f"{victim.name} is paused until {victim.paused_until - 1000:.2f} s")
    return True


def suspension(schedule: Schedule) -> bool:
    """Suspend a random peer's machine for a while, which stops both its process and its monotonic clock."""
    victim = schedule.draw([peer for peer in schedule.world.up() if peer.paused_until <= schedule.world.now])
    if victim is None:
        return False
    victim.suspend(schedule.random.choice(PAUSE_S))
    schedule.world.note(f"the machine of {victim.name} is suspended until {victim.paused_until - 1000:.2f} s")
    return True


def wrong_clock(schedule: Schedule) -> bool:
    """Shift the wall clock of a voter, often the leader, by days. At least half of the voters keep correct clocks."""
    voters = schedule.world.voters
    leaders = schedule.world.leaders()
    victim = schedule.random.choice(leaders if leaders and schedule.random.random() < 0.5 else voters)
    if not schedule.may_have_wrong_clock(victim):
        return False
    days = schedule.random.choice((-1, 1)) * schedule.random.uniform(1, 400)
    victim.wall_ahead_us = int(days * DAY_US)
    schedule.world.note(f"the wall clock of {victim.name} jumps to {days:+.1f} days")
    return True


def clock_jump(schedule: Schedule) -> bool:
    """Make a random peer's monotonic clock jump ahead, or its wall clock jump in either direction."""
    victim = schedule.random.choice(schedule.world.peers)
    if schedule.random.random() < 0.5:
        victim.clock_ahead_s += schedule.random.choice(JUMP_S)
        schedule.world.note(f"the clock of {victim.name} jumps ahead to +{victim.clock_ahead_s} s")
    else:
        victim.wall_ahead_us = schedule.random.choice(WALL_JUMP_US)
        schedule.world.note(f"the wall clock of {victim.name} jumps to {victim.wall_ahead_us} us")
    return True


def transfer(schedule: Schedule) -> bool:
    """Start a leadership transfer, to a random voter or to one that the leader chooses."""
    leader = schedule.draw(schedule.world.leaders())
    if leader is None:
        return False
    to = schedule.random.choice((None, *(peer.name for peer in schedule.world.voters)))
    with schedule.world.inside(leader), leader.loop.running():
        try:
            leader.running.leadership.begin(to)
        except errors.RegistryError:
            return False
    schedule.world.note(f"{leader.name} transfers leadership")
    return True


# -- disks --------------------------------------------------------------------------------------------------------


def wiped_disk(schedule: Schedule) -> bool:
    """Replace a random peer's disk with an empty one, and prepare it as `raftreg rejoin` does."""
    victim = schedule.random.choice(schedule.world.peers)
    if not schedule.may_lose(victim):
        return False
    schedule.replace(victim, lambda: victim.wipe(recovering=True))
    schedule.world.note(f"{victim.name} gets an empty disk and rejoins")
    return True


def passed_off_disk(schedule: Schedule) -> bool:
    """Replace a random voter's disk with an empty one, without marking it as recovering as `raftreg rejoin` would."""
    victim = schedule.random.choice(schedule.world.voters)
    if not schedule.may_lose(victim) or not schedule.is_remembered(victim, (-1, -1)):
        return False
    schedule.replace(victim, lambda: victim.wipe(recovering=False))
    schedule.world.note(f"{victim.name} gets an empty disk without a rejoin")
    return True


def rolled_back_disk(schedule: Schedule) -> bool:
    """Roll a random voter's disk back to an older copy. If there is no copy yet, make one instead."""
    victim = schedule.random.choice(schedule.world.voters)
    if not victim.has_copy:
        if victim.alive:
            victim.copy_disk()
        return False
    if not schedule.may_lose(victim) or not schedule.is_remembered(victim, victim.copied):
        return False
    schedule.replace(victim, victim.roll_back)
    schedule.world.note(f"the disk of {victim.name} is rolled back")
    return True


def damaged_write_ahead(schedule: Schedule) -> bool:
    """Kill a random peer and destroy its write-ahead file. It must notice that by itself."""
    victim = schedule.draw(schedule.world.up())
    if victim is None or not schedule.may_lose(victim):
        return False

    def damage() -> None:
        done = damage_write_ahead(victim.directory, schedule.random)
        schedule.world.note(f"the write-ahead file of {victim.name} is {done}")

    schedule.replace(victim, damage)
    return True


# -- gateways -----------------------------------------------------------------------------------------------------


def gateway_crash(schedule: Schedule) -> bool:
    """Kill a random gateway, and restart it at once."""
    victim = schedule.draw([gateway for gateway in schedule.gateways if gateway.alive])
    if victim is None:
        return False
    victim.crash()
    victim.start()
    schedule.world.note(f"{victim.name} is killed and starts again")
    return True


def gateway_rollback(schedule: Schedule) -> bool:
    """Roll a random gateway's disk back to an older copy. If there is no copy yet, make one instead."""
    victim = schedule.draw([gateway for gateway in schedule.gateways if gateway.alive])
    if victim is None:
        return False
    if not victim.has_copy:
        victim.copy_disk()
        return False
    victim.crash()
    victim.roll_back()
    victim.start()
    schedule.world.note(f"the disk of {victim.name} is rolled back")
    return True


def gateway_cut(schedule: Schedule) -> bool:
    """Partition a random gateway from the registry."""
    victim = schedule.draw(schedule.gateways)
    if victim is None:
        return False
    peers = [peer.name for peer in schedule.world.peers]
    schedule.block({(victim.name, peer) for peer in peers} | {(peer, victim.name) for peer in peers})
    return True


FAULTS: dict[str, Fault] = {
    kind.__name__.replace("_", "-"): kind
    for kind in (
        crash,
        power_cut,
        failing_disk,
        slow_disk,
        flap,
        half_open,
        one_way,
        partition,
        isolation,
        delay,
        lost_request,
        pause,
        clock_jump,
        transfer,
        wiped_disk,
        passed_off_disk,
        rolled_back_disk,
        damaged_write_ahead,
        gateway_crash,
        gateway_rollback,
        gateway_cut,
        slow_disks,
        full_disk,
        suspension,
        wrong_clock,
        recovered,
        restored,
        voter_change,
    )
}
