"""Revocation at a registry, and what gateways make of it. `tests/system/test_certificate_life.py` has the usual way."""

from __future__ import annotations

import asyncio
import shutil
import ssl
import time
from pathlib import Path

import msgspec
import pytest

from raftreg import errors
from raftreg.cli.main import main
from raftreg.client.client import Client
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.credentials.revocations import Revocation
from raftreg.model import access
from raftreg.offline import init
from raftreg.protocol import wire
from raftreg.state import machine
from tests.harness.gateway import running, until
from tests.harness.registry import Registry, registry
from tests.harness.restoring import Restorable, in_epoch, zone_of
from tests.harness.revocations import revocation, thief_with
from zonegw.sync.revocations import stored_revocations


async def test_what_would_lock_out_the_wrong_certificates_is_refused(
    cluster: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster.client() as operator:
        other = Revocation.make(certificates.create_authority(cluster.cluster_id), "client", "app")
        for forged in (other, msgspec.structs.replace(revocation(cluster, "client", "other"), name="app")):
            with pytest.raises(errors.BadRequest, match="is not signed by"):
                await operator.revoke(forged)
        with pytest.raises(errors.Conflict, match="raftreg peer remove a"):
            await operator.revoke(revocation(cluster, "peer", "a"))
        now_ns = time.time_ns()
        for wrong_ns, said in ((now_ns + 3600 * 10**9, "s ahead"), (now_ns - 3600 * 10**9, "s behind")):
            with monkeypatch.context() as patch:
                patch.setattr("time.time_ns", lambda wrong_ns=wrong_ns: wrong_ns)
                misdated = revocation(cluster, "client", "app")
            with pytest.raises(errors.BadRequest, match=said):
                await operator.revoke(misdated)
        assert await operator.revocations() == []

        earlier, later = revocation(cluster, "client", "app"), revocation(cluster, "client", "app")
        for one in (later, earlier):
            await operator.revoke(one)
        assert await operator.revocations() == [later]


async def test_a_revocation_holds_after_a_restart_and_for_requests_that_a_follower_forwards(cluster: Registry) -> None:
    async with cluster.client() as operator:
        revoked = revocation(cluster, "client", "app")
        await operator.revoke(revoked)
    await cluster.stop("a")
    await cluster.start("a")
    async with cluster.http("app") as http:
        assert (await http("GET", "status")).error["code"] == "certificate_revoked"
    await cluster.leader()
    async with cluster.http("a") as follower:
        for issued, status in ((revoked.issued_until, 403), (revoked.issued_until + 1, 201)):
            forwarded = {
                wire.HEADER_HOP: "1", wire.HEADER_FORWARDED_SUBJECT: "app;client;",
                wire.HEADER_FORWARDED_ISSUED: str(issued),
            }  # fmt: skip
            assert (await follower("POST", "images", {}, headers=forwarded)).status == status


@pytest.mark.slow
async def test_a_new_certificate_of_a_revoked_name_can_write_through_a_follower(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster, cluster.client() as operator:
        leader = cluster.peers[await cluster.leader()]
        await until(lambda: len(leader.links.levels()) == 2, "links to both followers")
        await operator.revoke(revocation(cluster, "client", "app"))
        init.add_certificates(cluster.directory, {}, ["app"], access=access.FULL, replace=True)
        async with cluster.http("app", at=min(cluster.peers.keys() - {leader.config.name})) as http:
            assert (await http("POST", "images", {})).status == 201


@pytest.mark.slow
async def test_a_gateway_keeps_its_writes_while_revoked_and_others_stop_fetching_from_it(
    cluster: Registry, tmp_path: Path
) -> None:
    async with (
        cluster.client() as operator,
        running(tmp_path / "ams", zone="ams", registry=cluster) as ams,
        running(tmp_path / "fra", zone="fra", registry=cluster) as fra,
    ):
        await ams.drained()
        await fra.drained()
        await until(lambda: bool(ams.gateway.sync.zones.endpoints("fra")), "the endpoint of fra")
        (endpoint,) = ams.gateway.sync.zones.endpoints("fra")
        assert (await ams.gateway.machine.blobs.link.client._request("fra", "GET", endpoint)).status == 404
        await operator.revoke(revocation(cluster, "gateway", "fra-1"))
        machine.validate_state(cluster.peers["a"].store.view())
        holder = ams.gateway.machine.holder
        assert holder is not None
        await until(
            lambda: bool(holder.revocations) and not ams.gateway.sync.zones.endpoints("fra"), "ams to hear of it"
        )
        with pytest.raises(OSError, match="was revoked on"):
            await ams.gateway.machine.blobs.link.client._request("fra", "GET", endpoint)

        await fra.create(name="meanwhile")
        await until(lambda: "was revoked" in str(fra.gateway.sync.drainer.problem.text), "the refusal")
        assert fra.parked() == []
        init.add_certificates(cluster.directory, {"fra-1": "fra"}, [], replace=True)
        await fra.drained_but_parked()
        assert len(fra.parked()) == 1
        await until(lambda: ams.gateway.sync.zones.endpoints("fra") == [endpoint], "fra to register again")


@pytest.mark.slow
async def test_a_gateway_remembers_and_names_a_revocation_that_the_registry_has_lost_and_refuses(
    cluster: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = cluster.configs["a"].data_dir / "store"

    async def restart(source: Path, target: Path) -> None:
        await cluster.stop("a")
        shutil.copytree(source, target, dirs_exist_ok=True)
        await cluster.start("a")
        await cluster.leader()

    await restart(store, tmp_path / "before")
    async with cluster.client() as operator:
        await operator.revoke(revocation(cluster, "gateway", "ams-1"))
    async with running(tmp_path / "fra", registry=cluster) as fra:
        await until(lambda: stored_revocations(fra.gateway.store.committed()), "the list")
    monkeypatch.setattr("raftreg.state.limits.REVOKED_NAMES_MAX", 0)
    await restart(tmp_path / "before", store)
    async with running(tmp_path / "fra", registry=cluster) as fra:
        assert fra.gateway.machine.holder is not None
        assert [one.name for one in fra.gateway.machine.holder.revocations] == ["ams-1"]
        errors_of = fra.gateway.status.document
        await until(lambda: "revocation of gateway ams-1" in errors_of()["errors"].get("revocations", ""), "the error")


@pytest.mark.slow
async def test_a_restored_registry_gets_later_revocations_back_and_fences_no_new_certificate(
    cluster: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    restorable = Restorable(cluster)
    async with cluster.client() as operator:
        backup = await restorable.save()
        revoked = [revocation(cluster, "client", "app"), revocation(cluster, "gateway", "fra-1")]
        for one in revoked:
            await operator.revoke(one)
    init.add_certificates(cluster.directory, {"fra-1": "fra"}, [], replace=True)
    monkeypatch.setattr("raftreg.api.certificates._CLOCK_ERROR_MAX_S", 0)  # they are old by now
    async with zone_of(restorable, tmp_path) as fra:
        await until(lambda: fra.gateway.machine.holder.revocations == revoked, "fra to hear of them")
        await restorable.stop(fra)
        image = await fra.create()
        await restorable.start_from(backup)
        await until(lambda: cluster.peers["a"].holder.revocations == revoked, "the registry to have them again")
        await in_epoch(fra, 3)
        assert image["id"] in await restorable.images()
        async with cluster.http("app") as http, cluster.client() as operator:
            assert (await http("GET", "images")).error["code"] == "certificate_revoked"
            assert [session["fenced"] for session in (await operator.sessions()).values()] == [None]
        async with cluster.client("fra-1") as gateway:
            with pytest.raises(errors.BadRequest, match="is not signed by"):
                await gateway.revoke(msgspec.structs.replace(revoked[1], name="ams-1"))


async def test_the_command_warns_of_a_name_that_this_role_does_not_have(
    cluster: Registry, capsys: pytest.CaptureFixture[str]
) -> None:
    roles = ("peer", "gateway", "client", "operator")
    for role, name in [("client", "app"), ("client", "operator"), *((role, "typo") for role in roles)]:
        revoke = ["certificate", "revoke", role, name, f"--config={cluster.directory}"]
        assert await asyncio.to_thread(main, revoke) == 1
        assert f"{role} {name} loses all access" in capsys.readouterr().err
        assert await asyncio.to_thread(main, [*revoke, "--yes"]) == 0
        assert (f"no {role} {name} is known" in capsys.readouterr().err) == (name != "app")


def stolen_observer(cluster: Registry, directory: Path) -> ssl.SSLContext:
    authority = certificates.load_authority(cluster.directory)
    return certificates.server_context(certificates.issue(authority, Subject("near", "observer"), directory))


@pytest.mark.parametrize("way", ["as a voter", "by a redirection"])
async def test_a_stolen_peer_can_not_lead_a_client_to_a_server_without_tls(
    cluster: Registry, tmp_path: Path, way: str
) -> None:
    """There it would need no certificate, so its revocation would change nothing."""
    async with thief_with(stolen_observer(cluster, tmp_path / "near")) as thief, thief_with(None) as plain:
        thief.names_as_voter, thief.redirects_to = plain.url, plain.url if way == "by a redirection" else None
        tls = certificates.api_client_context(cluster.tls("app"))
        async with Client([thief.url], ssl=tls) as client:
            answers = await client.each("GET", "status", deadline_s=30)
        assert plain.asked == []
        assert "without TLS" in str(answers)


@pytest.mark.release
async def test_a_stolen_peer_that_hides_the_others_from_a_gateway_can_not_hide_its_revocation(
    cluster: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with thief_with(stolen_observer(cluster, tmp_path / "near")) as thief, cluster.client() as operator:
        monkeypatch.setattr(Registry, "urls", [*cluster.urls, thief.url])
        async with running(tmp_path / "fra", registry=cluster, zones_refresh_s=0.5) as fra:
            await until(lambda: sum("/zones/" in path for path in thief.asked) > 3, "the thief to get the requests")
            await operator.revoke(revocation(cluster, "observer", "near"))
            holder = fra.gateway.machine.holder
            assert holder is not None
            await until(lambda: bool(holder.revocations), "fra to hear of it")
            await fra.create(name="afterwards")
            await fra.drained()
