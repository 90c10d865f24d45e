"""The logic of `make bench`. Only tests that say so need another product."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import socket
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from xml.etree import ElementTree

import pytest

from chaos.cluster.processes import Process, wait_until
from chaos.cluster.readout import registry_images
from ops.bench import __main__ as bench
from ops.bench import (
    data,
    distance,
    empty_server,
    etcd,
    images_api,
    load,
    parts,
    postgresql,
    registry,
    report,
    shortcuts,
    targets,
    wrk,
)
from ops.bench.load import Missing, Numbers, Turn
from ops.bench.overload_figures import RELEASED_CLIENT, Curve, Level
from ops.bench.targets import BASELINE, Comparison, Figures, Target
from ops.dev import deps
from ops.measure.connections import C, Grpc, Http, WrongResponse
from ops.soak import peers

WAIT_S = 60.0


def turn(per_s: float, errors: int = 0) -> Turn:
    return Turn(per_s, 1.0, 2.0, 1e6 / per_s, 100.0, 0.1, errors, "503" if errors else "")


def compared(ours: list[Turn], theirs: list[Turn] | None, ratio_min: float = 1.0) -> Figures:
    figures = Figures()
    figures.add(Comparison(load.CREATE, 16, {"ours": ours} | ({"etcd": theirs} if theirs else {}), {"etcd": ratio_min}))
    return figures


@pytest.mark.parametrize(
    ("figure", "is_minimum", "result"),
    [
        (2.0, True, "reached"), (1.5, True, "missed by 0.5 (25%)"), (2.0, False, "reached"),
        (3.0, False, "missed by 1 (50%)"), (None, True, "not measured"), (None, False, "not measured"),
    ],
)  # fmt: skip
def test_a_target_says_by_how_much_it_is_missed(figure: float | None, is_minimum: bool, result: str) -> None:
    assert Target("what", figure, 2.0, is_minimum).result == result


def test_a_ratio_is_that_of_the_medians_and_a_missed_one_is_no_pass() -> None:
    figures = compared([turn(100), turn(9000), turn(200)], [turn(400), turn(400), turn(1)])
    assert figures.targets[0].figure == 0.5
    assert figures.verdict() == "bench: 0 of 1 targets reached, 1 missed, no errors: MISSED"


def test_an_error_in_one_turn_of_either_system_fails_the_run() -> None:
    good, bad = [turn(1)] * 3, [turn(1), turn(1), turn(1, errors=2)]
    assert compared(good, good).verdict() == "bench: 1 of 1 targets reached, 0 missed, no errors: PASS"
    assert compared(bad, good).verdict().endswith("FAIL")
    assert compared(good, bad).problems == ["etcd, create, 16 clients: 2 errors, first 503"]


def test_a_system_that_can_not_be_installed_is_missing_and_reaches_no_target(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(deps, "GO_DIRECTORIES", ())
    monkeypatch.setattr(deps, "ETCD", tmp_path / "etcd")
    with pytest.raises(Missing, match="no Go in PATH, which builds etcd") as raised:
        etcd.install()
    figures = compared([turn(1)], None)
    figures.missing["etcd"] = str(raised.value)
    assert figures.verdict().endswith(
        "0 of 1 targets reached, 0 missed, 1 not measured, etcd missing, no errors: INCOMPLETE"
    )


@pytest.mark.parametrize(
    ("elections", "load_s", "result"), [(0, 60, "not measured"), (1, 60, "missed by 1"), (0, 3600, "reached")]
)
def test_only_an_hour_of_load_shows_that_there_are_no_elections(elections: int, load_s: float, result: str) -> None:
    assert [target.result for target in Figures(elections=elections, load_s=load_s).all_targets] == [result]


def test_writing_replaces_only_the_generated_part_of_the_page(tmp_path: Path) -> None:
    before, after = report.around_generated(report.RESULTS)
    page = tmp_path / "performance.md"
    page.write_text(f"{before}\nold figures\n{after}")
    report.write(compared([turn(1234)], [turn(617)]), "this run", page)
    assert report.around_generated(page) == (before, after)
    assert "old figures" not in page.read_text()
    assert "| create | 16 | 1,234 | etcd | 617 | 2 |" in page.read_text()
    _, ours, theirs = ElementTree.parse(tmp_path / "throughput.svg").findall("{*}rect")
    assert int(ours.attrib["width"]) == 2 * int(theirs.attrib["width"])
    page.write_text("only prose")
    with pytest.raises(ValueError, match="no generated part"):
        report.write(compared([turn(1)], None), "this run", page)
    assert page.read_text() == "only prose"


def test_the_earlier_release_and_the_targets_are_on_the_screen_but_not_on_the_page(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    figures = Figures(versions={"ours": "new", BASELINE: "old"}, targets=[Target("failover", 0.2, 0.3, False)])
    rates = {"ours": 600, BASELINE: 500, "etcd": 300, empty_server.NAME: 1200}
    figures.add(Comparison(load.READ, 1, {name: [turn(rate)] for name, rate in rates.items()}, {BASELINE: 1.5}))
    figures.add(Comparison(load.DRAIN, 1, {"ours": [turn(70)], BASELINE: [turn(35)]}, {BASELINE: 2.5}))
    page = tmp_path / "performance.md"
    page.write_text(f"{report.BEGIN}{report.END}")
    report.write(figures, "this run", page)
    assert [line for line in page.read_text().splitlines() if line.startswith("|") and "---" not in line] == [
        "| per second | clients | ours | compared with | theirs | ratio |",
        "| linearizable read | 1 | 600 | etcd | 300 | 2 |",
        "|  |  |  | empty aiohttp | 1,200 | 0.5 |",
        "| drain after an outage | 1 | 70 |  |  |  |",
        "| what | figure |",
        "| failover | 0.2 |",
    ]
    assert not [file for file in tmp_path.iterdir() if BASELINE in file.read_text()]
    report.show(figures)
    assert f"÷ {BASELINE}" in capsys.readouterr().out


def test_against_another_release_every_target_is_to_be_no_slower(capsys: pytest.CaptureFixture[str]) -> None:
    other = dataclasses.replace(parts.FULL, baseline="d10d4f1")
    assert [parts.FULL.to_baseline(least)[BASELINE] for least in (None, 1.5)] == [None, 1.5]
    assert [other.to_baseline(least)[BASELINE] for least in (None, 1.5)] == [1, 1]
    with pytest.raises(SystemExit, match="2"):
        bench.main(["--baseline", "../x"])
    assert "'../x' is not a commit" in capsys.readouterr().err


async def test_wrong_answers_are_counted_and_are_no_operations() -> None:
    numbers, issued = Numbers(), [1, 2, 2, 3]

    async def client() -> None:
        numbers.add(issued.pop())

    answers = await load.send_all([client], range(4), WAIT_S)
    assert (len(answers.took), answers.errors) == (3, 1)
    assert "2 was issued twice" in answers.failures[0]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")
def test_the_processor_time_and_memory_of_a_server_include_its_children(tmp_path: Path) -> None:
    child = "import time\nheld = b'x' * 50_000_000\nwhile time.process_time() < 0.3: pass\nprint('done')\ninput()"
    parent = f"import subprocess as s, sys; s.Popen([sys.executable, '-uc', {child!r}], stdin=s.PIPE).wait()"
    server = Process("server", [sys.executable, "-c", parent], log=tmp_path / "log")
    server.start()
    try:
        assert wait_until(lambda: "done" in server.log.read_text(), WAIT_S)
        assert load.cpu_s([server]) - server.cpu_s >= 0.25
        assert load.memory_bytes([server]) >= 50_000_000
    finally:
        server.kill()  # the child ends with its input


@contextlib.asynccontextmanager
async def connected(protocol: Callable[[], C]) -> AsyncIterator[tuple[C, socket.socket]]:
    """A connection, and the server's end of it."""
    near, far = socket.socketpair()
    with far:
        far.settimeout(WAIT_S)
        _, connection = await asyncio.get_running_loop().create_connection(protocol, sock=near)
        with contextlib.closing(connection):
            yield connection, far


