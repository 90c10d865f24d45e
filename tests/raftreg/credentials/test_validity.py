"""Real TLS handshakes while the wall clock is behind.

OpenSSL reads the real clock. So these tests take place ten years from now, and that clock is the wrong one.
"""

import asyncio
import ssl
from pathlib import Path

import pytest

from raftreg.config import TlsFiles
from raftreg.credentials import certificates, renewal
from raftreg.credentials.certificates import Authority, Subject
from raftreg.credentials.holder import CertificateHolder
from raftreg.credentials.revocations import Revocation
from raftreg.service.known_time import known_time
from tests.harness.certificates import days_ago, handshake, issue, renewal_of
from tests.harness.clocks import DAY_S, YEAR_S, Clocks, clocks
from tests.harness.private_ca import certified
from zonegw.http_client.external import create_tls_context

__all__ = ["clocks"]  # a fixture

VOTER, GATEWAY = Subject("a", "peer"), Subject("fra-1", "gateway", "fra")
REFUSED = (ssl.SSLError, ConnectionError, asyncio.IncompleteReadError)


@pytest.fixture(autouse=True)
def _clock_ten_years_behind(clocks: Clocks) -> None:
    clocks.wait(10 * YEAR_S)
    clocks.step(wrong_by_s=-10 * YEAR_S)


@pytest.fixture
def authority(_clock_ten_years_behind: None) -> Authority:
    with days_ago(5 * 365):
        return certificates.create_authority("c1")


async def connect(server: TlsFiles, client: TlsFiles) -> tuple[Subject | None, Subject | None]:
    return await handshake(CertificateHolder(server).server_context(), CertificateHolder(client).client_context())


async def test_certificates_that_are_valid_at_the_known_time_are_accepted(authority: Authority, tmp_path: Path) -> None:
    voter, gateway = issue(authority, tmp_path, VOTER), issue(authority, tmp_path, GATEWAY)
    assert await connect(voter, gateway) == (GATEWAY, VOTER)
    renewed = renewal_of(gateway, voter)
    renewal.check_handshake(renewed, gateway)
    gateway.cert.write_bytes(renewed)
    assert await connect(voter, gateway) == (GATEWAY, VOTER)
    known_time.drop_floor()
    with pytest.raises(ssl.SSLError, match="not valid yet"):
        await connect(voter, gateway)


@pytest.mark.parametrize(("issued_days_ago", "why"), [(4 * 365, "expired on"), (-30, "is valid from")])
async def test_both_ends_refuse_a_certificate_that_is_not_valid_at_the_known_time(
    authority: Authority, tmp_path: Path, issued_days_ago: int, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    good = issue(authority, tmp_path, VOTER)
    with days_ago(issued_days_ago):
        bad = issue(authority, tmp_path, GATEWAY)
    with pytest.raises(ssl.SSLError, match=f"the certificate of fra-1 {why}"):
        await connect(bad, good)
    with pytest.raises(REFUSED):
        await connect(good, bad)
    assert f"a connection was refused: the certificate of fra-1 {why}" in caplog.text


async def test_an_expired_certificate_stays_expired_when_the_clock_goes_back_into_its_lifetime(tmp_path: Path) -> None:
    with days_ago(10 * 365):
        authority = certificates.create_authority("c1")
        old = issue(authority, tmp_path, GATEWAY)
    with pytest.raises(ssl.SSLError, match="the certificate of fra-1 expired on"):
        await connect(old, issue(authority, tmp_path, VOTER))


async def test_the_dates_of_the_whole_chain_count(tmp_path: Path, clocks: Clocks) -> None:
    with days_ago(30 * 365 - 10):
        authority = certificates.create_authority("c1")
    voter, gateway = issue(authority, tmp_path, VOTER), issue(authority, tmp_path, GATEWAY)
    assert await connect(voter, gateway) == (GATEWAY, VOTER)
    clocks.wait(11 * DAY_S)
    with pytest.raises(ssl.SSLError, match="the certificate of raftreg c1 expired on"):
        await connect(voter, gateway)


async def test_revocation_authority_purpose_and_name_are_checked_as_ever(authority: Authority, tmp_path: Path) -> None:
    voter = CertificateHolder(issue(authority, tmp_path, VOTER))
    gateway = CertificateHolder(issue(authority, tmp_path, GATEWAY))
    stranger = CertificateHolder(issue(certificates.create_authority("c2"), tmp_path, Subject("b", "peer")))
    operator = CertificateHolder(issue(authority, tmp_path, Subject("root", "operator")))
    for server, client, why in (
        (stranger, voter.client_context(), "unable to get|self.signed"),
        (operator, voter.client_context(), "purpose"),
        (gateway, voter.client_context(checks_name=True), "mismatch"),
    ):
        with pytest.raises(ssl.SSLError, match=why):
            await handshake(server.server_context(), client)
    with pytest.MonkeyPatch.context() as patch:  # the operator's machine has the right time
        patch.setattr("time.time_ns", lambda: known_time.now_us() * 1000)
        voter.add_revocations([Revocation.make(authority, "gateway", "fra-1")])
    with pytest.raises(ssl.SSLError, match="was revoked"):
        await handshake(gateway.server_context(), voter.client_context())
    with pytest.raises(REFUSED):
        await handshake(voter.server_context(), gateway.client_context())


async def test_the_certificates_of_other_services_are_checked_by_the_known_time(tmp_path: Path, clocks: Clocks) -> None:
    server, trusted = certified(tmp_path)
    client = create_tls_context(trusted)
    flags = client.verify_flags
    await handshake(server, client)
    assert client.verify_flags == flags
    with pytest.raises(ssl.SSLError, match="unable to get"):
        await handshake(server, create_tls_context(None))
    clocks.wait(4 * YEAR_S)
    with pytest.raises(ssl.SSLError, match="the certificate of server expired on"):
        await handshake(server, client)
