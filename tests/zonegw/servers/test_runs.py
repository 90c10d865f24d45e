"""The selection and the bounds of a run, its findings, its report, and the command line."""

import argparse
import shlex
import threading
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
from rich.console import Console

from tests.harness.guide import blocks_of
from tests.harness.servers.examples import ID, nova_server
from zonegw.cli import main
from zonegw.cli import server as command
from zonegw.cli.server import arguments, backup, report
from zonegw.servers.adapters.gateway import Finding, Posted
from zonegw.servers.backup.findings import Findings, initial_finding
from zonegw.servers.backup.options import NO_BACKUP, Selection
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import Job, Outcome, run_jobs
from zonegw.servers.model.retention import Policy

pytestmark = pytest.mark.slow

NIGHTLY = Selection("daily", tags=["nightly"], excluded_tags=["large"])
OURS = NIGHTLY.digest()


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
    wanted = Selection("daily", **choice)
    assert (wanted.covers(nova_server()), wanted.covers(nova_server(**other))) == (True, False)


@pytest.mark.parametrize(
    ("tags", "was", "chosen_by", "reported"),
    [
        (["nightly"], None, "", "pending"),
        (["nightly"], "deleted", OURS, "pending"),
        (["nightly"], "excluded", "other", "pending"),
        (["nightly"], "failed", OURS, None),
        (["nightly", "large"], None, "", "excluded"),
        (["nightly", "large"], "failed", OURS, "excluded"),
        (["nightly", "large"], "failed", "other", "excluded"),
        (["large"], "failed", "other", None),
        (["nightly", NO_BACKUP], "failed", "other", "excluded"),
        ([], None, "", "not_chosen"),
        ([], "not_chosen", "", "not_chosen"),
        ([], "deleted", "other", "not_chosen"),
        ([], "backed_up", OURS, "excluded"),
        ([], "backed_up", "other", None),
    ],
)
def test_a_run_makes_every_server_known_and_hides_none_of_another_run(tags, was, chosen_by, reported):
    previous = was and Finding(server=ID, project="demo", name="", result=was, reason="", selection=chosen_by)
    assert (initial_finding(nova_server(tags=tags), [], previous, NIGHTLY) or [None])[0] == reported
    for elsewhere in (Selection("daily", servers=["db"]), Selection("daily", availability_zone="north")):
        assert initial_finding(nova_server(tags=tags), [], previous, elsewhere) is None


def test_a_new_volume_is_reported_before_the_backup_with_the_last_result():
    previous = Finding(server=ID, project="demo", name="", result="failed", reason="why", selection=OURS)
    assert initial_finding(nova_server(), ["volumes"], previous, NIGHTLY) == ("failed", "why")


def test_findings_that_the_gateway_refuses_stop_no_run_and_are_posted_again():
    posts = []

    def post(findings, run=None):
        posts.append((len(findings), run))
        if len(posts) == 1:
            raise Refused("refused", 503)
        return Posted()

    findings = Findings(SimpleNamespace(list_findings=list, post_findings=post, now_s=lambda: 1), NIGHTLY, is_dry=False)
    for number in range(51):
        findings.add(nova_server(id=str(number)), "pending")
    with findings.posting(is_nightly=True):
        findings.add(nova_server(id="0"), "backed_up")
    assert posts == [(50, None), (50, None), (1, None), (0, "ended")]
    assert (findings.has_failed, "may lack the results" in findings.remark) == (True, True)


