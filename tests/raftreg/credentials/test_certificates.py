"""The cluster's authority: who gets into a TLS handshake and who does not. Real sockets, real certificates."""

from __future__ import annotations

import asyncio
import datetime
import re
import ssl
import stat
from pathlib import Path

import pytest
import uvloop

from raftreg.config import ConfigError, TlsFiles
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Authority, Subject
from raftreg.credentials.holder import CertificateHolder
from raftreg.service.causes import cause_of
from tests.harness.certificates import handshake, issue

pytestmark = pytest.mark.slow


@pytest.fixture
def authority() -> Authority:
    return certificates.create_authority("c1")


async def test_both_ends_learn_each_others_name_role_and_zone(authority: Authority, tmp_path: Path) -> None:
    peer = issue(authority, tmp_path, Subject("a", "peer"))
    gateway = issue(authority, tmp_path, Subject("ams-1", "gateway", "ams"))
    seen = await handshake(certificates.server_context(peer), certificates.api_client_context(gateway))
    assert seen == (Subject("ams-1", "gateway", "ams"), Subject("a", "peer"))


async def test_a_client_of_another_authority_is_refused(authority: Authority, tmp_path: Path) -> None:
    peer = issue(authority, tmp_path, Subject("a", "peer"))
    foreign = issue(certificates.create_authority("c1"), tmp_path, Subject("b", "peer"))
    trusting = TlsFiles(peer.ca, foreign.cert, foreign.key)
    with pytest.raises((ssl.SSLError, ConnectionError, asyncio.IncompleteReadError)):
        await handshake(certificates.server_context(peer), certificates.client_context(trusting))


