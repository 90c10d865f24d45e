"""The figures of a run, their targets, and the verdict."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import median_high

from chaos.flood.control import RECOVERY_MAX_S
from ops.bench.load import (
    CREATE,
    CREATE_BATCH,
    GET,
    GET_UNCACHED,
    ID,
    INDEXED_CREATE,
    KEYED_ID,
    LIST,
    LIST_UNCACHED,
    POST,
    POST_CHOSEN,
    READ,
    SHARED_CREATES,
    SHARED_IDS,
    SLOW_CREATE,
    Missing,
    Turn,
    Work,
)
from ops.bench.overload_figures import BusyFailover, Curve
from ops.bench.routes.figures import RouteFigures

BASELINE = "earlier release"
# The default baseline is the second release 0.1.0. Against any other commit, each target is to be no slower.
BASELINE_COMMIT = "922449c"
# (work, clients) -> the least ratio of our operations per second to those of that release; None without a target.
REGISTRY: dict[tuple[Work, int], float | None] = {
    (READ, 1): None, (READ, 64): 1.5, (ID, 64): 1.5, (KEYED_ID, 64): 1.5, (CREATE, 1): None, (CREATE, 64): 1.5,
    (CREATE_BATCH, 16): None, (SHARED_IDS, 64): None, (SHARED_CREATES, 64): None, (INDEXED_CREATE, 1): None,
    (INDEXED_CREATE, 64): None,
}  # fmt: skip
SLOW_SYNCS: dict[tuple[Work, int], float | None] = {(SLOW_CREATE, 1): None}
TO_ETCD = {
    (READ, 1): 0.8, (READ, 64): 1.1, (ID, 64): 1.1, (KEYED_ID, 64): 0.8, (CREATE, 1): 0.75, (CREATE, 64): 0.8,
    (CREATE_BATCH, 16): 0.4, (SHARED_IDS, 64): 3.0, (INDEXED_CREATE, 1): None, (INDEXED_CREATE, 64): None,
    (SHARED_CREATES, 64): 2.0, (SLOW_CREATE, 1): 0.9,
}  # fmt: skip
PEER_WEAR_TO_ETCD_MAX = 1.0
FOLLOWING_ZONE_GB_PER_DAY_MAX = 25.0
# Reads come first, while all systems have the same number of images.
GATEWAY: dict[tuple[Work, int], float | None] = {
    (GET, 16): 2, (GET_UNCACHED, 16): None, (LIST, 16): 3, (LIST_UNCACHED, 16): None, (POST, 16): 1.8,
    (POST_CHOSEN, 16): None,
}  # fmt: skip
LAST_RELEASE = "last release"
CREATE_CALLS = "Python calls for a create at the leader"
CREATE_CALLS_MAX = 1300
DRAIN_RATIO_MIN = 2.5
DELETED_BYTES_MAX = 64
GET_CPU_TO_EMPTY_MAX = 1.8
UPLOAD_TO_SHA512_MIN = 0.6
UPLOAD_TO_GLANCE_MIN = 4.0
UPLOAD_TO_BASELINE_MIN = 0.95
# A gateway verifies what it sends, and Glance does not.
DOWNLOAD_TO_GLANCE_MIN = 0.8
SLOW_SYNC_MS = 400
# A GET that waited for such a sync would take at least twice as long.
GET_BESIDE_SLOW_SYNC_MS_MAX = 200.0
LEADER_CORES_MAX = 0.2
FAILOVER = "SIGKILL of the leader to the next write, s"
FAILOVER_S_MAX = 0.3
OVERLOADED_TO_PEAK_MIN = 0.7
FLOOD_WAIT_MAX = 3.0
LIST_GROWTH_MAX = 1.5
# The release 0.6.0, which is the default baseline of the part `routes`.
PAGE_BASELINE_COMMIT = "3cf2a91d"
PAGE_CPU_TO_BASELINE_MAX = 0.5
# The Python client's default deadline.
BUSY_FAILOVER_S_MAX = 10.0
WITHOUT_ELECTION_S_MIN = 3600.0
RESTRICTED_GROWTH_MAX = 1.5
SCRAPE_CPU_TO_LAST_MAX = 2.0
WAN_AFTER_BASELINE_S_MAX = 10.0
WAN_BYTES_TO_UNCOMPRESSED_MAX = 0.4
WAN_PREFETCH_TO_BASELINE_MIN = 0.8


def rounded(value: float) -> str:
    """Format a number with three significant digits, but with all digits before the point."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def _or_never(seconds: float | None) -> float:
    return math.inf if seconds is None else seconds


