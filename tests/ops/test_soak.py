"""Results of measured runs: a missed target is a failure in the printed result, the JSON line and the exit status."""

from __future__ import annotations

import asyncio
import json
import random
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from chaos.checker.history import History
from chaos.cluster.cluster import Zone
from chaos.workloads.images_api import ImagesApi
from ops.measure import driver
from ops.measure.driver import Pace, pace
from ops.measure.latencies import quantiles_ms, spread_ms
from ops.soak import __main__ as program
from ops.soak.load.image_load import CreatedImage, ImageLoad
from ops.soak.load.plain_clients import PlainClients
from ops.soak.outcome import Outcome
from ops.soak.runs import offline, uplink_traffic


@pytest.fixture(autouse=True)
def results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory where the test's runs are recorded."""
    monkeypatch.setattr(program, "RUN_DIR", tmp_path)
    return tmp_path / "soak" / "results.jsonl"


def run_of(outcome: Outcome | Exception, monkeypatch: pytest.MonkeyPatch, *options: str) -> int:
    async def run() -> Outcome:
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    monkeypatch.setattr(program, "RUNS", {"one": run})
    monkeypatch.setattr(sys, "argv", ["soak", "one", *options])
    return program.main()


def test_a_run_that_keeps_its_targets_passes(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], results: Path
) -> None:
    outcome = Outcome("one", spread_ms("pause", [0.1, 0.3, 0.2]))
    outcome.require(True, "never output")
    assert run_of(outcome, monkeypatch) == 0
    line, verdict = capsys.readouterr().out.splitlines()
    document = json.loads(line)
    assert (document["soak"], document["pass"], document["problems"]) == ("one", True, [])
    assert (document["pause_count"], document["pause_median_ms"], document["pause_most_ms"]) == (3, 200.0, 300.0)
    assert document["commit"]
    assert results.read_text() == line + "\n"
    assert verdict.startswith("soak one: PASS")


@pytest.mark.parametrize("broken", [False, True])
def test_a_run_that_misses_a_target_or_breaks_off_fails_with_the_reason(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], broken: bool
) -> None:
    outcome = Outcome("one")
    outcome.require(False, "two writes were lost")
    assert run_of(RuntimeError("two writes were lost") if broken else outcome, monkeypatch) == 1
    line, verdict = capsys.readouterr().out.splitlines()
    assert json.loads(line)["pass"] is False
    assert verdict.startswith("soak one: FAIL")
    assert "two writes were lost" in verdict


def test_a_run_that_measured_nothing_says_why(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_of(Outcome("one", skipped="there are no observers"), monkeypatch) == 0
    assert "SKIPPED, there are no observers" in capsys.readouterr().out


def test_the_longest_pause_is_found_between_writes_and_at_both_ends() -> None:
    clients = PlainClients.__new__(PlainClients)
    clients.written_at = [1.0, 1.5, 1.6, 3.0]
    assert clients.longest_pause_s(0.9, 1.7) == pytest.approx(0.5)
    assert clients.longest_pause_s(0.0, 1.7) == pytest.approx(1.0)
    assert clients.longest_pause_s(1.55, 2.9) == pytest.approx(1.3)


@pytest.mark.parametrize(("any_speed", "status"), [(False, 1), (True, 0)])
def test_a_missed_target_of_time_passes_only_where_any_speed_will_do(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], any_speed: bool, status: int
) -> None:
    outcome = Outcome("one", {"pause": 3})
    outcome.within(False, "too slow")
    assert run_of(outcome, monkeypatch, *(["--any-speed"] if any_speed else [])) == status
    assert "FAIL: too slow" in capsys.readouterr().out


def test_median_and_p99_are_in_milliseconds() -> None:
    assert quantiles_ms([0.001] * 90 + [0.1] * 10) == {"p50_ms": 1.0, "p99_ms": 100.0}
    assert quantiles_ms([1.0]) == {"p50_ms": 0.0, "p99_ms": 0.0}


async def test_requests_are_sent_on_schedule_even_if_answers_are_late(monkeypatch) -> None:
    begun: list[int] = []
    answered = asyncio.Event()

    async def ask(number: int) -> None:
        begun.append(number)
        if len(begun) == 10:
            answered.set()
        await answered.wait()

    monkeypatch.setattr(driver, "time", SimpleNamespace(monotonic=lambda: len(begun) / 200))
    assert await pace(Pace(200.0, 0.1), ask) == len(begun) >= 10
    assert begun == sorted(begun)


async def test_a_link_counts_the_bytes_of_both_directions() -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"answer to " + await reader.readexactly(5))
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    async with server, uplink_traffic.proxied([f"{host}:{port}"]) as (link,):
        reader, writer = await asyncio.open_connection(*link.listen.split(":"))
        writer.write(b"hello")
        assert await reader.read() == b"answer to hello"
        writer.close()
        assert link.carried_bytes == len(b"hello" + b"answer to hello")


def test_the_gateways_own_requests_are_distinguished_from_those_of_clients() -> None:
    requests = Counter(
        {"/registry/v1/gateways/{gateway}/heartbeat": 7, "/healthcheck": 2, "/registry/v1/images/{image}": 1}
    )
    window = uplink_traffic.Window(1.0, 0, requests)
    assert (window.periodic, window.others) == (9, {"/registry/v1/images/{image}": 1})


def load_of(tmp_path: Path) -> ImageLoad:
    """One image that was created, updated twice, shared and deleted, as its client saw the answers."""
    history = History(tmp_path / "history")
    history.close()
    load = ImageLoad(ImagesApi(Zone("", "")), "fra-1", history, 1, seed=1)
    load.images.append(CreatedImage(1, "u", random.Random(1), "client", steps=2, shared=True, deleted=True))
    return load


def change(op: str = "update_image", step: int | None = None, shared: bool = False) -> dict[str, Any]:
    return {"op": op, "uuid": "u", "step": step, "shared": shared}


CREATED, FIRST, SECOND, SHARED, DELETED = (
    change("create_image"), change(step=1), change(step=2), change(shared=True), change("delete_image")
)  # fmt: skip


@pytest.mark.parametrize(
    ("feed", "is_right"),
    [
        ([CREATED, FIRST, SECOND, SHARED, DELETED], True),
        ([CREATED, FIRST, SHARED, SECOND, DELETED], True),
        ([CREATED, SECOND, FIRST, SHARED, DELETED], False),
        ([CREATED, FIRST, SECOND, SECOND, SHARED, DELETED], False),
        ([CREATED, SECOND, SHARED, DELETED], False),
        ([CREATED, CREATED, FIRST, SECOND, SHARED, DELETED], False),
        ([CREATED, FIRST, SECOND, DELETED], False),
        ([CREATED, FIRST, SECOND, SHARED], False),
    ],
    ids=["right", "shared between", "reordered", "twice", "lost", "created twice", "not shared", "not deleted"],
)
def test_writes_that_are_lost_doubled_or_reordered_are_found(
    tmp_path: Path, feed: list[dict[str, Any]], is_right: bool
) -> None:
    assert (list(offline.out_of_order(load_of(tmp_path), feed)) == []) is is_right
