"""A registry whose disks are reverted to a snapshot stops allocating once a witness proves that, and only then."""

import asyncio
import contextlib
import re
import shutil
from pathlib import Path

import pytest

import raftreg
from raftreg import config, errors, main, stored_peer
from raftreg.api import rights
from raftreg.cli.new_epoch import now_us
from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from raftreg.offline import recovery
from raftreg.peer import rollback_guard
from raftreg.protocol.receipts import Receipt
from tests.harness import gateway
from tests.harness.cli import processes
from tests.harness.registry import free_ports, registry, until
from tests.harness.restoring import PROMPT, Restorable, command, in_epoch

REMEDY = "`raftreg recover --from-survivor DIR`"


async def present(cluster, at, *receipts, who="fra-1"):
    async with cluster.http(who, at=at) as http:
        return (await http("POST", "receipts", {"receipts": [*map(str, receipts)]})).body


async def receipt_of(cluster, name):
    """Return a voter's receipt for a position that includes all acknowledged writes."""

    async def has_baseline():
        return (await present(cluster, name))["receipt"] is not None

    await until(has_baseline)
    await cluster.peers[name].reads.barrier("linearizable")
    return Receipt.parse((await present(cluster, name))["receipt"])


async def allocate(cluster, count=1):
    async with cluster.client() as client:
        return (await client.allocate_ids(count))[1]


async def start_all(cluster):
    for name in cluster.configs:
        await cluster.start(name)
    await cluster.leader()


async def snapshot(cluster):
    await cluster.stop_all()
    for name in cluster.configs:
        shutil.copytree(cluster.directory / name, cluster.directory.parent / "snapshot" / name)
    await start_all(cluster)


async def revert(cluster):
    await cluster.stop_all()
    for name in cluster.configs:
        shutil.rmtree(cluster.directory / name)
        shutil.copytree(cluster.directory.parent / "snapshot" / name, cluster.directory / name)
    await start_all(cluster)


async def recover(cluster):
    await cluster.stop_all()
    recovery.from_survivor(stored_peer.configured(cluster.directory / "a"), id_floor=None, now_us=now_us())
    await start_all(cluster)


async def until_stopped(cluster):
    async def all_know():
        return all([(await present(cluster, name))["rollback"] for name in cluster.peers])

    await until(all_know)


async def assert_refuses(cluster):
    async with cluster.http(at=await cluster.leader()) as http:
        for path, body in (("ids", {"count": 1}), ("images", {"attributes": {}})):
            error = (await http("POST", path, body)).error
            assert (error["code"], error["definite"]) == (errors.RolledBack.code, True)
            assert REMEDY in error["message"]
        assert REMEDY in str((await http("GET", "status")).body["errors"])
        assert 'raftreg_error{part="rollback"} 1' in (await http("GET", "/metrics")).body


@pytest.mark.slow
async def test_a_receipt_stops_all_voters_durably_even_after_the_ids_have_passed_it(tmp_path):
    async with registry(tmp_path, "abc", level=FEATURE_LEVEL_MIN) as cluster:
        await snapshot(cluster)
        await allocate(cluster, 10)
        receipts = [await receipt_of(cluster, name) for name in "abc"]
        await revert(cluster)
        follower = next(name for name in "abc" if not cluster.peers[name].raft.is_leader)
        await receipt_of(cluster, follower)
        await allocate(cluster, 1000)
        assert "gateway fra-1 has proved" in (await present(cluster, follower, *receipts))["rollback"]["evidence"]
        await until_stopped(cluster)
        await assert_refuses(cluster)
        backup = ["backup", "create", tmp_path / "backup", "--config", cluster.directory / follower]
        refusal = await asyncio.to_thread(processes.raftreg, *backup, status=1)
        assert "was rolled back, so it lacks acknowledged writes" in refusal
        await command(*backup, "--allow-stale")

        await cluster.stop_all()
        await start_all(cluster)
        await assert_refuses(cluster)
        async with cluster.client() as client:
            await client.transfer_leadership()
        await assert_refuses(cluster)


async def test_a_gateway_can_neither_forge_a_receipt_nor_report_a_rollback(tmp_path):
    async with registry(tmp_path) as cluster:
        own = await receipt_of(cluster, "a")
        ahead = own._replace(next_id=own.next_id + 1)
        forged = [
            ahead,
            own._replace(revision=own.revision + 1),
            own._replace(epoch=own.epoch + 2),
            ahead._replace(run="other"),
            ahead._replace(mac=""),
            ahead.signed(b""),
            ahead.signed(cluster.tls("fra-1").key.read_bytes()),
            str(ahead)[:-1] + "\N{SNOWMAN}",
            "",
            " " * 6,
        ]
        assert (await present(cluster, "a", own, *forged))["rollback"] is None
        claim = {"cluster_id": cluster.cluster_id, "epoch": 1, "evidence": "none"}
        async with cluster.http("fra-1") as http:
            assert (await http("POST", "receipts", {"receipts": [], "rollback": claim})).status == 403
        assert await allocate(cluster) == own.next_id


