"""Names, drills and scrubs in `raftreg server`."""

import json
import shlex

import pytest

from raftreg import errors
from raftreg.cli.connection import AT_RISK, moment
from raftreg.state.servers.rows import NO_DOUBTS
from tests.harness.registry import registry, until
from tests.harness.server_backups import BACKUPS, ODD_NAMES, back_up, live_zones
from tests.raftreg.cli.test_understood import LONG_LEASES, run


@pytest.fixture
async def cloud(tmp_path):
    async with registry(tmp_path, "a", limits=LONG_LEASES) as cluster, cluster.client() as client:
        await client.raise_level()
        await live_zones(client, "ams", "fra")
        await client.set_rule("backups", BACKUPS)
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
    assert "'mail' has no backup" in (await run(cluster, "server show mail", 1)).err
    assert "'web' has no backup" in (await run(cluster, "server forget web", 1)).err


async def test_from_level_6_on_list_and_show_say_when_the_store_of_the_copy_was_verified(tmp_path, monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)
    async with registry(tmp_path, "a", limits=LONG_LEASES, level=5) as cluster, cluster.client() as client:
        await live_zones(client, "ams", "fra")
        await client.set_rule("backups", BACKUPS)
        await back_up(client, "id-1", "ams", "fra")
        with pytest.raises(errors.RegistryError, match="level 6"):
            await client.set_doubts("fra", NO_DOUBTS, {"default": 10**15})
        assert "unknown below feature level 6" in (await run(cluster, "server show id-1")).out
        await client.raise_level()

        async def is_applied():
            return not (await client.servers())["sums"]["applying"]

        await until(is_applied)
        for verified, text in (({"default": 10**15}, f"verified {moment(10**15)}"), ({}, "never verified")):
            await client.set_doubts("fra", NO_DOUBTS, verified)
            for command in ("server list", "server show id-1"):
                assert f"store default in fra {text}" in (await run(cluster, command)).out
