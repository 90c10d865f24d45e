"""Rotation, the bounds of a run, its report, and the command line."""

import argparse
import shlex
import threading
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.console import Console

from tests.harness.guide import blocks_of
from tests.zonegw.servers.examples import ID, server
from zonegw.cli import main
from zonegw.cli import server as command
from zonegw.servers.backing_up import Wanted, is_whole, surplus
from zonegw.servers.work import Job, Outcome, ServerError, worked_off

IMAGES = st.fixed_dictionaries({
    "status": st.sampled_from(["active", "active", "queued", "deactivated"]), "size": st.sampled_from([0, 1, 1]),
    "protected": st.sampled_from([False, False, True]), "os_glance_parked": st.booleans(),
})  # fmt: skip


@settings(max_examples=100, derandomize=True, deadline=None)
@given(images=st.lists(IMAGES, max_size=8), keep=st.integers(1, 3))
def test_rotation_keeps_the_newest_good_backups_whatever_has_failed_since(images, keep):
    images = [one | {"id": number} for number, one in enumerate(images)]
    deleted = list(surplus(images, keep))
    good = [one for one in images if is_whole(one) and not one["os_glance_parked"]]
    assert [one for one in good if one in deleted] == [one for one in good[keep:] if not one["protected"]]
    assert not [one for one in deleted if one["protected"] or one["status"] == "deactivated"]


@pytest.mark.parametrize(
    ("choice", "other"),
    [
        ({"servers": [ID]}, {"id": "x"}),
        ({"projects": ["demo", "shop"]}, {"tenant_id": "x"}),
        ({"tags": ["nightly"]}, {"tags": ["x"]}),
        ({"metadata": {"role": "frontend"}}, {"metadata": {"role": "x"}}),
    ],
)
def test_options_choose_servers(choice, other):
    wanted = Wanted("daily", 1, 0, 0, **choice)
    assert (wanted.covers(server()), wanted.covers(server(**other))) == (True, False)


def test_a_run_fills_its_bounds_keeps_them_and_goes_on_after_failures():
    running, seen, lock, first = Counter(), [], threading.Lock(), threading.Barrier(5)

    def work(outcome, host, number):
        with lock:
            running[host] += 1
            seen.append((running[host], running.total()))
            is_first = len(seen) <= first.parties
        if is_first:
            first.wait(60)
        with lock:
            running[host] -= 1
        if number < 2:
            raise (ServerError, KeyError)[number]("why")
        outcome.end("done")

    jobs = [Job(one := Outcome("", "", ""), partial(work, one, host, n), host) for host in "abc" for n in range(9)]
    assert Counter(one.result for one in worked_off(jobs, 5, 2)) == {"done": 21, "failed": 6}
    assert [max(column) for column in zip(*seen, strict=True)] == [2, 5]


@pytest.mark.parametrize(("terminal", "shown"), [("1", "2/2"), ("0", "2 of 2: web (id): failed")])
def test_progress_is_a_bar_on_a_terminal_and_lines_in_a_log(monkeypatch, capsys, terminal, shown):
    monkeypatch.setattr(command, "progress_console", lambda: Console(stderr=True, force_terminal=terminal == "1"))
    monkeypatch.setenv("TERM", "xterm")
    command._work("backups", [Job(Outcome("id", "web", ""), lambda: None)] * 2, 1, 1)
    assert shown in capsys.readouterr().err


@pytest.mark.parametrize(("result", "status"), [("failed", 1), ("skipped", 5), ("deleted", 0)])
def test_names_stay_text_in_the_report_and_results_decide_the_exit_status(capsys, result, status):
    name = '"a"\nfailed: [red]語[/x]\x1b[2J:smile:\\'
    outcomes = [Outcome(name, name, name, result, name, [name], flavor=name, networks=[name])]
    cloud = SimpleNamespace(joined=[], zone="fra")
    assert command._report(argparse.Namespace(json=False), cloud, outcomes, outcomes) == status
    printed = capsys.readouterr().out
    assert "\\\\" not in printed
    assert printed.count('"a"�failed: [red]語[/x]�[2J:smile:\\') == printed.count("語") >= 11


@pytest.mark.parametrize(
    "line",
    ["backup --keep 0", "backup --type a,b", "backup --metadata a", "restore", "restore --from a --at 2026-01-31",
     "restore --from a --expect (", "backup --timeout 0", "restore --from a --timeout 0s"],
)  # fmt: skip
def test_wrong_options_are_refused(line):
    with pytest.raises(SystemExit, match="2"):
        main.parser().parse_args(["server", *line.split()])


def test_the_examples_of_the_help_and_the_guide_are_understood():
    texts = [block.text for page in ("recovery.md", "server-backups.md") for block in blocks_of(page)]
    lines = [
        shlex.split(line) for line in "\n".join([command._EXAMPLES, *texts]).splitlines() if "zonegw server" in line
    ]
    parser = main.parser()
    times = {vars(parser.parse_args(words[1:])).get("at") for words in lines}
    assert (len(lines) > 10, times) == (True, {None, command._time("2026-01-31 13:00+01:00")})