def median(turns: Sequence[Turn]) -> Turn:
    """Return a turn with the median of each figure, and the errors of all turns."""
    names = ("per_s", "p50_ms", "p99_ms", "cpu_us", "memory_mib", "load_cores")
    figures = {name: statistics.median(getattr(turn, name) for turn in turns) for name in names}
    first_error = next((turn.first_error for turn in turns if turn.errors), "")
    return Turn(**figures, errors=sum(turn.errors for turn in turns), first_error=first_error)


@dataclass(frozen=True)
class Comparison:
    """The turns of one work by system, with ours first.

    `others` has the least ratio of our throughput to each other system's, or None without a target. Such a system may
    be missing from `turns`.
    """

    work: Work
    clients: int
    turns: dict[str, list[Turn]]
    others: Mapping[str, float | None]

    @property
    def title(self) -> str:
        if self.work in (SHARED_IDS, SHARED_CREATES):
            return self.work.name.replace("tasks", f"{self.clients} tasks")
        return f"{self.work.name}, {self.clients} client{'s' if self.clients > 1 else ''}"

    @property
    def medians(self) -> dict[str, Turn]:
        return {system: median(turns) for system, turns in self.turns.items()}

    def ratio(self, other: str, figure: str = "per_s") -> float | None:
        """Return our median of a field of `Turn` divided by that of `other`, or None if `other` has none."""
        found = {system: float(getattr(turn, figure)) for system, turn in self.medians.items()}
        return next(iter(found.values())) / found[other] if found.get(other) else None

    @property
    def targets(self) -> list[Target]:
        wanted = ((other, least) for other, least in self.others.items() if least is not None)
        return [Target(f"{self.title} ÷ {other}", self.ratio(other), least, True) for other, least in wanted]


@dataclass(frozen=True)
class Target:
    """A figure and its limit. A figure that is None was not measured."""

    what: str
    figure: float | None
    limit: float
    is_minimum: bool
    note: str = ""

    @property
    def is_reached(self) -> bool:
        return self.figure is not None and (self.figure >= self.limit if self.is_minimum else self.figure <= self.limit)

    @property
    def result(self) -> str:
        if self.figure is None:
            return "not measured"
        if self.is_reached:
            return "reached"
        gap = abs(self.figure - self.limit)
        return f"missed by {rounded(gap)}" + (f" ({gap / self.limit:.0%})" if self.limit else "")


@dataclass(frozen=True)
class Cost:
    """A row in the table of backups.

    `ours` and `compared` are strings with units. A `limit` makes the ratio a target.
    """

    what: str
    ours: str
    compared: str = ""
    ratio: float | None = None
    limit: float | None = None
    is_minimum: bool = False


@dataclass(frozen=True)
class WanTransfer:
    """One work on a packet-level link, beside plain TCP with its uncompressed bytes. `took_s` is None after a stall."""

    work: str
    link: str
    uncompressed_bytes: int
    baseline_s: float
    took_s: float | None
    forward_bytes: int
    """IP bytes in the direction of the data."""
    reverse_bytes: int
    online: float | None = None
    """Only for a prefetch: the share of the samples in which the zone was online."""

    def __str__(self) -> str:
        took = "stalled" if self.took_s is None else f"{self.took_s:.1f} s"
        return (
            f"{self.title}: {took}, plain TCP {self.baseline_s:.1f} s; {self.uncompressed_bytes:,} bytes uncompressed, "
            f"{self.forward_bytes:,} on the link, {self.reverse_bytes:,} back"
        )

    @property
    def title(self) -> str:
        return f"{self.work} on {self.link}"

    @property
    def bytes_ratio(self) -> float | None:
        return None if self.took_s is None else self.forward_bytes / self.uncompressed_bytes

    @property
    def targets(self) -> list[Target]:
        if self.online is None:
            return [
                Target(f"{self.title}, s", self.took_s, self.baseline_s + WAN_AFTER_BASELINE_S_MAX, False),
                Target(f"{self.title}: bytes ÷ uncompressed", self.bytes_ratio, WAN_BYTES_TO_UNCOMPRESSED_MAX, False),
            ]
        throughput = None if self.took_s is None else self.baseline_s / self.took_s
        return [
            Target(f"{self.title}: throughput ÷ plain TCP", throughput, WAN_PREFETCH_TO_BASELINE_MIN, True),
            Target(f"{self.title}: share of the time online", self.online, 1, True),
        ]


@dataclass(frozen=True, order=True)
class Pause:
    """The longest time without an acknowledged write in one trial."""

    seconds: float
    is_lower_bound: bool = False

    def __str__(self) -> str:
        return f"over {self.seconds:.2f}" if self.is_lower_bound else f"{self.seconds:.2f}"


