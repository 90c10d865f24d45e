"""The table of the standard faults by name. Add new faults here."""

from __future__ import annotations

from collections.abc import Iterable

from chaos.faults import cold_start, group
from chaos.faults.disk_and_clock import ClockAhead, ClockOffset, SlowSync
from chaos.faults.fault import Fault
from chaos.faults.full_disk import FullDisk
from chaos.faults.gray import disks, dns, slow_leader
from chaos.faults.kill import Kill, RestartAll
from chaos.faults.operations import BackupUnderLoad, Stop, Transfer
from chaos.faults.overload import Overload
from chaos.faults.partition import LeaderAlone, MajorityRing, OneWay, ZoneAlone, ZoneFromPeer
from chaos.faults.pause import Pause
from chaos.faults.poisoned_message import PoisonedMessage
from chaos.faults.power_loss import PowerLoss
from chaos.faults.rebuilds import Restore, VoterChange
from chaos.faults.rolled_back_zone import RolledBackZone
from chaos.faults.slow_links import Bandwidth, FarPeer, FarZone, Flapping
from chaos.faults.stores import CorruptedFile, RolledBackDisk, WipedDisk
from chaos.names import select_by_name

_ALL: tuple[type[Fault], ...] = (
    Kill,
    Pause,
    LeaderAlone,
    MajorityRing,
    OneWay,
    ZoneAlone,
    ZoneFromPeer,
    FarPeer,
    FarZone,
    Bandwidth,
    Flapping,
    RestartAll,
    PowerLoss,
    Stop,
    Transfer,
    BackupUnderLoad,
    SlowSync,
    ClockOffset,
    ClockAhead,
    cold_start.InPast,
    cold_start.InFuture,
    cold_start.GroupInPast,
    cold_start.GroupInFuture,
    PoisonedMessage,
    FullDisk,
    WipedDisk,
    RolledBackDisk,
    CorruptedFile,
    RolledBackZone,
    Restore,
    VoterChange,
    Overload,
    group.KillLeader,
    group.KillFollower,
    group.PauseLeader,
    group.PauseFollower,
    group.IsolateLeader,
    group.IsolateFollower,
    group.WipeLeader,
    group.WipeFollower,
    group.RollingRestart,
    group.TransferLeadership,
    dns.DnsAndBreak,
    dns.DnsInPartition,
    slow_leader.StarvedLeader,
    slow_leader.SlowSyncLeader,
    disks.FullFollower,
    disks.HungDisk,
    disks.ReadOnlyStore,
    dns.GroupDnsAndBreak,
    slow_leader.GroupStarvedLeader,
    slow_leader.GroupSlowSyncLeader,
    disks.GroupFullFollower,
    disks.GroupHungDisk,
    disks.GroupReadOnlyStore,
)
FAULTS = {fault.name: fault for fault in _ALL}


def faults(names: Iterable[str]) -> list[type[Fault]]:
    """Return the named faults, or all faults if `names` is empty. A prefix such as "partition" selects
    "partition-*".
    """
    return select_by_name("fault", FAULTS, names)
