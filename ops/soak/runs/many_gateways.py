"""`gateways`: the load of N zones (100) on the registry, at 12 and at 1,200 creates per second in total.

Real gateways run in a few processes. Their stores are in memory if the machine has such a file system, because a
hundred
zones don't share one disk. At 12 creates per second, every catalogue follows all changes. At 1,200 they do so too,
which
exceeds one machine; then each catalogue contains only its own tenants' images. The gateways share the processors with
the registry, so their own rate is reported without a target. The run reports the leader's processor use, the lag from a
change to the catalogues, and refused writes.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chaos.cluster.cluster import Cluster
from ops.measure.latencies import Latencies
from ops.measure.worker import Worker, ready
from ops.soak import peers
from ops.soak.load.gateway_crowd import project_of
from ops.soak.outcome import Outcome
from zonegw.config import gateway as config

GATEWAYS, PROCESSES = 100, 4
PHASE_S = 30.0
_MEMORY_DIR = Path("/dev/shm")


@dataclass(frozen=True)
class Phase:
    """The creates per second in total. With `narrow`, a catalogue contains only its own tenants' images."""

    name: str
    rate: float
    narrow: bool
    is_target: bool = True


DAILY_BACKUPS = Phase("12_all", 12, narrow=False)
PHASES = (
    DAILY_BACKUPS,
    Phase("1200_all", 1200, narrow=False, is_target=False),
    Phase("1200_by_tenants", 1200, narrow=True, is_target=False),
)


async def run(gateways: int = GATEWAYS, phases: Sequence[Phase] = PHASES, phase_s: float = PHASE_S) -> Outcome:
    """With fewer gateways the total rate is reduced, so that each has the same load."""
    outcome = Outcome("gateways", {"gateways": gateways, "processes": PROCESSES, "phase_s": phase_s})
    zones = {f"gw{number}": f"zone{number}" for number in range(gateways)}
    outcome.figures["stores"] = "in memory" if _memory_dir() else "on disk"
    with tempfile.TemporaryDirectory(prefix="soak-", dir=_memory_dir()) as stores:
        async with peers.running(gateways=zones, gateways_run=False) as cluster:
            for phase in phases:
                await _measure(outcome, cluster, Path(stores) / phase.name, phase)
    return outcome


def _memory_dir() -> Path | None:
    return _MEMORY_DIR if _MEMORY_DIR.is_dir() else None


async def _measure(outcome: Outcome, cluster: Cluster, stores: Path, phase: Phase) -> None:
    rate = phase.rate * outcome.figures["gateways"] / GATEWAYS
    phase_s = outcome.figures["phase_s"]
    configs = [_config(cluster, gateway, stores, phase) for gateway in cluster.gateways]
    shares = [configs[place::PROCESSES] for place in range(min(PROCESSES, len(configs)))]
    async with ready([Worker("ops.soak.load.gateway_crowd", *share) for share in shares]) as crowds:
        leader = await asyncio.to_thread(cluster.wait_leader)
        before = {peer: cluster.processes[peer].cpu_s for peer in cluster.peers}
        work = {"rate": rate / len(crowds), "seconds": phase_s}
        asking = asyncio.gather(*(asyncio.to_thread(crowd.ask, work) for crowd in crowds))
        await asyncio.wait((asking,), timeout=phase_s)
        used = {peer: (cluster.processes[peer].cpu_s - before[peer]) / phase_s for peer in cluster.peers}
        reports = await asking
    others = [share for peer, share in used.items() if peer != leader]
    figures = {"leader_cpu": round(used[leader], 3), "follower_cpu": round(max(others), 3)}
    _report(outcome, phase, figures, reports, rate)


def _report(
    outcome: Outcome, phase: Phase, figures: dict[str, Any], reports: Sequence[dict[str, Any]], rate: float
) -> None:
    lags = Latencies()
    for report in reports:
        lags.merge(report["lags"])
    created = sum(report["created"] for report in reports)
    late_s = max(report["late_s"] for report in reports)
    drained = [report["drained_s"] for report in reports]
    figures |= {
        "asked_per_s": rate, "created_per_s": round(created / (outcome.figures["phase_s"] + late_s), 1),
        **{f"lag_{name}": value for name, value in lags.figures_ms().items()},
        "drained_after_s": None if None in drained else round(max(drained), 1),
        "parked": sum(report["parked"] for report in reports),
        "refused": sum(len(report["refused"]) for report in reports),
        "degraded": sum(report["states"].get("degraded", 0) for report in reports),
    }  # fmt: skip
    outcome.figures |= {f"{phase.name}_{name}": value for name, value in figures.items()}
    refusals = [message for report in reports for message in report["refused"]]
    outcome.require(not refusals, f"{phase.name}: creates were refused: {refusals[:3]}")
    outcome.require(not figures["parked"], f"{phase.name}: {figures['parked']} writes were parked")
    if phase.is_target:
        outcome.within(figures["drained_after_s"] is not None, f"{phase.name}: the queues did not drain")
        outcome.within(figures["created_per_s"] >= 0.95 * rate, f"{phase.name}: fewer creates than asked for")


def _config(cluster: Cluster, gateway: str, stores: Path, phase: Phase) -> Path:
    """The gateway's configuration for this phase, with an empty store."""
    directory = cluster.wiring.gateway_dir(gateway)
    made = config.load(directory / "zonegw.toml")
    tls = made.tls
    assert tls is not None
    text = config.render(
        zone=made.zone, gateway=made.gateway, data_dir=str(stores / gateway), endpoints=list(made.endpoints),
        listen="127.0.0.1:0", tokens_file=str(made.auth.tokens_file),
        tls={name: str(getattr(tls, name)) for name in ("ca", "cert", "key")},
        tenants=[project_of(gateway)] if phase.narrow else None,
    )  # fmt: skip
    path = directory / f"{phase.name}.toml"
    path.write_text(text, encoding="utf-8")
    return path