async def test_an_http_answer_is_read_in_any_pieces_and_a_refusal_is_an_error() -> None:
    async with connected(Http) as (connection, server):
        answer = connection.request(b"request")
        for byte in b"HTTP/1.1 201 Created\r\nContent-Length: 6\r\n\r\na\r\n\r\nb":
            connection.data_received(bytes([byte]))
        assert answer.result() == b"a\r\n\r\nb"
        server.sendall(b"HTTP/1.1 503 Unavailable\r\ncontent-length: 4\r\n\r\nbusy")
        with pytest.raises(WrongResponse, match="503 b'busy'"):
            await connection.request(b"request")
        server.shutdown(socket.SHUT_WR)
        with pytest.raises(ConnectionError):
            await connection.request(b"request")


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


async def test_a_grpc_answer_is_read_in_any_pieces_and_one_without_a_message_is_an_error() -> None:
    async with connected(Grpc) as (connection, server):
        answer = connection.call("/service/method", b"question")
        ping, message = frame(6, 0, 0, b"12345678"), frame(0, 0, 1, b"\0\0\0\0\x06ans") + frame(0, 0, 1, b"wer")
        for byte in ping + frame(1, 4, 1, b"\x88") + message + frame(1, 5, 1, b"trailers"):
            connection.data_received(bytes([byte]))
        assert answer.result() == b"answer"
        assert server.recv(4096).endswith(frame(0, 1, 1, b"\0\0\0\0\x08question") + frame(6, 1, 0, b"12345678"))
        server.sendall(frame(1, 5, 3, b"trailers"))
        with pytest.raises(WrongResponse):
            await connection.call("/service/method", b"question")


