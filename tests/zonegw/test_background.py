"""Background tasks survive rows that they can't process, and go on with all others."""

from __future__ import annotations

import asyncio
from pathlib import Path
from uuid import uuid4

import lmdb
import pytest

from raftreg.service.workers import Worker
from tests.harness.background import FailingOnce
from tests.harness.gateway import FORMATS, Zone, running, settings, until
from tests.harness.group import group
from zonegw.background import Background
from zonegw.cli.main import main
from zonegw.config.limits import Limits
from zonegw.database.local_store import LocalStore
from zonegw.database.store import pack, u64
from zonegw.errors import RegistryAway

pytestmark = pytest.mark.slow

# What a defect or a damaged disk may leave in a table; the first is no msgpack.
BAD = [
    b"\xc1",
    *map(pack, (None, 7, "text", [], {}, {"uuid": 7}, {"uuid": "x", "store": [], "zone": {}, "image": None})),
]


def spoil(store: LocalStore) -> int:
    """Add bad rows to every table that a background task works on; returns how many."""
    with store.transaction() as txn:
        for number, bad in enumerate(BAD, 1_000_000):
            txn.put("queue", u64(number), bad)
            txn.put("parked", u64(number), bad)
            for table in ("garbage", "far_garbage", "uploads", "deposits"):
                txn.put(table, uuid4().hex.encode(), bad)
            for table in ("unseen", "staged", "imports", "cache", "graves"):
                txn.put(table, uuid4().bytes, bad)
            due = u64(1) + uuid4().bytes
            txn.put("graves_due", due, b"")
            txn.put("graves", due[8:], bad)
    return len(BAD)


async def garbage_goes(zone: Zone) -> None:
    """The data of a new image are removed after its delete."""
    image = await zone.create_active(b"bytes", **FORMATS)
    (location,) = zone.known(image)["locations"]
    path = zone.gateway.blobs.own_stores.local.path(location["key"])
    assert path.exists()
    assert await zone.status("DELETE", image["self"]) == 204
    await until(lambda: not path.exists(), "the data to go")


async def test_bad_rows_stop_neither_the_start_nor_any_task(tmp_path: Path) -> None:
    chosen = settings(tmp_path)
    store = LocalStore(chosen.data_dir / "store", chosen.limits)
    spoil(store)
    store.close()
    async with running(tmp_path) as zone:
        await garbage_goes(zone)
        spoil(zone.gateway.machine.store)
        zone.gateway.blobs.deletions.wake()
        zone.gateway.sync.drainer.caught_up = False
        zone.gateway.sync.drainer.wake()
        zone.gateway.sync.retries.retry_all("session_lost")
        await until(lambda: zone.gateway.sync.retries.current_job() is None, "the end of the retries")
        await garbage_goes(zone)
        zone.gateway.copies.remote_uploads.forget_owned()
        status = await zone.get("/zonegw/v1/status")
        assert status["tasks_failed"] == 0
        assert status["quarantined"] > len(BAD)
        gateway = zone.gateway
        assert gateway.db.quarantine.put_back() > len(BAD)
        await garbage_goes(zone)


