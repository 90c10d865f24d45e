"""Commands and `Client.from_config` refuse a revoked voter or observer as their server."""

import asyncio
import json
from pathlib import Path

import msgspec
import pytest

from raftreg import errors
from raftreg.cli.main import main
from raftreg.client import known_revocations, revocation_poll
from raftreg.client.client import Client
from raftreg.client.known_revocations import FILE_NAME, KnownRevocations
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.credentials.revocations import Revocation
from tests.harness.gateway import until
from tests.harness.revocations import revocation, thief_with


@pytest.fixture(autouse=True)
def own_home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(revocation_poll, "WAIT_MAX_S", 30)


def stolen(cluster, tmp_path, role="observer"):
    authority = certificates.load_authority(cluster.directory)
    return thief_with(
        certificates.server_context(certificates.issue(authority, Subject("old", role), tmp_path / "old"))
    )


def connect(cluster, endpoints, **options):
    return Client.from_config(endpoints=endpoints, tls=cluster.directory / "clients/operator", **options)


async def assert_refused(client, thief):
    thief.asked.clear()
    answer = (await client.each("GET", "status", deadline_s=30, also=[thief.url]))[thief.url]
    assert isinstance(answer, errors.Unreachable)
    assert "old was revoked" in answer.message
    assert thief.asked == []


@pytest.mark.parametrize("role", ["peer", "observer"])
async def test_a_new_client_learns_a_revocation_before_its_first_request_and_keeps_it(cluster, tmp_path, role):
    async with stolen(cluster, tmp_path, role) as thief, cluster.client() as elsewhere:
        await elsewhere.revoke(revocation(cluster, role, "old"))
        await elsewhere.revoke(revocation(cluster, "client", "app"))
        async with connect(cluster, [thief.url, *cluster.urls], deadline_s=120) as client:
            client.endpoints.preferred = next(iter(client.endpoints))
            await client.allocate_ids(1)
            assert set(thief.asked) <= {"/registry/v1/revocations"}
            assert [endpoint.name for endpoint in client.endpoints if endpoint.url == thief.url] == [None]
        saved = json.loads((cluster.tls("operator").ca.parent / FILE_NAME).read_text())
        assert [(entry["role"], entry["name"]) for entry in saved] == [(role, "old")]
        async with connect(cluster, [thief.url]) as client:
            await assert_refused(client, thief)


async def test_false_voters_from_before_the_revocation_are_forgotten(cluster, tmp_path):
    learnt = tmp_path / "learnt.json"
    async with stolen(cluster, tmp_path) as thief, cluster.client() as elsewhere:
        endpoints = {"a": cluster.url("a"), "old": thief.url}
        learnt.write_text(json.dumps({"configured": sorted(endpoints.values()), "learnt": [f"a={thief.url}"]}))
        await elsewhere.revoke(revocation(cluster, "observer", "old"))
        async with connect(cluster, endpoints, learnt=learnt, deadline_s=120) as client:
            await client.allocate_ids(1)
        assert json.loads(learnt.read_text())["learnt"] == []


async def test_a_running_client_learns_a_later_revocation(cluster, tmp_path):
    async with stolen(cluster, tmp_path) as thief, connect(cluster, [thief.url, *cluster.urls]) as client:
        await client.each("GET", "status", deadline_s=30)
        assert "/registry/v1/status" in thief.asked
        async with cluster.client() as elsewhere:
            await elsewhere.revoke(revocation(cluster, "observer", "old"))
        client._poll._due_at = 0
        await client.each("GET", "status", deadline_s=30)
        await until(client._poll._task.done, "the second poll")
        await assert_refused(client, thief)


async def test_the_machine_that_has_revoked_a_peer_refuses_it_without_asking_another(cluster, tmp_path, capsys):
    config = f"--config={cluster.directory}"
    async with stolen(cluster, tmp_path) as thief:
        assert await asyncio.to_thread(main, ["certificate", "revoke", "observer", "old", "--yes", config]) == 0
        other_certificate = f"--tls={cluster.tls('app').ca.parent}"
        assert await asyncio.to_thread(main, ["status", config, other_certificate, f"--endpoint={thief.url}", "--json"])
        assert "old was revoked" in capsys.readouterr().out
        assert thief.asked == []


async def test_with_read_only_directories_the_users_state_directory_has_the_revocations(
    cluster, tmp_path, monkeypatch, caplog
):
    files = cluster.tls("operator")
    replace_file = known_revocations.replace_file
    writable = [tmp_path / "state"]

    def replace_if_writable(file: Path, text: str) -> None:  # root ignores a directory's mode
        if not any(map(file.is_relative_to, writable)):
            raise PermissionError
        replace_file(file, text)

    monkeypatch.setattr(known_revocations, "replace_file", replace_if_writable)
    assert KnownRevocations(files).add([revocation(cluster, "peer", "old")])
    assert len(KnownRevocations(files)) == 1
    writable.clear()
    known = KnownRevocations(files)
    assert known.add([revocation(cluster, "peer", "older")])
    assert len(known) == 2
    assert "can't be saved" in caplog.text


async def test_forged_revocations_and_broken_files_are_ignored(cluster):
    files = cluster.tls("operator")
    forged = Revocation.make(certificates.create_authority(cluster.cluster_id), "peer", "a")
    assert not KnownRevocations(files).add([forged])
    for content in (msgspec.json.encode([forged]), b"", b"[", b"{}", b"[1]", b"\xff"):
        (files.ca.parent / FILE_NAME).write_bytes(content)
        assert len(KnownRevocations(files)) == 0


async def test_a_poll_does_not_transfer_the_revocations_of_clients_and_gateways(cluster):
    async with cluster.client() as client:
        for role in ("client", "gateway", "observer", "peer"):
            await client.revoke(revocation(cluster, role, "old"))
        listed = await client.request("GET", "revocations", params={"servers": True})
    assert [entry["role"] for entry in listed["revocations"]] == ["observer", "peer"]
