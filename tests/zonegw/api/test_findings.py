"""The findings of backup runs, on their way through a gateway to a real registry."""

import pytest

from raftreg.model.feature_levels import FEATURE_LEVEL
from tests.harness.copies.two_zones import site
from tests.harness.gateway import running
from tests.harness.group import group
from tests.harness.registry import until
from tests.harness.restoring import restorable
from tests.harness.server_backups import finding
from zonegw.copies import findings
from zonegw.database import schema
from zonegw.records.findings import _TIME_US_MAX

__all__ = ["site"]  # a fixture

pytestmark = pytest.mark.slow
FINDINGS = "/zonegw/v1/findings"


async def post(zone, *rows, run=None, status=200, user="root"):
    body = {"findings": [{"selection": "all"} | row for row in rows], "run": run}
    async with zone.ask("POST", FINDINGS, json=body, user=user) as response:
        assert response.status == status, await response.text()
        return await response.json() if status == 200 else None


async def stored(zone):
    found, after = {}, ""
    while after is not None:
        page = await zone.get(f"{FINDINGS}?after={after}", user="root")
        found |= {row["server"]: row for row in page["findings"]}
        after = page["next"]
    return found


async def reported(client, servers, has_run=False):
    async def is_so():
        sums = (await client.servers())["sums"]
        return (sums["servers"], sums["last_run_s"] is not None) == (servers, has_run)

    await until(is_so, 30)


async def test_a_request_is_stored_whole_and_only_if_it_is_valid_and_an_administrators(tmp_path):
    web = finding("web", selection="x" * 64)
    wrong = {
        "server": ["", "a\0", "a\n", "é", "a" * 256],
        "project": [None, "a\0", "a" * 256],
        "name": ["\ud800", "a" * 256],
        "result": ["good"],
        "reason": [None, "a" * 256],
        "lacks": [["ram"], ["vtpm"] * 4],
        "time": [-1, 1.0, True, 2**62],
        "selection": ["x" * 65],
        "zone": ["ams"],
    }
    async with running(tmp_path) as zone:
        await post(zone, web, user="alice", status=403)
        assert await zone.status("GET", FINDINGS) == 403
        for after in ("%00", "%ff", "a" * 600):
            assert await zone.status("GET", f"{FINDINGS}?after={after}", user="root") == 400
        for field, values in wrong.items():
            for value in values:
                await post(zone, web, web | {field: value}, status=400)
        await post(zone, *[web] * 201, status=400)
        await post(zone, web, run="over", status=400)
        assert await stored(zone) == {}
        assert await post(zone, finding("web", "pending"), web) == {"level": FEATURE_LEVEL}
        assert await stored(zone) == {"web": web}


@pytest.mark.release
async def test_the_largest_findings_outlast_a_partition_and_a_restart(site):
    await site.links["fra"].disable()
    await site.fra.wait_degraded()
    long = "\N{GRINNING FACE}" * 254
    largest = {"project": long, "name": long + "\0", "reason": long + "\0", "lacks": ["vtpm"] * 3}
    rows = [finding(f"{number:0255}", time=_TIME_US_MAX, **largest) for number in range(400)]
    for first in range(0, 400, 40):
        await post(site.fra, *rows[first : first + 40], run="ended")
    await site.stop("fra")
    await site.start("fra")
    assert list(await stored(site.fra)) == [row["server"] for row in rows]
    await site.links["fra"].enable()
    await reported(site.client, 400, has_run=True)


async def test_what_was_forgotten_returns_with_a_new_report_and_not_with_a_restart(site):
    await post(site.fra, web := finding("web"), run="began")
    await reported(site.client, 1, has_run=True)
    await post(site.fra, finding("db"))
    await reported(site.client, 2, has_run=True)
    await site.client.forget_servers([{"server": "web", "project": "demo"}], runs_of="fra")
    await site.restart("fra")
    await post(site.fra, finding("mail"), run="began")
    await reported(site.client, 2)
    await post(site.fra, web, run="ended")
    await reported(site.client, 3, has_run=True)


