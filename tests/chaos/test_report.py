"""The report is one self-contained page that begins with the result. Its size does not grow with the run."""

from __future__ import annotations

import io
import random
import re
from datetime import datetime
from xml.etree import ElementTree

import pytest
from rich.console import Console

from chaos import config
from chaos.checker.checks import Evidence, check_run
from chaos.checker.history import FAIL, INFO, OK
from chaos.checker.linearizability import check
from chaos.checker.models import Register
from chaos.checker.results import Check
from chaos.checker.verdict import decide
from chaos.report import figures, terminal, violations
from chaos.report.explanations import explain
from chaos.report.logs import Logs
from chaos.report.page import Facts, Report
from chaos.report.page import page as render
from chaos.report.timeline import build_timeline
from tests.chaos.history_builder import HistoryBuilder

FACTS = Facts(7, "make chaos TIME=60 SEED=7", "abc1234", "2026-01-01T00:00:00Z", {"proxy": "toxiproxy <2.9>"})
XHTML = "{http://www.w3.org/1999/xhtml}"


def long_history(count: int, clients: int = 12) -> HistoryBuilder:
    chance, history = random.Random(5), HistoryBuilder()
    for number in range(count):
        history.add(
            "create", chance.choices([OK, FAIL, INFO], [90, 5, 5])[0], at=number / 50, took=chance.random() / 5,
            by=f"client-{number % clients}", uuid=f"image-{number}", answered={"number": number + 1},
        )  # fmt: skip
    history.add("fault", by="faults", at=1.0, took=1.5, name="kill", detail="b & c", down=["b"])
    return history


def report_of(checks, operations, lines=()):
    timeline = build_timeline(operations, lines)
    return Report(decide(checks), checks, operations, timeline, explain(checks, operations, timeline, lines), FACTS)


def page(checks, operations, lines=()):
    return render(report_of(checks, operations, lines))


def parsed(text: str) -> ElementTree.Element:
    """The parsed page. Raises if it is not well-formed."""
    return ElementTree.fromstring(text)


def test_the_page_is_well_formed_and_self_contained_and_begins_with_the_result() -> None:
    history = long_history(500)
    made = page([Check("a", "P1", verified=3)], history.operations)
    body = parsed(made).find(f"{XHTML}body")
    assert body is not None
    assert body[0].tag == f"{XHTML}h1"
    assert body[0].text == "1 of 16 guarantees were exercised, and held."
    assert re.findall(r'(?:href|src|url)[=(]"?([^")> ]+)', made) == []
    assert "@import" not in made
    assert "<script" not in made


def test_the_page_says_what_repeats_the_run_and_escapes_what_it_quotes() -> None:
    made = page([Check("a < b", "P1", verified=1)], long_history(50).operations)
    for expected in ("make chaos TIME=60 SEED=7", "abc1234", "toxiproxy &lt;2.9&gt;", "a &lt; b", "b &amp; c", "kill"):
        assert expected in made


def test_a_violation_is_shown_with_the_operations_around_it() -> None:
    history = (
        HistoryBuilder().write("a", 1, uuid="hot").write("b", 2, uuid="hot").read(1, "a", uuid="hot", by="reader-7")
    )
    checks = check_run(history.operations, Evidence(known=["hot"]))
    made = page(checks, history.operations)
    assert made.index("Violated guarantees: P2.") < made.index("hot: read (operation 3 of reader-7)")
    rows = [row for row in parsed(made).iter(f"{XHTML}tr") if "3 read" in "".join(row.itertext())]
    assert len(rows) == 1
    assert "reader-7" in "".join(rows[0].itertext())


def test_a_check_that_gave_up_is_no_pass() -> None:
    undecided = Check("a", "P2", verified=10, unknown=["given up after 5 configurations"])
    made = page([undecided, Check("b", "P1", verified=1)], long_history(10).operations)
    assert "Not a pass" in made
    assert "given up after 5" in made


@pytest.mark.parametrize("state", ["held", "violated"])
def test_the_terminal_shows_the_state_of_each_guarantee(state: str) -> None:
    check_of = Check("image data are unchanged", "P10", verified=4, violations=int(state == "violated"))
    console = Console(width=80, record=True, file=io.StringIO())
    console.print(terminal.table(decide([check_of])))
    output = console.export_text()
    assert re.search(rf"P10 +an active image is complete +{state} +{4 + check_of.violations}", output)
    assert re.search(r"P6 +a partitioned zone keeps working +not exercised +0", output)


WALL_OFFSET_S = 1_700_000_000.0
IMAGE = "0b9e8d2c-1111-4222-8333-444455556666"


def write_logs(directory, **logs):
    """Write a log for each process, from lines with a time of the history's clock."""
    for process, lines in logs.items():
        stamps = ((datetime.fromtimestamp(WALL_OFFSET_S + at), text) for at, text in lines)
        text = "".join(f"{stamp:%F %T},{stamp.microsecond // 1000:03} {process} {text}\n" for stamp, text in stamps)
        (directory / f"{process}.log").write_text(text)
    return Logs(directory, WALL_OFFSET_S)


def leads(term, leader):
    return f"INFO raftreg.peer.leadership: term {term}: {leader} leads"


