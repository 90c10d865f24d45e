"""The dry run of a night in a restricted zone, with a real gateway and registry."""

import asyncio
from unittest.mock import MagicMock

import pytest
from keystoneauth1.session import Session
from keystoneauth1.token_endpoint import Token

from tests.harness.gateway import until
from tests.harness.servers.examples import nova_server
from zonegw.database import restrictions
from zonegw.servers.adapters.client import Client
from zonegw.servers.adapters.gateway import GATEWAY, Gateway
from zonegw.servers.backup.options import BackupOptions, Selection
from zonegw.servers.backup.run import BackupRun
from zonegw.servers.backup.server_backup import DUE, ServerBackups
from zonegw.servers.jobs import FAILED, run_jobs

pytestmark = pytest.mark.slow


def dry_run(zone):
    """Return the outcomes by project. The only parts of Nova and Keystone are their lists."""
    session = Session(Token(zone.url, zone.tokens["root"]))
    cloud = MagicMock(zone=zone.gateway.config.zone, gateway=Gateway(Client(GATEWAY, session, zone.url, "admin")))
    cloud.now_s = cloud.gateway.now_s
    cloud.keystone.project_name = str
    cloud.nova.list_servers.return_value = [nova_server(id=name, tenant_id=name) for name in ("demo", "other")]
    run = BackupRun(cloud, BackupOptions(Selection("daily"), None, 0, 60, 60, None, is_dry=True))
    outcomes = {outcome.project: outcome for outcome in run_jobs(run.jobs, 1, 1)}
    session.session.close()
    return outcomes


async def test_a_dry_run_fails_only_the_servers_of_unlisted_projects(fra, client, monkeypatch):
    monkeypatch.setattr(ServerBackups, "back_up", lambda _, outcome: outcome.end(DUE))
    await fra.drained()
    assert (await asyncio.to_thread(dry_run, fra))["other"].result == DUE
    await client.restrict_zone("fra", ["demo"], force=True)
    await until(lambda: restrictions.of_catalogue(fra.gateway.store.committed())["projects"], "the list")
    outcomes = await asyncio.to_thread(dry_run, fra)
    assert (outcomes["demo"].result, outcomes["other"].result) == (DUE, FAILED)
    assert "raftreg zone restrict" in outcomes["other"].reason