async def test_concurrent_grpc_calls_get_their_own_answers_and_all_learn_of_a_lost_connection() -> None:
    async with connected(Grpc) as (connection, server):
        first, second, third, fourth = (connection.call("/service/method", b"question") for _ in range(4))
        messages = frame(0, 0, 3, b"\0\0\0\0\x03two") + frame(0, 0, 1, b"\0\0\0\0\x03one")
        server.sendall(messages + frame(1, 5, 3, b"trailers") + frame(1, 5, 1, b"trailers"))
        assert [await first, await second] == [b"one", b"two"]
        connection.close()
        for call in (third, fourth):
            with pytest.raises(ConnectionError):
                await call


@pytest.mark.release
@pytest.mark.needs("etcd")
async def test_the_current_etcd_does_each_work_that_it_is_compared_in() -> None:
    async with etcd.running() as system:
        assert f"v{system.version}" == deps.ETCD_VERSION
        for work, _ in targets.TO_ETCD:
            async with system.clients(work, 8) as clients:
                responses = await load.send_all(clients, range(32), WAIT_S)
            assert (len(responses.took), responses.failures) == (32, []), work


async def test_postgresql_s_rows_are_read_in_any_pieces_and_an_error_is_a_wrong_response() -> None:
    def message(kind: bytes, payload: bytes) -> bytes:
        return kind + (4 + len(payload)).to_bytes(4) + payload

    ready = message(b"Z", b"I")
    rows = message(b"D", b"\0\2\0\0\0\00217\0\0\0\1x") + message(b"D", b"\0\1\0\0\0\00218")
    async with connected(postgresql.Session) as (session, server):
        answer = session.query(b"SELECT 1")
        for byte in message(b"T", b"columns") + rows + ready:
            session.data_received(bytes([byte]))
        assert answer.result() == b"17\n18"
        assert server.recv(4096) == message(b"Q", b"SELECT 1\0")
        server.sendall(message(b"E", b"Mduplicate key\0\0") + ready)
        with pytest.raises(WrongResponse, match="duplicate key"):
            await session.query(b"SELECT 1")


