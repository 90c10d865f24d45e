"""Names, drills, scrubs and the findings of backup runs in `raftreg server`."""

import json
import shlex

import pytest

from raftreg.cli.connection import AT_RISK, format_time
from raftreg.state.servers.rows import NO_DOUBTS
from tests.harness.cli.in_process import run
from tests.harness.registry import LONG_LEASES, registry, until
from tests.harness.server_backups import BACKUPS, ODD_NAMES, back_up, deleted_server, finding, hours_ago, live_zones

pytestmark = pytest.mark.slow


async def applied(client):
    async def is_so():
        return not (await client.servers())["sums"]["applying"]

    await until(is_so)


@pytest.fixture
async def cloud(tmp_path):
    async with registry(tmp_path, "a", limits=LONG_LEASES) as cluster, cluster.client() as client:
        await live_zones(client, "ams", "fra")
        await client.set_rule("backups", BACKUPS)
        await applied(client)
        yield cluster, client


@pytest.mark.parametrize("name", ODD_NAMES)
async def test_a_name_and_a_failure_stay_text_in_one_line(cloud, name, monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)
    cluster, client = cloud
    await client.record_drill("fra", await back_up(client, "id-1", "ams", "fra", server_name=name), name)
    (one,) = json.loads((await run(cluster, "server list --json", AT_RISK)).out)["servers"]
    assert (one["name"], one["drill"]["failure"], one["state"]) == (name, name, "drill_failed")
    listed = (await run(cluster, "server list --state drill_failed", AT_RISK)).out
    (line,) = [line for line in listed.splitlines() if "id-1" in line]
    assert (line.count(repr(name)), "drill FAILED" in line) == (2, True)
    shown = (await run(cluster, f"server show {shlex.quote(name)}", AT_RISK)).out
    assert name.replace("\n", "\ufffd").replace("\x1b", "\ufffd") in shown
    assert f"in fra: {name!r}, from backup {one['drill']['backup']}" in shown
    assert all(line.isprintable() for line in (listed + shown).splitlines())


async def test_a_name_finds_all_servers_that_have_it_unless_it_is_an_id(cloud):
    cluster, client = cloud
    for server, name, owner in (("id-1", "web", "demo"), ("id-2", "web", "shop"), ("id-3", "id-1", "shop")):
        await client.record_drill("fra", await back_up(client, server, "ams", "fra", server_name=name, owner=owner))
    for words, servers in (("web", ["id-1", "id-2"]), ("web --project shop", ["id-2"]), ("id-1", ["id-1"])):
        found = json.loads((await run(cluster, f"server show {words} --json")).out)["servers"]
        assert sorted(one["server"] for one in found if one["backups"] and one["drill"]["passed"]) == servers
    assert "'mail' is unknown" in (await run(cluster, "server show mail", 1)).err
    assert "'web' is unknown" in (await run(cluster, "server forget web", 1)).err


async def test_list_and_show_say_when_the_store_of_the_copy_was_verified(tmp_path, monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)
    async with registry(tmp_path, "a", limits=LONG_LEASES) as cluster, cluster.client() as client:
        await live_zones(client, "ams", "fra")
        await client.set_rule("backups", BACKUPS)
        await back_up(client, "id-1", "ams", "fra")
        await applied(client)
        for verified, text in (({"default": 10**15}, f"verified {format_time(10**15)}"), ({}, "never verified")):
            await client.set_doubts("fra", NO_DOUBTS, verified)
            for command in ("server list", "server show id-1"):
                assert f"store default in fra {text}" in (await run(cluster, command)).out


async def test_exempt_servers_are_counted_separately_and_are_never_at_risk(cloud):
    cluster, client = cloud
    await deleted_server(client, "old-1")
    await client.report_servers("ams", [finding("ci-1", "excluded")])
    for options in ("", "--max-age 1h", "--state deleted,excluded"):
        assert "0 servers; not counted: 1 deleted, 1 excluded" in (await run(cluster, f"server list {options}")).out
    assert json.loads((await run(cluster, "server list --state at_risk --json")).out)["servers"] == []
    for server in ("old-1", "ci-1"):
        await run(cluster, f"server show {server}")
    await client.report_servers("ams", [finding("new-1")])
    report = (await run(cluster, "zone retire ams --new-home fra --dry-run")).out
    counts = ("but can't be restored: 0", "without a usable backup: 1", "won't be restored: 2")
    assert all(text in report for text in counts)
    assert ("new-1" in report, "old-1" in report) == (True, False)


@pytest.mark.parametrize("text", ODD_NAMES)
async def test_a_server_without_a_backup_is_at_risk_with_the_reason_as_text(cloud, text, monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)
    cluster, client = cloud
    await client.report_servers("ams", [finding("new-1", name=text, reason=text)])
    for command in ("server list --state at_risk", "server list --max-age 36h", "server show new-1"):
        printed = (await run(cluster, command, AT_RISK)).out
        assert "no_backup" in printed
        assert ": " + text.replace("\n", "\ufffd").replace("\x1b", "\ufffd") in printed
        assert all(line.isprintable() for line in printed.splitlines())
    assert "forgotten: 0" in (await run(cluster, "server forget --older-than 1d --yes")).out
    assert "forgotten: 1" in (await run(cluster, "server forget --state no_backup --yes")).out