@dataclass(frozen=True)
class FaultPauses:
    """The pauses of the registry and of etcd in all trials of one fault."""

    fault: str
    ours: Sequence[Pause]
    etcd: Sequence[Pause] = ()

    def __str__(self) -> str:
        return f"{self.fault}, s: ours {', '.join(map(str, self.ours))}; etcd {', '.join(map(str, self.etcd)) or '-'}"

    @property
    def row(self) -> tuple[str, str, str]:
        return self.fault, str(median_high(self.ours)), str(median_high(self.etcd)) if self.etcd else "-"

    @property
    def target(self) -> Target:
        """The target that our median pause is no longer than etcd's."""
        ratio = median_high(self.ours).seconds / median_high(self.etcd).seconds if self.etcd else None
        return Target(f"{self.fault}: pause ÷ etcd", ratio, 1, False)


@dataclass
class Figures:
    """The results of a run.

    `versions` is by system, and `missing` has the reason for each system that could not run.
    """

    versions: dict[str, str] = field(default_factory=dict)
    missing: dict[str, str] = field(default_factory=dict)
    comparisons: list[Comparison] = field(default_factory=list)
    targets: list[Target] = field(default_factory=list)
    costs: list[Cost] = field(default_factory=list)
    wan: list[WanTransfer] = field(default_factory=list)
    pauses: list[FaultPauses] = field(default_factory=list)
    overload: list[Curve] = field(default_factory=list)
    busy_failover: BusyFailover | None = None
    routes: RouteFigures = field(default_factory=RouteFigures)
    route_targets: list[Target] = field(default_factory=list)
    # Python calls for one operation: by work and role of the server, then by release, ours first.
    calls: dict[tuple[Work, str], dict[str, float]] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    # Of the registry, in all turns.
    elections: int = 0
    load_s: float = 0.0

    @contextmanager
    def unless_missing(self, system: str) -> Iterator[None]:
        """Record why the block could not start this system, and go on without it."""
        try:
            yield
        except Missing as reason:
            self.missing[system] = str(reason)

    def add(self, comparison: Comparison) -> None:
        """Record a comparison, its errors and its targets."""
        self.comparisons.append(comparison)
        for system, turn in comparison.medians.items():
            if turn.errors:
                self.problems.append(f"{system}, {comparison.title}: {turn.errors} errors, first {turn.first_error}")
        self.targets += comparison.targets

    def add_costs(self, *costs: Cost) -> None:
        """Record costs, and print them at once."""
        self.costs += costs
        for cost in costs:
            print(f"    {cost.what}: {'; '.join(filter(None, (cost.ours, cost.compared)))}", flush=True)

    @property
    def all_targets(self) -> list[Target]:
        """The targets of all parts.

        One election misses the target for elections; only an hour without any reaches it.
        """
        costs = [
            Target(cost.what, cost.ratio, cost.limit, cost.is_minimum) for cost in self.costs if cost.limit is not None
        ]
        wan = [target for transfer in self.wan for target in transfer.targets]
        pauses = [fault.target for fault in self.pauses]
        measured = [*self.targets, *costs, *wan, *pauses, *self._overload_targets(), *self.route_targets]
        if not self.load_s:
            return measured
        is_decided = self.elections or self.load_s >= WITHOUT_ELECTION_S_MIN
        note = f"{self.elections} in {self.load_s:.0f} s of load"
        elections = Target("unplanned elections in an hour", self.elections if is_decided else None, 0, False, note)
        return [*measured, elections]

    def _overload_targets(self) -> Iterator[Target]:
        """Yield the targets for our curves, which come first. Throughput that never recovers misses its target."""
        for curve in self.overload:
            if curve.system == self.overload[0].system:
                what = f"{curve.work} under overload"
                yield Target(f"{what}: lowest throughput ÷ peak", curve.lowest_ratio, OVERLOADED_TO_PEAK_MIN, True)
                yield Target(f"{what}: recovery, s", _or_never(curve.recovery_s), RECOVERY_MAX_S, False)
        if (failover := self.busy_failover) is not None:
            what = f"{failover.clients} light clients on busy cores: recovery after a leader's death, s"
            yield Target(what, _or_never(failover.recovery_s), BUSY_FAILOVER_S_MAX, False)

    def verdict(self) -> str:
        """Return a one-line summary. It ends with PASS only without errors, and if every target was measured and
        reached.
        """
        targets = self.all_targets
        reached = sum(target.is_reached for target in targets)
        unknown = sum(target.figure is None for target in targets)
        parts = [f"{reached} of {len(targets)} targets reached, {len(targets) - reached - unknown} missed"]
        parts += [f"{unknown} not measured"] if unknown else []
        parts += [f"{system} missing" for system in self.missing]
        result = "MISSED" if reached + unknown < len(targets) else "INCOMPLETE" if unknown or self.missing else "PASS"
        parts += [f"{len(self.problems)} measurements with errors: FAIL" if self.problems else f"no errors: {result}"]
        return f"bench: {', '.join(parts)}"