def test_a_full_gateway_still_gets_the_failures_of_known_servers_and_the_runs_end():
    stored = {"old": Finding(server="old", project="demo", name="", result="backed_up")}
    events = []

    def post(findings, run=None):
        refused = [finding.server for finding in findings if finding.server not in stored]
        stored.update({finding.server: finding for finding in findings if finding.server in stored})
        events.append(run)
        return Posted(refused, "a zone stores backup results of at most 1 servers")

    gateway = SimpleNamespace(list_findings=stored.values, post_findings=post, now_s=lambda: 1)
    findings = Findings(gateway, NIGHTLY, is_dry=False)
    findings.add(nova_server(id="new"), "pending")
    with findings.posting(is_nightly=True):
        findings.add(nova_server(id="old"), "failed")
    assert (stored["old"].result, events[-1], findings.has_failed) == ("failed", "ended", True)
    assert "refused the results of 1 server: a zone stores" in findings.remark


@pytest.mark.parametrize(("line", "policy"), [("", None), ("--keep-weekly 2", Policy(weekly=2))])
def test_the_default_policy_holds_only_without_a_keep_option(line, policy):
    assert backup._policy(main.parser().parse_args(["server", "backup", *line.split()])) == policy


def test_jobs_start_in_their_order_across_hosts():
    jobs = [Job(Outcome(str(place), "", ""), lambda: None, host) for place, host in enumerate("abbbacb")]
    assert list(run_jobs(jobs, 1, 2)) == [job.outcome for job in jobs]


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
    assert Counter(one.result for one in run_jobs(jobs, 5, 2)) == {"done": 21, "failed": 6}
    assert [max(column) for column in zip(*seen, strict=True)] == [2, 5]


@pytest.mark.parametrize(("terminal", "shown"), [("1", "2/2"), ("0", "2 of 2: web (id): failed")])
def test_progress_is_a_bar_on_a_terminal_and_lines_in_a_log(monkeypatch, capsys, terminal, shown):
    monkeypatch.setattr(report, "progress_console", lambda: Console(stderr=True, force_terminal=terminal == "1"))
    monkeypatch.setenv("TERM", "xterm")
    report.run_with_progress("backups", [Job(Outcome("id", "web", ""), lambda: None)] * 2, 1, 1)
    assert shown in capsys.readouterr().err


@pytest.mark.parametrize(("result", "status"), [("failed", 1), ("skipped", 5), ("deleted", 0)])
def test_names_stay_text_in_the_report_and_results_decide_the_exit_status(capsys, result, status):
    name = '"a"\nfailed: [red]語[/x]\x1b[2J:smile:\\'
    outcomes = [Outcome(name, name, name, result, name, [name], flavor=name, networks=[name])]
    cloud = SimpleNamespace(keystone=SimpleNamespace(joined=[]), zone="fra")
    assert report.print_report(argparse.Namespace(json=False), cloud, outcomes, outcomes) == status
    printed = capsys.readouterr().out
    assert "\\\\" not in printed
    assert printed.count('"a"�failed: [red]語[/x]�[2J:smile:\\') == printed.count("語") >= 11


@pytest.mark.parametrize(
    "line",
    ["backup --keep 0", "backup --type a,b", "backup --metadata a", "restore", "restore --from a --at 2026-01-31",
     "restore --from a --expect (", "backup --timeout 0", "restore --from a --timeout 0s", "backup --deadline 0",
     "backup --keep-daily -1", "backup --expire-deleted 30"],
)  # fmt: skip
def test_wrong_options_are_refused(line):
    with pytest.raises(SystemExit, match="2"):
        main.parser().parse_args(["server", *line.split()])


def test_the_examples_of_the_help_and_the_guide_are_understood():
    texts = [
        block.text
        for page in (
            "recovery.md",
            "restored-networks.md",
            "nightly-backups.md",
            "volumes.md",
            "one-server.md",
            "demo.md",
        )
        for block in blocks_of(page)
    ]
    lines = [
        shlex.split(line) for line in "\n".join([command._EXAMPLES, *texts]).splitlines() if "zonegw server" in line
    ]
    parser = main.parser()
    times = {vars(parser.parse_args(words[1:])).get("at") for words in lines}
    assert (len(lines) > 10, times) == (True, {None, arguments.parse_time("2026-01-31 13:00+01:00")})