async def test_a_stopped_run_fails_the_list_until_none_is_expected(cloud):
    cluster, client = cloud
    await back_up(client, "id-1", "ams", "fra")
    await client.report_servers("ams", [], hours_ago(50.5))
    assert "last backup run 2d2h ago" in (await run(cluster, "server list", AT_RISK)).out
    await run(cluster, "server list --max-age 3d")
    for options, status in (("", 2), ("--zone ams id-1", 2), ("--zone ams --state safe", 2), ("--zone ams,lon", 1)):
        await run(cluster, f"server forget --runs {options}", status)
    for options in ("2d", "2d --state at_risk", "10m"):
        assert " in ams: check" in (await run(cluster, f"server list --max-age {options}", AT_RISK)).out
    assert "No further backup run is expected in ams" in (await run(cluster, "server forget --zone AMS --runs")).out
    assert "1 safe" in (await run(cluster, "server list --max-age 2d")).out


async def test_forget_sees_a_last_copy_that_no_restore_would_choose(cloud):
    cluster, client = cloud
    older = await back_up(client, "id-1", "ams", "fra", age_h=50)
    number = (await client.get_image(older))["number"]
    await client.batch([{"op": "delete_image", "image": {"uuid": older}, "rotated": True}])
    await client.set_doubts("fra", NO_DOUBTS | {"kept": [number]})
    (server,) = (await client.servers())["servers"]
    assert (server["newest"], server["copy"]) == (None, None)
    for options in ("id-1", "--zone ams --lose-last-copies"):
        assert "would lose a last copy" in (await run(cluster, f"server forget {options}", 1)).err
    for options in ("--zone ams", "--older-than 2d"):
        assert "because of a last copy: id-1" in (await run(cluster, f"server forget {options} --yes", AT_RISK)).out
    for age, forgotten in (("3d", 0), ("2d", 1)):
        command = f"server forget --older-than {age} --yes --lose-last-copies"
        assert f"forgotten: {forgotten}" in (await run(cluster, command)).out


@pytest.mark.parametrize("consent", ["--yes", "--lose-last-copies"])
async def test_forgetting_a_named_server_needs_consent_only_for_a_last_copy(cloud, consent):
    cluster, client = cloud
    await back_up(client, "id-1", "ams", "fra")
    rotated = await back_up(client, "id-2", "ams", "fra")
    await client.batch([{"op": "delete_image", "image": {"uuid": rotated}, "rotated": True}])
    assert "with --yes" in (await run(cluster, "server forget id-1 id-2", 1)).err
    assert "This forgets 1 server" in (await run(cluster, "server forget --zone ams", 1)).err
    assert "forgotten: 1" in (await run(cluster, "server forget id-1")).out
    done = await run(cluster, f"server forget id-2 {consent}")
    assert ("would lose a last copy" in done.err, "forgotten: 1" in done.out) == (True, True)


async def test_every_report_calls_an_old_copy_stale_where_nightly_runs_exist(cloud):
    cluster, client = cloud
    await back_up(client, "old-1", "ams", "fra", age_h=37)
    await back_up(client, "new-1", "ams", "fra", age_h=35)
    assert "2 safe" in (await run(cluster, "server list")).out
    await client.report_servers("ams", [], hours_ago(1))
    assert "1 safe, 1 stale" in (await run(cluster, "server list", AT_RISK)).out
    for command in ("server list --state at_risk", "server list --state stale", "server show old-1"):
        printed = (await run(cluster, command, AT_RISK)).out
        assert ("old-1" in printed, "stale" in printed, "new-1" in printed) == (True, True, False)
    await run(cluster, "server show new-1")
    await run(cluster, "server list --max-age 8d")
    await run(cluster, "server list --max-age 36h", AT_RISK)
    report = (await run(cluster, "zone retire ams --new-home fra --dry-run")).out
    assert ("stale" in report, "old-1" in report, "new-1" in report) == (True, True, False)


async def test_options_forget_servers_whatever_ids_their_backups_claim(cloud):
    cluster, client = cloud
    for server in (".", "..", "a/b?c", "{x}", *ODD_NAMES):
        await back_up(client, server, "ams", age_h=50, name="backup")
    assert "forgotten: 7" in (await run(cluster, "server forget --older-than 1d --yes")).out


async def test_the_report_shows_the_space_of_deleted_servers_and_the_command_that_expires_it(cloud):
    cluster, client = cloud
    await back_up(client, "web-1", "ams", "fra")
    assert "expire" not in (await run(cluster, "server list")).out
    await deleted_server(client, "old-1")
    await deleted_server(client, "old-2")
    sums = json.loads((await run(cluster, "server list --json")).out)["sums"]
    space = {"images": 2, "size": 2, "copies_size": 2}
    assert sums["deleted_backups"] == sums["zones"]["ams"]["deleted_backups"] == space
    printed = (await run(cluster, "server list")).out
    assert "left 2 backup images of 2 bytes, and 2 bytes of copies" in printed
    assert f"  {sums['expiry_command']}" in printed.splitlines()
    assert "1 backup image of 1 byte" in (await run(cluster, "server show old-1")).out
