"""The registry and its commands announce the expiry of certificates that no process renews."""

from __future__ import annotations

import asyncio
import datetime
import gc
import shutil
from pathlib import Path

import pytest

from raftreg.cli.main import main
from raftreg.client.configured import tls_directory
from raftreg.credentials import callers, certificates
from raftreg.credentials.certificates import Subject
from raftreg.credentials.expiry import Expiry
from raftreg.credentials.holder import CertificateHolder
from raftreg.credentials.renewed import WithRenewal
from raftreg.model import access
from tests.harness.certificates import days_ago, days_left, handshake, issue, renewal_of
from tests.harness.cli import processes
from tests.harness.cli.in_process import run_main
from tests.harness.cli.processes import peer_arguments
from tests.harness.registry import registry

pytestmark = pytest.mark.slow


def initialise(directory: Path, age_days: int) -> None:
    with days_ago(age_days):
        run_main(main, "init", directory, "--declared", *peer_arguments("a"), "--gateway=fra-1=fra", "--client=app")


@pytest.mark.parametrize(
    ("lifetime_days", "left_days", "warning"),
    [(3650, 61, None), (3650, 59, "expires on"), (90, 29, None), (90, 21, "expires on"), (90, -1, "has expired on")],
)
def test_the_warning_begins_60_days_ahead_or_in_the_last_quarter_of_a_short_life(lifetime_days, left_days, warning):
    authority = certificates.create_authority("c")
    with days_ago(lifetime_days - left_days):
        lifetime = datetime.timedelta(days=lifetime_days)
        made = certificates.create_credentials(authority, Subject("app", "client"), lifetime=lifetime)
    found = Expiry.of("client", made.certificate, "it", "renew it").warning
    assert found is None if warning is None else found.startswith(f"it {warning} ")


@pytest.mark.parametrize(("name", "role"), [("app", "client"), ("operator", "operator")])
async def test_a_caller_s_expiry_is_shown_by_peer_and_command_until_it_is_renewed(tmp_path, monkeypatch, name, role):
    async with registry(tmp_path, "a") as cluster:
        with days_ago(3650 - 30):
            files = issue(
                certificates.load_authority(cluster.directory),
                tmp_path / "old",
                Subject(name, role, access=access.DEFAULT),
            )
        options = ("--endpoint", cluster.url("a"), "--tls", files.cert.parent)

        async def run(*words: str) -> str:
            return await asyncio.to_thread(processes.raftreg, *words, *options)

        async def report() -> tuple[list[str], dict[str, int]]:
            async with cluster.client("a") as client, cluster.http("a") as http:
                return (await client.status())["errors"], days_left((await http("GET", "/metrics")).body)

        assert (await run("id", "allocate")).count(f"run `raftreg certificate renew --tls {files.cert.parent}`") == 1
        (error,), days = await report()
        assert error.startswith(f"expiry: the certificate of {role} {name} expires on ")
        assert days[role] == 30

        await run("certificate", "renew")
        assert "warning" not in await run("id", "allocate")
        assert (await report())[1][role] == 30, "another machine may have a copy"
        monkeypatch.setattr(callers, "REMEMBERED_S", 0)
        await wait_until_forgotten(cluster.peers["a"].holder)
        assert (await report())[0] == []


async def wait_until_forgotten(holder: CertificateHolder) -> None:
    async with asyncio.timeout(60):
        while any(expiry.warning for expiry in holder.other_expiries()):
            gc.collect()
            await asyncio.sleep(0.05)


async def test_an_open_connection_counts_however_long_ago_it_began(tmp_path, monkeypatch):
    monkeypatch.setattr(callers, "REMEMBERED_S", 0)
    async with registry(tmp_path, "a") as cluster, cluster.client("app") as client:
        await client.status()
        gc.collect()
        assert "client" in [expiry.kind for expiry in cluster.peers["a"].holder.other_expiries()]


