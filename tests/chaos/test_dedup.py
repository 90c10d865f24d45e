"""The workload of deduplicated backups: its checks, its power failures, and a run."""

import asyncio
import os

import pytest

from chaos.checker.history import FAIL as REFUSED
from chaos.checker.history import INFO, OK
from chaos.checker.image_histories import histories
from chaos.checker.results import FAIL, PASS, overall
from chaos.checker.validators.dedup import ALONE, SETTLED, check_dedup
from chaos.cluster.small_disks import SmallDisks
from chaos.dedup.cluster import SHAPE, DedupCluster
from chaos.dedup.faults import FAULTS
from chaos.dedup.workload import Dedup
from chaos.scenarios import Plan, run
from tests.chaos.history_builder import HistoryBuilder
from tests.harness.seeds import SEED


@pytest.mark.parametrize(
    ("download", "left", "results"), [(OK, [], [PASS, PASS]), (REFUSED, [], [FAIL, PASS]), (OK, ["pack"], [PASS, FAIL])]
)
def test_a_backup_that_one_zone_does_not_serve_and_a_left_over_pack_are_found(download, left, results):
    history = HistoryBuilder().add("upload", uuid="kept").add("download", uuid="kept", gateway="ams")
    history.add("upload", INFO, uuid="unknown").add("upload", uuid="deleted").add("delete", INFO, uuid="deleted")
    history.add(ALONE, gateways=["fra", "ams"]).add("download", uuid="kept", gateway="fra")
    history.add("download", download, uuid="kept", gateway="ams").add("delete", uuid="kept")
    history.add(SETTLED, condition="empty", answered={"exceptions": left})
    assert [check.result for check in check_dedup(history.operations, histories(history.operations))] == results


@pytest.mark.needs("small disks")
def test_a_disk_that_loses_power_keeps_only_what_was_synced(tmp_path):
    disks, place = SmallDisks(tmp_path / "disks"), tmp_path / "place"
    if disks.missing:
        pytest.skip(disks.missing)

    def loses(number):
        with (place / f"synced-{number}").open("wb", buffering=0) as file:
            file.write(b"data")
            os.fsync(file.fileno())
        (unsynced := place / f"unsynced-{number}").write_bytes(b"data")
        disks.lose_power(place)
        assert (place / f"synced-{number}").read_bytes() == b"data"
        return not unsynced.exists() or unsynced.read_bytes() != b"data"

    place.mkdir()
    try:
        disks.move_to_small_disk(place, 8 << 20)
        assert any(map(loses, range(10)))  # the kernel may write at any time
    finally:
        disks.remove_all()


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
@pytest.mark.needs("cc", "haproxy", "small disks", "toxiproxy", "weed")
def test_every_fault_once_loses_no_backup(tmp_path):
    plan = Plan(tmp_path / "run", SEED, 30.0, [*FAULTS.values()], [Dedup], SHAPE, each_once=True)
    checks = asyncio.run(run(plan, made_by=DedupCluster)).checks
    assert overall(checks) == PASS, [violation.sentence for check in checks for violation in check.shown]
    assert any(check.verified for check in checks if "by itself" in check.name)