@pytest.mark.slow
async def test_replayed_receipts_prove_nothing_after_failovers_restarts_and_a_replaced_disk(tmp_path):
    async with registry(tmp_path, "abc") as cluster:
        receipts = []
        for name in "abc":
            await allocate(cluster)
            receipts += [await receipt_of(cluster, voter) for voter in "abc"]
            await cluster.stop(name)
            await cluster.leader()
            await allocate(cluster)
            if name == "c":
                await command("rejoin", "--replace", cluster.directory / name)
            await cluster.start(name)
            assert (await present(cluster, name, *receipts))["rollback"] is None  # it may still lag
            await receipt_of(cluster, name)
            assert [(await present(cluster, voter, *receipts))["rollback"] for voter in "abc"] == [None] * 3


@pytest.mark.slow
async def test_a_restore_is_no_rollback_unless_it_returns_to_an_earlier_epoch(tmp_path):
    async with registry(tmp_path) as cluster:
        site = Restorable(cluster)
        backup = await site.save()
        receipts = []
        for epoch in (5, 5, 3):
            async with cluster.client() as client:
                await client.create_image(attributes={})
            receipts.append(await receipt_of(cluster, "a"))
            await site.restore(backup, epoch=epoch)
            await receipt_of(cluster, "a")
            rollback = (await present(cluster, "a", *receipts))["rollback"]
            assert (rollback and rollback["next_epoch"]) == (7 if epoch == 3 else None)


@pytest.mark.slow
@pytest.mark.parametrize("is_stopped", [False, True])
async def test_a_gateway_proves_lost_ids_by_itself_and_a_new_epoch_ends_the_stop(tmp_path, is_stopped):
    async with registry(tmp_path) as cluster, contextlib.AsyncExitStack() as stack:
        zone = await stack.enter_async_context(gateway.running(tmp_path / "fra", registry=cluster, **PROMPT))
        await zone.drained()
        await snapshot(cluster)
        issued = await allocate(cluster, 10)
        witness = zone.gateway.uplink.witness
        await gateway.until(lambda: witness._latest is not None and witness._latest.next_id > issued, "a receipt")
        if is_stopped:
            await stack.aclose()
        await revert(cluster)
        if is_stopped:
            zone = await stack.enter_async_context(gateway.running(tmp_path / "fra", registry=cluster, **PROMPT))
        await until_stopped(cluster)
        await assert_refuses(cluster)
        await zone.create(name="meanwhile")

        await recover(cluster)
        await in_epoch(zone, 3)
        await gateway.until(lambda: not zone.gateway.uplink.witness._unconfirmed, "the proof to be dropped")
        assert await allocate(cluster) > issued
        assert zone.gateway.status.document()["parked"] == 0


@pytest.mark.slow
async def test_an_observer_proves_a_rollback_before_it_follows_the_leader(tmp_path, monkeypatch):
    monkeypatch.setattr(rollback_guard, "EXCHANGE_PERIOD_S", 0.05)
    async with registry(tmp_path) as cluster:
        await command("observer", "add", cluster.directory, f"near=127.0.0.1:{free_ports(1)[0]}")
        settings = config.load(cluster.directory / "near")
        await snapshot(cluster)
        await allocate(cluster, 10)
        receipt = str(await receipt_of(cluster, "a"))
        file = settings.data_dir / "registry-receipts"
        async with main.running(settings):
            await gateway.until(lambda: file.exists() and receipt in file.read_text(), "the observer's receipt")
        await revert(cluster)
        await receipt_of(cluster, "a")
        await command("rejoin", "--replace", settings.data_dir)  # or the leader's log would end this process
        async with main.running(settings):
            await assert_refuses(cluster)


def test_each_module_that_issues_numbers_was_examined_for_its_commands():
    """A new caller must add its command to `ALLOCATING`."""
    state = Path(raftreg.__file__).parent / "state"
    issuing = {file.stem for file in state.rglob("*.py") if re.search(r"\b(issue_ids|save_new)\(", file.read_text())}
    assert issuing == {"context", "allocator", "image_writes", "image_commands", "imports", "offers"}
    assert rights.COMMANDS.keys() >= rollback_guard.ALLOCATING
