"""What a run saves without options, and when it exits with 0. tests/nova has the backups and restores themselves."""

from itertools import product
from types import SimpleNamespace
from typing import get_args

import pytest

from raftreg.model.findings import Lack
from tests.harness.servers.examples import DATA, ID, ROOT, backup, night, nova_server
from zonegw.cli import main
from zonegw.cli.server import backup as command
from zonegw.errors import ConfigError
from zonegw.servers.adapters.gateway import Finding
from zonegw.servers.backup.detached_volumes import DetachedVolumes
from zonegw.servers.backup.findings import OF_VOLUME
from zonegw.servers.backup.omissions import describe_omissions, unsaved_shared_volumes
from zonegw.servers.backup.options import NO_BACKUP
from zonegw.servers.backup.server_backup import DONE, DUE, RECENT
from zonegw.servers.jobs import SKIPPED, Outcome
from zonegw.servers.model.backups import Series
from zonegw.servers.model.volumes import Volume

NO_VOLUMES = {"os-extended-volumes:volumes_attached": []}


def parsed(line):
    return main.parser().parse_args(["server", "backup", *line.split()])


def options_of(line):
    return command._read_options(parsed(line), SimpleNamespace(keystone=SimpleNamespace(resolve_project=str)))


@pytest.mark.parametrize(
    ("line", "min_age_s", "volumes"),
    [
        ("", 43200, True),
        ("--volumes", 43200, True),
        ("--no-volumes", 43200, False),
        ("web", 0, True),
        ("web --min-age 1h", 3600, True),
        ("--min-age 0", 0, True),
    ],
)
def test_volumes_are_saved_and_a_named_server_is_saved_now(line, min_age_s, volumes):
    options = options_of(line)
    assert (options.min_age_s, options.volumes) == (min_age_s, volumes)


@pytest.mark.parametrize(
    "line",
    ["--no-volumes --volumes", "--no-volumes --unattached-volumes", "--no-detached-volumes --unattached-volumes"],
)
def test_contradicting_options_are_refused(line):
    with pytest.raises(ConfigError, match="contradicts"):
        command._check_options(parsed(line))


@pytest.mark.parametrize(
    ("line", "unattended", "at_terminal"),
    [
        ("", False, False),
        ("web", False, False),
        ("--keep 1", False, True),
        ("--expire-deleted 30d", False, True),
        ("--expire-only --expire-deleted 30d", True, True),
        ("--expire-only --expire-deleted 30d --dry-run", False, False),
    ],
)
def test_a_timer_s_deletes_need_no_confirmation(monkeypatch, line, unattended, at_terminal):
    for is_terminal, expected in ((False, unattended), (True, at_terminal)):
        monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda is_terminal=is_terminal: is_terminal))
        assert command._needs_confirmation(options_of(line)) == expected


def outcome(result, lacks=(), omitted=None):
    return Outcome(ID, "web", "demo", result, lacks=list(lacks), volumes=[Volume("data", 1, omitted=omitted).row(None)])


# Without an encrypted volume, a finished backup lacks volumes only with --no-volumes.
LACKS = [lack for lack in get_args(Lack) if lack != "volumes"]


@pytest.mark.parametrize(
    ("left", "part"),
    [
        *((outcome(result, [lack]), lack) for result, lack in product((DONE, RECENT, DUE), LACKS)),
        *((outcome(result, ["volumes"], "encrypted"), "encrypted") for result in (DONE, RECENT, DUE, SKIPPED)),
        (outcome(SKIPPED, ["ephemeral"]), "skipped"),
    ],
)
def test_each_omission_is_named_until_its_own_option_accepts_it(left, part):
    others = {*LACKS, "encrypted", "skipped"} - {part}
    (line,) = describe_omissions([left], others)
    assert "web" in line
    assert not list(describe_omissions([left], parsed(line.rpartition("add ")[2]).accept_missing))


@pytest.mark.parametrize(
    "asked", [outcome(DONE, ["volumes"]), outcome(DONE, omitted="excluded"), outcome("excluded", LACKS)]
)
def test_what_was_excluded_is_no_omission(asked):
    assert not list(describe_omissions([asked], []))


def test_a_shared_volume_counts_only_once_a_server_has_saved_it():
    waiting = outcome(DONE, omitted="shared")
    assert unsaved_shared_volumes([waiting, Outcome("other", "", "", "deleted")]) == {"data"}
    assert unsaved_shared_volumes([waiting, outcome(DONE)]) == set()


def detached(line, backups, servers, findings=()):
    series = [Series("demo", ID, backups)]
    return DetachedVolumes(options_of(line), {server.id: server for server in servers}, series, findings)


def with_type(backups, kind="scheduled"):
    for image in backups:
        image.properties["backup_type"] = kind
    return backups


@pytest.mark.parametrize(
    ("line", "tags", "is_saved", "is_excluded"),
    [
        ("", [], True, False),
        (ID, [NO_BACKUP], True, False),
        ("--tag nightly", ["nightly"], True, False),
        ("--type weekly", [], True, False),
        ("other", [], False, False),
        ("--tag nightly", [], False, False),
        ("--project shop", [], False, False),
        ("", [NO_BACKUP], False, True),
        (f"--exclude {ID}", [], False, True),
        ("--exclude-project demo", [], False, True),
        ("--no-detached-volumes", [], False, True),
    ],
)
def test_a_detached_volume_is_chosen_and_excluded_with_its_last_server(line, tags, is_saved, is_excluded):
    volumes = detached(line, with_type(night(0, [ROOT, DATA])), [nova_server(tags=tags, **NO_VOLUMES)])
    assert ("data" in volumes.to_save().get("demo", ())) == is_saved
    assert bool(volumes.why_excluded("demo", "data")) == is_excluded


def test_a_volume_is_known_from_a_backup_without_volumes_and_from_a_failure():
    failure = Finding(server="failed", project="demo", name="", result="failed", selection=OF_VOLUME)
    volumes = detached("", [backup()], [nova_server(**NO_VOLUMES)], [failure])
    assert volumes.to_save() == {"demo": {nova_server().volumes[0].id, "failed"}}


@pytest.mark.parametrize(
    ("line", "is_saved", "applies_policy"),
    [
        ("", True, True),
        ("--project demo --type weekly", True, True),
        ("--tag nightly", True, False),
        ("--tag nightly --type weekly", False, False),
        ("--tag mistyped", False, False),
        ("other", False, False),
    ],
)
def test_the_volume_of_a_deleted_server_gets_no_policy_of_another_timer(line, is_saved, applies_policy):
    other_timer = Finding(server="db", project="demo", name="", result="backed_up", selection="another")
    servers = [nova_server(id="other", **NO_VOLUMES)]
    volumes = detached(line, with_type(night(0, [ROOT, DATA])), servers, [other_timer])
    assert ("data" in volumes.to_save().get("demo", ())) == is_saved
    assert volumes.applies_policy("demo", "data") == applies_policy