async def test_operators_list_and_retry_what_is_set_aside(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = ["--config", str(tmp_path / "zonegw.toml")]

    async def command(verb: str) -> str:
        assert await asyncio.to_thread(main, ["quarantine", verb, *config]) == 0
        return capsys.readouterr().out

    async with running(tmp_path) as zone:
        store, quarantine, key = zone.gateway.store, zone.gateway.db.quarantine, uuid4().hex
        zone.gateway.blobs.ledger.garbage.note_new(key)
        with store.transaction() as txn:
            txn.put("garbage", key.encode(), BAD[0])
        zone.gateway.blobs.ledger.garbage.listed.set()
        await until(lambda: quarantine.count(store.read()) == 1, "the row to be set aside")
        assert "garbage" in await command("list")
        assert "retried 1" in await command("retry")
        await until(lambda: quarantine.count(store.read()) == 1, "the row to fail again")
        with store.transaction() as txn:  # what an upgrade would do better
            quarantine.put(txn, "garbage", key.encode(), pack({"since_us": 1, "store": "default"}), ValueError("x"))
        await command("retry")
        await until(lambda: not quarantine.count(store.read()) + store.read().count("garbage"), "the removal")


async def test_each_worker_of_a_gateway_runs_again_after_a_bug_and_the_status_shows_the_failure(tmp_path, monkeypatch):
    failing = FailingOnce(monkeypatch)
    async with running(tmp_path, task_restart_min_s=0.01) as zone:
        await check_recovery(zone, failing, {"uplink", "drainer", "feed", "garbage", "retirement"})


async def test_each_worker_of_a_group_runs_again_after_a_bug(tmp_path, monkeypatch):
    failing = FailingOnce(monkeypatch)
    async with group(tmp_path, "a", task_restart_min_s=0.01) as zone:
        await check_recovery(zone["a"], failing, {"uplink", "repair", "probes", "ballast", "tokens"})


async def check_recovery(zone, failing, some_names):
    """Check that every worker of a gateway has failed and runs again, and that the gateway works."""

    def all_run_again():
        workers = zone.gateway.status.workers()["workers"]
        return workers.keys() >= some_names and all(
            worker["failures"] and worker["state"] in ("running", "idle", "retrying") for worker in workers.values()
        )

    await until(all_run_again, "all restarts")
    status = await zone.get("/zonegw/v1/status")
    assert status["tasks_failed"] == len(status["workers"])
    for name, worker in status["workers"].items():
        assert worker["failures"] >= 1
        assert status["errors"][name].startswith(f"failed 1 times: ZeroDivisionError: {failing.MESSAGE}")
    async with zone.ask("GET", "/metrics") as response:
        assert 'zonegw_worker_failures_total{worker="uplink"} 1.0' in await response.text()
    await zone.create_active(b"bytes", **FORMATS)


async def test_a_partitioned_gateway_reports_workers_that_hang_or_retry_for_another_reason(tmp_path, monkeypatch):
    def retrying(error):
        async def step():
            raise error

        return Worker(step, 0.01, retry_on=(type(error),))

    async def hang():
        await asyncio.Event().wait()

    monkeypatch.setattr("raftreg.service.workers.OVERDUE_S", 0.1)
    async with running(tmp_path) as zone:
        background = zone.gateway.background
        workers = {"asks": retrying(RegistryAway()), "writes": retrying(OSError("refused")), "hangs": Worker(hang)}
        background.start(workers)
        await until(lambda: background.status()["asks"]["failures"] > 20, "retries")
        await until(lambda: background.failures().keys() >= {"writes", "hangs"}, "the problems")
        errors = (await zone.get("/zonegw/v1/status"))["errors"]
        async with zone.ask("GET", "/metrics") as response:
            metrics = await response.text()
    for name, is_failing in (("asks", False), ("writes", True), ("hangs", True)):
        assert (name in errors) == is_failing
        assert f'zonegw_worker_failing{{worker="{name}"}} {is_failing:.1f}' in metrics


async def test_the_metrics_of_a_witness_show_that_its_worker_has_failed(tmp_path, monkeypatch):
    async with group(tmp_path, "abW", task_restart_min_s=0.01) as zone:
        await zone.stop("W")
        failing = FailingOnce(monkeypatch)
        await zone.start("W")
        await until(lambda: "group renewal" in failing.runs, "the restart")
        metrics = (await zone.running["W"]._serve_metrics(None)).text
    assert 'zonegw_error{part="group renewal"} 1.0' in metrics
    assert 'zonegw_worker_failures_total{worker="group renewal"} 1.0' in metrics


@pytest.mark.parametrize("error", [lmdb.CorruptedError("page"), ExceptionGroup("both", [KeyError(), MemoryError()])])
async def test_a_failure_of_the_store_or_of_memory_stops_the_process(error: Exception) -> None:
    async def run() -> None:
        raise error

    ended: list[BaseException | None] = []
    background = Background(Limits())
    background.start({"one": Worker(run)}, ended.append)
    await until(lambda: bool(ended), "the end")
    assert ended == [error]
    await background.stop()


def test_no_server_uses_the_wait_that_loses_cancellations():
    """In Python 3.11, `wait_for` ignores one that comes together with the result. The task goes on for ever."""
    top = Path(__file__).parents[2]
    sources = [*top.glob("raftreg/**/*.py"), *top.glob("zonegw/**/*.py")]
    assert sources
    assert [path for path in sources if b"asyncio.wait_for(" in path.read_bytes()] == []
