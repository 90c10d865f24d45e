"""The benchmark of faults: how pauses are counted and reported, and that a fault reaches both real systems."""

from pathlib import Path

import pytest

from chaos.cluster.processes import run_module
from ops.bench import report
from ops.bench.faults.run import measure, pause_between
from ops.bench.targets import FaultPauses, Figures, Pause


def test_a_pause_that_only_the_healing_ends_is_a_lower_bound() -> None:
    assert pause_between(10, [5, 11, 14, 16], 15) == Pause(3, is_lower_bound=False)
    assert pause_between(10, [5, 11, 16], 15) == Pause(4, is_lower_bound=True)
    assert pause_between(10, [], 15) == Pause(5, is_lower_bound=True)


def test_the_page_gets_the_medians_and_a_longer_pause_misses_the_target(tmp_path: Path) -> None:
    shorter = FaultPauses("hole", [Pause(9), Pause(0.5), Pause(0.25)], [Pause(6, is_lower_bound=True)])
    longer = FaultPauses("loss", [Pause(0.4)], [Pause(0.3)])
    figures = Figures(versions={"etcd": "3.4"}, pauses=[shorter, longer])
    page = tmp_path / "page.md"
    page.write_text(f"{report.BEGIN_FAULTS}\n{report.END}\n")
    report.write(figures, "a run", page)
    assert "| hole | 0.50 | over 6.00 |\n| loss | 0.40 | 0.30 |" in page.read_text()
    assert [target.is_reached for target in figures.all_targets] == [True, False]


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.needs("wan", "small disks", "coredns", "etcd", "nft", "unshare")
async def test_an_isolated_leader_pauses_both_systems() -> None:
    # The first command starts the process from which later tests' servers are forked. It must stay in this network.
    run_module("raftreg.cli.main", "version", timeout_s=60)
    figures = Figures()
    await measure(figures, ["isolation"], trials=1, with_etcd=True)
    assert figures.missing == {}
    (pauses,) = figures.pauses
    # No election can begin sooner, however fast the machine is.
    assert pauses.ours[0].seconds > 0.2
    assert pauses.etcd[0].seconds > 0.5