def test_integers_are_found_in_nested_protocol_buffers() -> None:
    # 08 96 01 is field 1 with 150, the example in the documentation of the encoding.
    message = etcd.field(1, b"\x08" * 300) + etcd.field(2, b"\x08\x96\x01") + b"\x20\x07"
    assert message.startswith(b"\x0a\xac\x02")
    assert [etcd.integer_at(message, *path) for path in ((2, 1), (4,), (2, 3), (5,))] == [150, 7, 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("has_tls", [False, True])
async def test_the_empty_server_answers_the_work_that_it_stands_beside(has_tls: bool) -> None:
    async with empty_server.running(load.READ, has_tls=has_tls) as system, system.clients(load.READ, 2) as clients:
        await asyncio.gather(*(client() for client in clients))


@pytest.mark.exhaustive
@pytest.mark.needs("wrk")
async def test_wrk_counts_only_right_answers() -> None:
    async with empty_server.running(load.GET, has_tls=False) as system:
        right = await wrk.turn(system, load.GET, 2, 1)
        reads = {load.GET: dataclasses.replace(system.reads[load.GET], marks=2)}
        wrong = await wrk.turn(dataclasses.replace(system, reads=reads), load.GET, 2, 1)
    assert right.per_s > 0 == right.errors
    assert wrong.errors > 0 == wrong.per_s


@pytest.mark.exhaustive
@pytest.mark.needs("wrk")
async def test_a_gateway_responds_correctly_without_each_shortcut():
    ratios = await shortcuts.measure(turns=1, turn_s=1)
    assert list(ratios) == ["route cache", "direct send"]
    assert min(ratios.values()) > 0


@pytest.mark.release
async def test_a_registry_and_a_gateway_answer_every_request_of_the_bench() -> None:
    # One peer has no elections on a busy machine.
    async with peers.running(peers=("a",), gateways={images_api.GATEWAY: images_api.ZONE}) as cluster:
        for system in (await registry.system(cluster), await images_api.gateway(cluster)):
            for work in (*system.requests, *system.shared):
                async with system.clients(work, 2) as clients:
                    await asyncio.gather(*(client() for client in clients))
            await system.settle()
        async with cluster.client() as client:
            single_creates = (load.CREATE, load.INDEXED_CREATE, load.SLOW_CREATE, load.POST, load.POST_CHOSEN)
            assert len(await registry_images(client)) == 2 * (load.STORED + len(single_creates) + load.BATCH)


@pytest.mark.release
async def test_an_upload_is_held_against_sha512_and_against_no_other_system_in_place_of_glance() -> None:
    figures = Figures()
    await data.measure(figures, mib=2, turns=1, compares=False)
    upload, download = (comparison.medians for comparison in figures.comparisons)
    to_sha512 = upload["zonegw"].per_s / upload[data.SHA512].per_s
    assert [target.figure for target in figures.targets] == [None, to_sha512, None]
    assert list(download) == ["zonegw"]


@pytest.mark.release
@pytest.mark.slow
async def test_a_write_and_a_linearizable_read_wait_for_the_round_trip_between_the_peers() -> None:
    (found,), create_bytes = await distance.measure([20], 0.2)
    assert min(found.write_s, found.leader_read_s, found.follower_read_s) >= 0.02
    assert found.describe().startswith("20 ms between peers: a create takes ")
    assert create_bytes > 0


@pytest.mark.release
@pytest.mark.slow
async def test_a_create_stays_within_its_python_calls_and_every_request_is_counted():
    figures = Figures()
    await parts.python_calls(dataclasses.replace(parts.QUICK, compares=False), figures)
    assert [target.result for target in figures.targets] == ["reached"]
    assert len(figures.calls) == 13
    assert all(calls["ours"] > 10 for calls in figures.calls.values())


def curve(system, rates, after, recovery_s=1.0):
    levels = [Level(8 * 4**step, per_s, 10.0 * step, 0, 1, 50) for step, per_s in enumerate(rates)]
    return Curve("ID", system, levels, dataclasses.replace(levels[1], per_s=after), recovery_s)


@pytest.mark.parametrize(
    ("ours", "verdict"),
    [
        (curve("ours", [100, 1000, 800], 900), "PASS"),
        (curve("ours", [100, 1000, 600], 900), "MISSED"),
        (curve("ours", [100, 1000, 800], 600), "MISSED"),
        (curve("ours", [100, 1000, 800], 900, recovery_s=None), "MISSED"),
        (curve("ours", [0, 0, 0], 0), "MISSED"),
    ],
    ids=["level", "collapse", "low after the fall", "no recovery", "nothing served"],
)
def test_only_our_own_curve_past_its_peak_decides_the_targets_of_overload(ours, verdict):
    assert Figures(overload=[ours, curve("etcd", [5000, 10, 10], 10)]).verdict().endswith(verdict)


def test_the_curves_of_overload_are_written_without_the_last_release(tmp_path):
    page = tmp_path / "performance.md"
    page.write_text(f"{report.BEGIN_OVERLOAD}{report.END}")
    curves = [curve(system, [100, 1000, 800], 900) for system in ("ours", RELEASED_CLIENT, "etcd")]
    report.write(Figures(overload=curves), "this run", page)
    assert "| ID | ours | 1,000 | 32 | 0.80 | 1.0 | 1 | 50 |" in page.read_text()
    assert RELEASED_CLIENT not in page.read_text()
    assert len(ElementTree.parse(tmp_path / "overload.svg").findall(".//{*}polyline")) == 4