async def test_of_too_many_callers_those_that_expire_first_are_tracked(tmp_path, monkeypatch):
    monkeypatch.setattr(callers, "CERTIFICATES_MAX", 2)
    authority = certificates.create_authority("c")
    holder = CertificateHolder(issue(authority, tmp_path, Subject("a", "peer")))
    for age_days in (20, 10, 40, 30, 5):
        with days_ago(age_days):
            files = issue(authority, tmp_path, Subject(f"aged-{age_days}", "client"))
        await handshake(holder.server_context(), certificates.client_context(files))
    assert sorted(expiry.subject.split()[-1] for expiry in holder.other_expiries()) == ["aged-30", "aged-40"]


@pytest.mark.parametrize(
    ("age_days", "status", "text"),
    [
        (1000, 0, "is valid"),
        (1090, 0, "tls.cert: the certificate {}/cert.pem expires on"),
        (1100, 0, "the peer renews it when it starts"),
        (30 * 365 - 10, 0, "tls.ca: the certificate {}/ca.pem expires on"),
        (30 * 365 + 10, 1, "tls.ca: the certificate {}/ca.pem has expired on"),
        (-5, 1, "is valid from"),
    ],
)
def test_config_check_accepts_the_certificates_with_which_a_voter_can_start(tmp_path, age_days, status, text):
    initialise(tmp_path / "r", age_days)
    assert text.format(tmp_path / "r/a/tls") in run_main(main, "config", "check", tmp_path / "r/a", status=status)


def test_the_expired_copy_of_a_gateway_s_certificate_is_kept_and_takes_only_its_own_renewal(tmp_path):
    directory = tmp_path / "r"
    initialise(directory, 1100)
    gateway, client, voter = (
        tls_directory(directory / place / "tls") for place in ("gateways/fra-1", "clients/app", "a")
    )
    before = gateway.cert.read_bytes(), gateway.key.read_bytes()
    adding = ("certificate", "add", directory, "--gateway=fra-1=fra", "--gateway=lon-1=lon")
    assert f"warning: the certificate in {gateway.cert.parent} has expired" in run_main(main, *adding)
    assert (directory / "gateways/lon-1/tls/key.pem").exists()

    renewed = tmp_path / "renewed.pem"
    renewing = ("certificate", "renew", "--tls", gateway.cert.parent, "--from", renewed)
    for wrong in (b"", before[0], renewal_of(client, voter)):
        renewed.write_bytes(wrong)
        assert f"can't be renewed from {renewed}" in run_main(main, *renewing, status=1)
    assert (gateway.cert.read_bytes(), gateway.key.read_bytes()) == before
    renewed.write_bytes(renewal_of(gateway, voter))
    assert run_main(main, *renewing) == run_main(main, *renewing), "a repetition changes nothing"
    assert (gateway.cert.read_bytes(), gateway.key.read_bytes()) == (renewed.read_bytes(), before[1])
    assert "warning" not in run_main(main, *adding)


async def test_a_read_only_certificate_is_reported_until_it_is_updated_and_its_renewals_do_not_pile_up(tmp_path):
    await asyncio.to_thread(initialise, tmp_path / "r", 1090)
    files, voter = (tls_directory(tmp_path / "r" / place / "tls") for place in ("gateways/fra-1", "a"))
    (data_dir := tmp_path / "data").mkdir()
    (data_dir / f"renewed-{'0' * 16}.pem").write_text("of a certificate that was configured earlier")
    files.cert.parent.chmod(0o500)
    holder = CertificateHolder(WithRenewal(files, data_dir))

    async def ask() -> bytes:
        return renewal_of(files, voter)

    await holder.renew(ask)
    (expiry,) = holder.other_expiries()
    assert f"the configured certificate {files.cert} expires on" in expiry.warning
    (renewed,) = data_dir.iterdir()
    files.cert.parent.chmod(0o700)
    shutil.copy(renewed, files.cert)
    holder.reload()
    assert (holder.other_expiries(), holder.problem.text) == ([], None)
