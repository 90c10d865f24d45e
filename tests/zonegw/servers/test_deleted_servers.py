"""What nightly runs do about deleted servers, with real gateways and a registry. Of Nova, there is only its list."""

import asyncio
from unittest.mock import MagicMock

import pytest
from keystoneauth1.session import Session
from keystoneauth1.token_endpoint import Token

from tests.harness.copies.two_zones import site
from tests.harness.gateway import FORMATS
from tests.harness.registry import until
from tests.harness.server_backups import finding
from tests.harness.servers.examples import ID, nova_server, properties, server
from zonegw.copies import findings
from zonegw.servers.adapters.client import Client
from zonegw.servers.adapters.gateway import GATEWAY, Gateway
from zonegw.servers.backup.findings import OF_VOLUME
from zonegw.servers.backup.options import BackupOptions, Selection
from zonegw.servers.backup.run import BackupRun
from zonegw.servers.jobs import FAILED

__all__ = ["site"]  # a fixture

pytestmark = pytest.mark.slow
FINDINGS = "/zonegw/v1/findings"
EVERYTHING = Selection("daily")
LONG_AGO = "2001-01-01T00:00:00Z"
CENTURIES_S = 10**10


def _run(zone, selection, expire_deleted_s, existing, unreachable=()):
    session = Session(Token(zone.url, zone.tokens["root"]))
    gateway = MagicMock(wraps=Gateway(Client(GATEWAY, session, zone.url, "admin")))
    cloud = MagicMock(zone="fra", gateway=gateway, now_s=gateway.now_s)
    cloud.keystone.project_name = str
    record = nova_server(status="DELETED", updated=LONG_AGO)
    cloud.nova.list_servers.side_effect = lambda **filters: [record] if filters else existing
    cloud.nova.list_hosts_of_down_cells.return_value = unreachable
    run = BackupRun(cloud, BackupOptions(selection, None, 0, 60, 60, expire_deleted_s, is_dry=False))
    with run.posting():
        run.handle_deleted(1)
    session.session.close()
    assert FAILED not in {outcome.result for outcome in run.outcomes if outcome.server == ID}
    posted = [row.server for call in gateway.post_findings.call_args_list for row in call.args[0]]
    return run, posted, gateway.set_properties.call_count


async def night(site, selection=EVERYTHING, expire_deleted_s=None, existing=()):
    """Run without backups. Return the run, the servers that it has posted, and how many images it has changed."""
    return await asyncio.to_thread(_run, site.fra, selection, expire_deleted_s, existing)


def backup_fields(site, later_s=0):
    now_s = site.fra.gateway.db.now_us() / 1e6 + later_s
    shown = server(**{"os-extended-volumes:volumes_attached": []})
    return {"image_type": "backup", "instance_uuid": ID, "backup_type": "daily", **properties(shown, now_s)}


async def backed_up(site, selection, result="backed_up"):
    """Give the server a backup with a copy, and the finding of a run with this selection."""
    await site.fra.create_active(b"disk", **backup_fields(site))
    body = {"findings": [finding(ID, result, selection=selection.digest() if selection else "")]}
    assert await site.fra.status("POST", FINDINGS, json=body, user="root") == 200
    await site.server("safe", ID)


async def has_no_findings(site):
    return not (await site.fra.get(FINDINGS, user="root"))["findings"]


async def has_no_servers(site):
    return not (await site.client.servers())["servers"]


@pytest.fixture
def crowded(monkeypatch):
    """Make the gateway remove the finding of a deleted server as soon as the registry has it."""
    monkeypatch.setattr(findings, "SERVERS_MAX", 2)


@pytest.mark.parametrize("expire_deleted_s", [None, CENTURIES_S])
async def test_a_deleted_server_whose_backups_stay_is_reported_once(site, crowded, expire_deleted_s):
    await backed_up(site, EVERYTHING)
    assert (await night(site, EVERYTHING, expire_deleted_s))[1:] == ([ID], 1)
    await site.server("deleted", ID)
    await until(lambda: has_no_findings(site), 30)
    assert (await night(site, EVERYTHING, expire_deleted_s))[1:] == ([], 0)


@pytest.mark.parametrize("timer", [Selection("daily", availability_zone="north"), Selection("daily", tags=["later"])])
async def test_only_the_timer_that_chose_a_server_expires_it_after_its_finding_is_gone(site, crowded, timer):
    await backed_up(site, timer)
    await night(site, timer)
    await until(lambda: has_no_findings(site), 30)
    await night(site, Selection("daily", availability_zone="south"), 0)
    assert await site.backups(ID)
    await night(site, timer, 0)
    assert not await site.backups(ID)
    await until(lambda: has_no_servers(site), 30)


async def test_a_deletion_that_nova_has_dated_with_an_old_clock_expires_nothing_early(site):
    await backed_up(site, EVERYTHING)
    for _ in range(2):  # the second run reads the date from the first one's note
        await night(site, EVERYTHING, 3600)
        assert await site.backups(ID)


async def test_a_server_that_was_deleted_during_its_backup_leaves_no_last_copy(site):
    await backed_up(site, EVERYTHING)
    await site.fra.create(**backup_fields(site, 1), **FORMATS)
    await night(site, EVERYTHING, 0)
    assert not await site.backups(ID)
    await until(lambda: has_no_servers(site), 30)


async def test_the_finding_of_a_deleted_server_ends_although_no_run_chooses_its_project(site, crowded):
    await backed_up(site, None, "not_chosen")
    assert (await night(site, Selection("daily", projects=["other"]), 0))[1:] == ([ID], 0)
    await until(lambda: has_no_findings(site), 30)
    assert await site.backups(ID)


async def test_a_run_fails_with_the_remedy_if_the_gateway_has_no_space_for_a_server(site, crowded):
    run, _, _ = await night(site, existing=[nova_server(id=name) for name in "abc"])
    assert run.findings.has_failed
    assert "refused the results of 1 server" in run.findings.remark
    assert "move projects to another zone" in run.findings.remark


async def test_a_run_reports_the_hosts_whose_servers_nova_does_not_list(site):
    run, _, _ = await asyncio.to_thread(_run, site.fra, EVERYTHING, None, (), ["north-1"])
    assert ["north-1" in problem for problem in run.problems] == [True]


async def test_a_detached_volume_is_excluded_with_its_project(site):
    body = {"findings": [finding(ID, "failed", selection=OF_VOLUME)]}
    assert await site.fra.status("POST", FINDINGS, json=body, user="root") == 200
    await night(site, Selection("daily", excluded_projects=["demo"]))
    await site.server("excluded", ID)
