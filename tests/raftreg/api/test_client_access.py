"""The access of clients' certificates: how it is granted, renewed, narrowed and listed."""

import asyncio
import contextlib
import json
import shutil

import pytest
from cryptography import x509

from raftreg import errors
from raftreg.cli.main import main
from raftreg.credentials import certificates
from raftreg.model import access
from tests.harness.cli.in_process import output, raftreg
from tests.harness.registry import registry, until

pytestmark = pytest.mark.slow

REQUESTS = {
    "ids": ("POST", "ids", {"count": 1}),
    "monitor": ("GET", "/metrics"),
    "read": ("GET", "images"),
    "write": ("POST", "images", {"attributes": {}}),
}


async def add(cluster, name, *options, status=0):
    return await output(main, ["certificate", "add", cluster.directory, "--client", name, *options], status)


async def renew(cluster, name):
    file = cluster.tls(name).cert
    before = file.read_bytes()
    await asyncio.sleep(1)  # a renewal must end later, and certificates count in seconds
    await raftreg(cluster, "certificate", "renew", "--tls", file.parent)
    assert file.read_bytes() != before


async def usable(cluster, name, at="a"):
    """Return the kinds of access that work with a client's certificate."""
    async with cluster.http(name, at=at) as ask:
        statuses = {kind: (await ask(*request)).status for kind, request in REQUESTS.items()}
    assert {*statuses.values()} <= {200, 201, 403}
    return {kind for kind, status in statuses.items() if status != 403}


async def read_to_end(feed):
    async with asyncio.timeout(30):
        return [message async for message in feed]


async def listed(cluster, name):
    rows = json.loads(await raftreg(cluster, "certificate", "list", "--json"))["certificates"]
    return [row for row in rows if row["name"] == name]


async def test_a_client_has_the_named_access_at_every_peer_and_after_a_renewal(tmp_path):
    assert REQUESTS.keys() == access.FULL
    async with registry(tmp_path, "abc") as cluster:
        assert "its access is ids" in await add(cluster, "orders")
        await add(cluster, "importer", "--access", "write, monitor")
        for name, expected in (("orders", {"ids"}), ("importer", {"monitor", "read", "write"}), ("app", access.FULL)):
            await renew(cluster, name)
            for peer in "abc":
                assert await usable(cluster, name, peer) == expected


async def test_a_certificate_with_the_plain_role_of_earlier_releases_has_all_access(tmp_path):
    async with registry(tmp_path) as cluster:
        certificate = x509.load_pem_x509_certificate(cluster.tls("app").cert.read_bytes())
        assert certificate.subject.rfc4514_string() == "OU=client,CN=app"
        assert "exists and is kept" in await add(cluster, "app")
        assert await usable(cluster, "app") == access.FULL


async def test_a_writer_gets_no_ids_through_a_batch(tmp_path):
    async with registry(tmp_path, "abc") as cluster:
        await add(cluster, "importer", "--access", "write")
        for peer in "abc":
            async with cluster.http("importer", at=peer) as ask:
                refusal = await ask("POST", "batch", {"operations": [{"op": "allocate_ids", "count": 1}]})
                assert "--access ids,read,write" in refusal.error["message"]


async def test_a_monitor_can_check_the_status(tmp_path):
    async with registry(tmp_path) as cluster:
        await add(cluster, "nagios", "--access", "monitor")
        await raftreg(cluster, "zone", "add", "fra")
        report = await raftreg(cluster, "status", "--check", "--tls", cluster.tls("nagios").cert.parent, status=5)
        assert "1 unreachable zone" in report
        assert "unknown" not in report


async def test_narrowing_ends_streams_and_holds_for_renewals_and_restarts_but_not_for_a_new_certificate(tmp_path):
    async with registry(tmp_path, "abc") as cluster:
        async with cluster.client("app") as client, contextlib.aclosing(client.changes("1.0")) as feed:
            await anext(feed)
            assert "a certificate with ids,monitor,read,write keeps ids" in await raftreg(
                cluster, "certificate", "narrow", "app", "--access=ids", status=1
            )
            await raftreg(cluster, "certificate", "narrow", "app", "--access", "ids", "--yes")
            with pytest.raises(errors.Forbidden):
                await read_to_end(feed)
            await client.allocate_ids()
        await renew(cluster, "app")
        follower = next(name for name in "abc" if not cluster.peers[name].raft.is_leader)
        await cluster.stop(follower)
        await cluster.start(follower)
        for peer in "abc":

            async def is_narrowed(peer=peer):
                return await usable(cluster, "app", peer) == {"ids"}

            await until(is_narrowed)
        assert [row["access"] for row in await listed(cluster, "app")] == ["ids"]
        await add(cluster, "app", "--replace", "--access", "read")
        assert await usable(cluster, "app") == {"read"}


async def test_narrowing_needs_the_feature_level_at_which_all_peers_enforce_it(tmp_path):
    async with registry(tmp_path, level=8) as cluster:
        refusal = await raftreg(cluster, "certificate", "narrow", "app", "--access", "ids", "--yes", status=1)
        assert "raftreg level raise" in refusal
        assert await usable(cluster, "app") == access.FULL


async def test_no_command_changes_the_access_unless_it_is_named(tmp_path):
    async with registry(tmp_path) as cluster:
        assert "name the access" in await add(cluster, "app", "--replace", status=1)
        assert "is known" in await raftreg(cluster, "certificate", "narrow", "ap", "--access=ids", "--yes", status=1)
        assert "certificate narrow" in await add(cluster, "app", "--access", "ids", status=1)
        with pytest.raises(SystemExit):
            await add(cluster, "other", "--access", "reed")
        assert await usable(cluster, "app") == access.FULL


async def test_the_list_has_a_replaced_certificate_until_it_is_revoked_and_those_whose_files_are_gone(tmp_path):
    async with registry(tmp_path) as cluster:
        await add(cluster, "app", "--replace", "--access", "ids")
        assert sorted(row["access"] for row in await listed(cluster, "app")) == ["ids", "ids,monitor,read,write"]
        await raftreg(cluster, "certificate", "revoke", "client", "app", "--yes")
        assert [(row["access"], bool(row["revoked"])) for row in await listed(cluster, "app")] == [("none", True)]

        await add(cluster, "moved", "--access", "read")
        certificate = x509.load_pem_x509_certificate(cluster.tls("moved").cert.read_bytes())
        assert certificates.subject_in(certificate).access == await usable(cluster, "moved")
        await add(cluster, "unused")
        for name in ("moved", "unused"):
            shutil.rmtree(cluster.directory / "clients" / name)
        assert [row["access"] for row in await listed(cluster, "unused")] == ["ids"]
        (cluster.directory / "issued.pem").unlink()
        (row,) = await listed(cluster, "moved")
        assert (row["access"], row["expires"]) == ("read", certificate.not_valid_after_utc.timestamp() * 1e6)
        table = await raftreg(cluster, "certificate", "list")
        assert all(text in table for text in (str(certificate.not_valid_after_utc.date()), "renews itself", "revoked"))