async def test_findings_of_servers_long_gone_are_pruned_once_sent(fra, client, monkeypatch):
    monkeypatch.setattr(findings, "_PRUNE_EVERY_S", 0)
    old = [finding(result, result, time=1) for result in ("deleted", "unknown", "failed")]
    old.append(finding("ahead", "deleted", time=_TIME_US_MAX))
    await post(fra, *old, finding("recent", "deleted"), finding("corrupt"))
    with fra.gateway.store.transaction() as txn:
        txn.put(schema.FINDINGS, b"corrupt", b"\xc1")

    async def are_pruned():
        return list(await stored(fra)) == ["failed", "recent"]

    await until(are_pruned, 30)
    assert (await client.server("failed"))[0]["state"] == "no_backup"
    assert fra.gateway.status.document()["limits_used"]["backup_results"] == 2 / findings.SERVERS_MAX


async def test_the_registry_gets_the_catalogues_id_of_a_project(site):
    await site.restart("fra", more='[auth.projects]\nlocal = "shared"\n')
    await post(site.fra, finding("web", project="local"))
    assert (await site.server("no_backup", "web"))["project"] == "shared"
    assert (await stored(site.fra))["web"]["project"] == "local"


async def test_each_gateway_of_a_group_records_and_lists_findings(tmp_path, cluster, client):
    async with group(tmp_path / "fra", "ab", registry=cluster) as gateways:
        await gateways.leader()
        for name, other in ("ab", "ba"):
            await post(gateways[name], finding(name), run="ended")
            assert name in await stored(gateways[other])
        await reported(client, 2, has_run=True)


async def test_a_restored_registry_gets_all_findings_again(tmp_path):
    async with restorable(tmp_path) as registry, running(tmp_path / "fra", registry=registry.cluster) as zone:
        async with registry.cluster.client() as client:
            await zone.drained()
            backup = await registry.save()
            for half in "ab":
                await post(zone, *(finding(f"{half}{number}") for number in range(150)), run="ended")
            await reported(client, 300, has_run=True)
        await registry.restore(backup, zone)
        async with registry.cluster.client() as client:
            await reported(client, 300, has_run=True)


async def test_a_full_table_refuses_only_new_servers_and_still_takes_failures_and_the_runs_end(
    fra, client, monkeypatch
):
    monkeypatch.setattr(findings, "SERVERS_MAX", 2)
    await post(fra, finding("web", "backed_up"), finding("db", "backed_up"))
    warning = fra.gateway.status.document()["errors"].get("limits", "")
    result = await post(fra, finding("new", "pending"), finding("web"), finding("broken"), run="ended")
    assert (result["refused"], "2 of 2" in warning) == (["new"], True)
    assert "backup results" in result["refusal"]
    assert results(await stored(fra)) == {"web": "failed", "db": "backed_up", "broken": "failed"}
    await reported(client, 3, has_run=True)


def results(rows):
    return {server: row["result"] for server, row in rows.items()}


async def test_deleted_servers_leave_room_for_live_ones_even_if_each_run_reports_them_again(fra, client, monkeypatch):
    monkeypatch.setattr(findings, "SERVERS_MAX", 10)
    deleted = []
    for night in range(12):
        live = [f"server-{night}-{number}" for number in range(2)]
        assert "refused" not in await post(fra, *(finding(server, "backed_up") for server in live), run="began")
        await post(fra, *(finding(server, "deleted") for server in deleted), run="ended")
        await reported(client, 2, has_run=True)
        await until(lambda: is_delivered(fra), 30)
        assert "limits" not in fra.gateway.status.document()["errors"]
        deleted += live


async def is_delivered(zone):
    return not any(zone.gateway.store.committed().scan(schema.FINDINGS_UNSENT))


async def test_a_refusal_removes_the_results_of_deleted_servers_at_once(fra, monkeypatch):
    await post(fra, *(finding(server, "deleted") for server in "abc"), finding("web"))
    await until(lambda: is_delivered(fra), 30)
    monkeypatch.setattr(findings, "SERVERS_MAX", 4)

    async def is_accepted():
        return "refused" not in await post(fra, finding("new", "pending"))

    await until(is_accepted, 30)
    assert list(await stored(fra)) == ["new", "web"]