# First and last day of the certificate, what this end says, and what the other end says.
REFUSED = {
    "expired": (-20, -10, "certificate has expired: this machine's clock says {today}", "certificate has expired"),
    "not valid yet": (10, 20, "certificate not valid yet: this machine's clock says {today}", "is not valid yet"),
    "of another authority": (-10, 20, "of another authority", "of another authority"),
}


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
@pytest.mark.parametrize("bad", ["server", "client"])
@pytest.mark.parametrize("kind", REFUSED)
def test_both_ends_can_say_why_a_certificate_is_refused(
    kind: str, bad: str, loop: str, authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    first_day, last_day, here, there = REFUSED[kind]
    good = issue(authority, tmp_path, Subject("a", "peer"))
    monkeypatch.setattr(certificates, "_BACKDATE", datetime.timedelta(days=-first_day))
    monkeypatch.setattr(certificates, "_CERTIFICATE_DAYS", last_day)
    signer = certificates.create_authority("c2") if kind == "of another authority" else authority
    refused = issue(signer, tmp_path, Subject("b", "peer"))
    refused = TlsFiles(good.ca, refused.cert, refused.key)
    files = (refused, good) if bad == "server" else (good, refused)
    contexts = certificates.server_context(files[0]), certificates.client_context(files[1])
    run = uvloop.run if loop == "uvloop" else asyncio.run
    with pytest.raises(ssl.SSLError) as failure:
        run(handshake(*contexts))
    here = here.format(today=datetime.datetime.now(datetime.UTC).date())
    if bad == "server":
        assert here in cause_of(failure.value)
    else:
        assert there in cause_of(failure.value)
        assert [record.message for record in caplog.records if here in record.message]


@pytest.mark.parametrize(
    ("first_day", "last_day", "problem"),
    [(-1, 100, None), (-1, 30, "expires on"), (-9, -1, "has expired on"), (5, 100, "is valid from")],
)
def test_the_end_of_a_certificate_is_announced(
    first_day: int, last_day: int, problem: str | None, authority: Authority, tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    monkeypatch.setattr(certificates, "_BACKDATE", datetime.timedelta(days=-first_day))
    monkeypatch.setattr(certificates, "_CERTIFICATE_DAYS", last_day)
    files = issue(authority, tmp_path, Subject("a", "peer"))
    holder = CertificateHolder(files)
    found = holder.problem.text
    assert found is None if problem is None else problem in str(found)
    files.cert.unlink()
    holder.reload()
    assert str(files.cert) in str(holder.problem.text)


@pytest.mark.parametrize("name", ["ca", "cert", "key"])
@pytest.mark.parametrize("content", [None, b"", b"no PEM file", "another key"])
def test_a_certificate_file_that_cannot_be_used_is_named(
    name: str, content: bytes | str | None, authority: Authority, tmp_path: Path
) -> None:
    files = issue(authority, tmp_path, Subject("a", "peer"))
    file: Path = getattr(files, name)
    file.unlink()
    if content == "another key":
        if name != "key":
            return
        content = issue(authority, tmp_path, Subject("b", "peer")).key.read_bytes()
    if isinstance(content, bytes):
        file.write_bytes(content)
    for context in (certificates.server_context, certificates.client_context):
        with pytest.raises(ConfigError, match=re.escape(str(file))):
            context(files)


async def test_a_client_without_certificate_is_refused(authority: Authority, tmp_path: Path) -> None:
    peer = issue(authority, tmp_path, Subject("a", "peer"))
    anonymous = ssl.create_default_context(cafile=str(peer.ca))
    anonymous.check_hostname = False
    with pytest.raises((ssl.SSLError, ConnectionError, asyncio.IncompleteReadError)):
        await handshake(certificates.server_context(peer), anonymous)


async def test_a_server_of_another_authority_is_refused(authority: Authority, tmp_path: Path) -> None:
    mine = issue(authority, tmp_path, Subject("me", "client"))
    foreign = issue(certificates.create_authority("c1"), tmp_path, Subject("a", "peer"))
    with pytest.raises(ssl.SSLCertVerificationError):
        await handshake(certificates.server_context(foreign), certificates.api_client_context(mine))


@pytest.mark.parametrize("role", ["gateway", "client", "operator"])
async def test_an_http_client_sends_nothing_to_a_server_that_is_not_a_peer(
    authority: Authority, tmp_path: Path, role: str
) -> None:
    """The holder of another certificate of the cluster cannot pose as the registry and collect requests."""
    impostor = issue(authority, tmp_path, Subject("x", role, "ams" if role == "gateway" else None))
    mine = issue(authority, tmp_path, Subject("me", "client"))
    with pytest.raises(ssl.SSLError):
        await handshake(certificates.server_context(impostor), certificates.api_client_context(mine))


async def test_an_observer_serves_http_clients_but_gets_nothing_forwarded(authority: Authority, tmp_path: Path) -> None:
    observer = certificates.server_context(issue(authority, tmp_path, Subject("o", "observer")))
    mine = issue(authority, tmp_path, Subject("a", "peer"))
    assert await handshake(observer, certificates.api_client_context(mine)) == (
        Subject("a", "peer"),
        Subject("o", "observer"),
    )
    with pytest.raises(ssl.SSLError):
        await handshake(observer, certificates.api_client_context(mine, observers=False))


async def test_old_tls_versions_are_refused(authority: Authority, tmp_path: Path) -> None:
    peer = issue(authority, tmp_path, Subject("a", "peer"))
    old = certificates.client_context(issue(authority, tmp_path, Subject("me", "client")))
    old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await handshake(certificates.server_context(peer), old)


def test_keys_are_readable_by_their_owner_alone_and_never_overwritten(authority: Authority, tmp_path: Path) -> None:
    certificates.save_authority(authority, tmp_path)
    files = issue(authority, tmp_path, Subject("a", "peer"))
    for key in (tmp_path / "ca.key", files.key):
        assert stat.S_IMODE(key.stat().st_mode) == 0o600
    before = files.key.read_bytes()
    with pytest.raises(FileExistsError):
        issue(authority, tmp_path, Subject("a", "peer"))
    with pytest.raises(FileExistsError):
        certificates.save_authority(authority, tmp_path)
    assert files.key.read_bytes() == before


def test_a_saved_authority_signs_on_and_a_wrong_key_is_noticed(authority: Authority, tmp_path: Path) -> None:
    certificates.save_authority(authority, tmp_path)
    assert certificates.load_authority(tmp_path).certificate == authority.certificate
    other = tmp_path / "other"
    other.mkdir()
    certificates.save_authority(certificates.create_authority("c2"), other)
    (tmp_path / "ca.key").write_bytes((other / "ca.key").read_bytes())
    with pytest.raises(ConfigError, match="is not the key of"):
        certificates.load_authority(tmp_path)


@pytest.mark.parametrize(
    "subject",
    [
        Subject("", "peer"), Subject("../x", "peer"), Subject("a b", "peer"), Subject("x" * 64, "peer"),
        Subject("a", "root"), Subject("a", "gateway"), Subject("a", "peer", "ams"), Subject("a", "gateway", "a;b"),
    ],
)  # fmt: skip
def test_a_subject_that_cannot_be_used_is_refused(authority: Authority, tmp_path: Path, subject: Subject) -> None:
    with pytest.raises(ValueError, match=r"use up to 63|role|zone"):
        certificates.issue(authority, subject, tmp_path / "tls")
    assert not (tmp_path / "tls" / "cert.pem").exists()


def test_a_certificate_without_a_role_has_no_subject() -> None:
    assert certificates.subject_of(None) is None
    assert certificates.subject_of({"subject": ((("commonName", "a"),),)}) is None
    assert certificates.subject_of({"subject": ((("commonName", "a"),), (("organizationalUnitName", "x"),))}) is None