@pytest.fixture
def failover(tmp_path):
    """A run that begins at 100 s: a is killed, and b then gives an image's number to an allocation."""
    history = HistoryBuilder()
    history.add("allocate", at=100.0, by="ids-1", answered={"first": 1, "last": 6})
    history.add("create", at=104.0, by="images-0", uuid=IMAGE, answered={"number": 7})
    history.add("fault", at=106.0, took=5.0, by="faults", name="kill", detail="a", down=["a"])
    history.add("allocate", at=108.0, by="ids-2", peer="b", answered={"first": 7, "last": 9})
    history.add("allocate", at=120.0, by="ids-1", answered={"first": 10, "last": 10})
    created = f"INFO request: request outcome=changed image={IMAGE} reason=<b>"
    started = "INFO raftreg.main: peer a of cluster 1 listens on here"
    a = [(99.0, leads(1, "a")), (104.5, created), (105.5, "INFO request: another"), (112.0, started)]
    logs = write_logs(tmp_path, a=a, b=[(99.0, leads(1, "a")), (107.0, leads(2, "b"))])
    checks = check_run(history.operations, Evidence(registry=[{"uuid": IMAGE, "number": 7}]))
    return report_of(checks, history.operations, list(logs.read(history.operations))), logs


def test_the_terminal_shows_the_first_violation_with_clients_times_fault_and_leader(failover):
    report, _ = failover
    assert terminal.describe_first(report.explanations[0], report.timeline).splitlines() == [
        "first violation at 9.000 s: P3, image numbers are unique",
        f"  number 7 was given to {IMAGE} and the allocation of 7 to 9",
        f'  4.000 s to 5.000 s, images-0 to the registry: create uuid="{IMAGE}" -> done number=7',
        "  8.000 s to 9.000 s, ids-2 to peer b: allocate -> done first=7 last=9",
        "  fault: kill (a)",
        "  leader: b (term 2)",
    ]


def test_faults_elections_and_violations_have_one_time_axis(failover):
    report, _ = failover
    rows = [[cell.text for cell in row][:2] for row in parsed(render(report)).iter(f"{XHTML}tr")]
    for row in (["6.000 s", "kill"], ["6.000 s", "fault kill begins: a"], ["7.000 s", "b (term 2) is elected leader"]):
        assert row in rows
    leaders = [report.timeline.describe_leaders(at) for at in (105.0, 106.5, 107.5, 115.0)]
    assert leaders == ["a (term 1)", "none", "b (term 2)", "b (term 2)"]


def test_each_link_of_a_violation_leads_to_its_log_line(failover):
    report, logs = failover
    violations.write_excerpts(report.explanations, logs)
    links = re.findall(r'href="logs/(\w+\.html)#(L\d+)"', render(report))
    excerpts = {name: parsed((logs.directory / name).read_text()) for name, _ in links}
    linked = [excerpts[name].find(f".//*[@id='{anchor}']").text for name, anchor in links]
    assert any(f"image={IMAGE} reason=<b>" in line for line in linked)
    assert any("term 2: b leads" in line for line in linked)
    assert not any("another" in line for line in linked)


@pytest.mark.parametrize("ahead_s", [*config.FAULT_CLOCK_OFFSETS_S, 400 * 86_400])
def test_log_lines_keep_their_true_times_during_a_clock_fault(tmp_path, ahead_s):
    history = HistoryBuilder().add("fault", at=110.0, took=5.0, by="faults", clock=["a", ahead_s])
    true_times = [float(at) for at in range(100, 160)]
    lines = [(at + ahead_s if 110 <= at <= 115 else at, "INFO request: served") for at in true_times]
    assert [line.time for line in write_logs(tmp_path, a=lines).read(history.operations)] == true_times


@pytest.mark.slow
def test_the_page_stays_small_however_many_operations_clients_and_violations_there_are() -> None:
    history = long_history(20_000, clients=300)
    bad = Check("everything", "P1")
    for number in range(1, 5000):
        bad.reject(f"operation {number} is wrong", *range(number, number + 200))
    made = page([bad], history.operations)
    parsed(made)
    assert len(made) < 2_000_000
    assert "and 4994 more" in made


def test_pauses_and_recovery_of_a_fault_are_those_of_the_history() -> None:
    history = HistoryBuilder()
    for at in (0.0, 1.0, 2.0, 9.0, 10.0):
        history.add("create", at=at, took=0.5, uuid=str(at), gateway="ams-1")
    history.add("create", FAIL, at=5.0, took=0.5, uuid="x", gateway="ams-1")
    history.add("fault", by="faults", at=3.0, took=4.0, name="pause")
    (fault,) = figures.faults(history.operations)
    assert fault.pauses == {"ams-1": 7.0}
    assert fault.recovery == 2.5
    assert fault.counts == {OK: 0, FAIL: 1, INFO: 0}


def test_beyond_the_clients_that_fit_the_rest_is_one_row() -> None:
    history = long_history(1000, clients=config.REPORT_CLIENTS_MAX + 5)
    rows = figures.by_client(history.operations, figures.span(history.operations))
    assert len(rows) == config.REPORT_CLIENTS_MAX + 1
    assert "(others)" in rows


def test_a_history_without_any_request_has_a_report_too() -> None:
    found = check([], Register(), lambda operation: None)
    assert found.checked == 0
    parsed(page(check_run([], Evidence()), []))
