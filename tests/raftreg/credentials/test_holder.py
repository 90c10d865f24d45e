"""Renewal, new files and revocation at the ends of real TLS connections."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import datetime
import shutil
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
import uvloop
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from raftreg import errors
from raftreg.config import TlsFiles
from raftreg.credentials import certificates, lineage, renewal
from raftreg.credentials import holder as holder_module
from raftreg.credentials.certificates import Authority, Subject
from raftreg.credentials.holder import CertificateHolder, LoadedCertificates
from raftreg.credentials.renewed import WithRenewal
from raftreg.credentials.revocations import Revocation
from tests.harness.background import working
from tests.harness.certificates import handshake, issue
from tests.harness.gateway import until

pytestmark = pytest.mark.slow

VOTER, GATEWAY = Subject("a", "peer"), Subject("fra-1", "gateway", "fra")
ENDED = (ssl.SSLError, ConnectionError, asyncio.IncompleteReadError)


@pytest.fixture
def authority() -> Authority:
    return certificates.create_authority("c1")


@pytest.fixture(autouse=True)
def _quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holder_module, "CHECK_S", 0.01)


def aged(authority: Authority, directory: Path, subject: Subject, days_left: int) -> TlsFiles:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "_BACKDATE", datetime.timedelta(days=30))
        patch.setattr(certificates, "_CERTIFICATE_DAYS", days_left)
        return issue(authority, directory, subject)


def issuer_of(files: TlsFiles) -> Authority:
    issuer = LoadedCertificates.read(files).issuer
    assert issuer is not None
    return issuer


def asking(voter: TlsFiles, files: TlsFiles) -> holder_module.RequestRenewal:
    async def ask() -> bytes:
        return renewal.sign(issuer_of(voter), LoadedCertificates.read(files).origin)

    return ask


@contextlib.asynccontextmanager
async def running(
    holder: CertificateHolder, ask: holder_module.RequestRenewal | None = None, *hosts: str
) -> AsyncIterator[None]:
    async with working(holder.worker(ask, lambda: hosts)):
        yield


# -- renewal ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("days_left", "due"), [(3 * 365, False), (2 * 365 + 1, False), (2 * 365 - 1, True)])
def test_renewal_is_due_after_a_third_of_the_life(
    authority: Authority, tmp_path: Path, days_left: int, due: bool
) -> None:
    certificate = LoadedCertificates.read(aged(authority, tmp_path, GATEWAY, days_left)).certificate
    assert renewal.is_due(certificate, "gateway", authority.certificate) == due


async def test_a_voter_whose_certificate_has_ended_renews_it_with_its_present_address(
    authority: Authority, tmp_path: Path
) -> None:
    files, client = aged(authority, tmp_path, VOTER, -1), issue(authority, tmp_path, Subject("app", "client"))
    voter, key = CertificateHolder(files), files.key.read_bytes()
    listening = voter.server_context()
    with pytest.raises(ssl.SSLError, match=r"clock says [\d-]+, and the certificate of a expired on [\d-]+"):
        await handshake(listening, certificates.client_context(client))
    async with running(voter):
        await until(lambda: voter.problem.text is None, "the renewal")
    assert (await handshake(listening, certificates.client_context(client)))[1] == VOTER
    assert files.key.read_bytes() == key

    # As curl and Prometheus do it.
    ordinary = ssl.create_default_context(cafile=client.ca)
    ordinary.verify_flags |= ssl.VERIFY_X509_STRICT
    ordinary.load_cert_chain(client.cert, client.key)
    with pytest.raises(ssl.SSLError, match="IP address mismatch"):
        await handshake(listening, ordinary)
    before = files.cert.read_bytes()
    async with running(voter, None, "127.0.0.1"):
        await until(lambda: files.cert.read_bytes() != before, "the renewal")
    assert (await handshake(listening, ordinary))[1] == VOTER


@pytest.mark.parametrize("subject", [VOTER, GATEWAY], ids=str)
async def test_the_renewal_of_a_read_only_certificate_is_in_data_dir_until_the_operator_brings_another(
    authority: Authority, tmp_path: Path, subject: Subject
) -> None:
    files, data_dir = aged(authority, tmp_path, subject, 10), tmp_path / "data"
    data_dir.mkdir()
    before, ask = files.cert.read_bytes(), asking(issue(authority, tmp_path, Subject("b", "peer")), files)
    files.cert.parent.chmod(0o500)
    holder = CertificateHolder(WithRenewal(files, data_dir))
    first_end = holder.expiry_times()[0]
    await holder.renew(ask)
    assert CertificateHolder(WithRenewal(files, data_dir)).expiry_times()[0] == holder.expiry_times()[0] > first_end
    assert (files.cert.read_bytes(), len(list(data_dir.iterdir()))) == (before, 1)

    files.cert.parent.chmod(0o700)
    newer = aged(authority, tmp_path / "newer", subject, 20)
    newer.cert.replace(files.cert)
    newer.key.replace(files.key)
    holder.reload()
    assert holder.expiry_times() == CertificateHolder(files).expiry_times()


def forged(voter: TlsFiles, directory: Path, subject: Subject, origin: x509.Certificate | None) -> TlsFiles:
    """What a thief signs with a voter's issuing certificate. It has the voter's key."""
    issuer = issuer_of(voter)
    model = certificates.create_credentials(certificates.create_authority("other"), subject).certificate
    names = [*lineage.alternative_names(model), *([] if origin is None else [lineage.origin_name(origin)])]
    made = x509.CertificateBuilder(
        issuer.certificate.subject, model.subject, issuer.key.public_key(), 1, model.not_valid_before_utc,
        model.not_valid_after_utc,
    ).add_extension(x509.SubjectAlternativeName(names), False).sign(issuer.key, hashes.SHA256())  # fmt: skip
    file = directory / "forged.pem"
    file.write_bytes(certificates.certificate_pem(made) + certificates.certificate_pem(issuer.certificate))
    return TlsFiles(voter.ca, file, voter.key)


@pytest.mark.parametrize("origin", ["none", "its own", "of the victim", "forged too"])
@pytest.mark.parametrize("subject", [Subject("operator", "operator"), Subject("b", "peer"), GATEWAY], ids=str)
async def test_a_stolen_voter_can_not_make_another_identity(
    authority: Authority, tmp_path: Path, subject: Subject, origin: str, caplog: pytest.LogCaptureFixture
) -> None:
    stolen, honest = issue(authority, tmp_path, VOTER), issue(authority, tmp_path, Subject("c", "peer"))
    origins = {
        "none": None, "its own": LoadedCertificates.read(stolen).origin,
        "of the victim": certificates.create_credentials(authority, subject).certificate,
        "forged too": LoadedCertificates.read(forged(stolen, tmp_path, subject, None)).certificate,
    }  # fmt: skip
    thief = forged(stolen, tmp_path, subject, origins[origin])
    with pytest.raises(ENDED):
        await handshake(
            CertificateHolder(honest).server_context(admits_revoked=True), certificates.client_context(thief)
        )
    assert "is forged" in caplog.text
    with pytest.raises(ssl.SSLError, match="is forged"):
        await handshake(certificates.server_context(thief), CertificateHolder(honest).client_context())


async def test_a_blocking_socket_refuses_a_forged_certificate_too(authority: Authority, tmp_path: Path) -> None:
    stolen = issue(authority, tmp_path, VOTER)
    listening = certificates.server_context(forged(stolen, tmp_path, Subject("b", "peer"), None))
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=listening) as server:
        plain = socket.create_connection(server.sockets[0].getsockname())
        with plain, pytest.raises(ssl.SSLError, match="is forged"):
            await asyncio.to_thread(certificates.client_context(stolen).wrap_socket, plain)


async def test_a_peer_does_not_become_another_by_an_alternative_name(authority: Authority, tmp_path: Path) -> None:
    witness, other = (
        CertificateHolder(issue(authority, tmp_path, VOTER)),
        CertificateHolder(issue(authority, tmp_path, Subject("b", "peer"))),
    )
    await witness.renew(None, ["127.0.0.1"])
    with pytest.raises(ssl.SSLError, match=r"not 127\.0\.0\.1"):
        await handshake(witness.server_context(), other.client_context(checks_name=True))


async def test_no_answer_of_a_stolen_voter_replaces_a_working_certificate(authority: Authority, tmp_path: Path) -> None:
    voter, files = issue(authority, tmp_path, VOTER), aged(authority, tmp_path, GATEWAY, 100)
    issuer, own, before = issuer_of(voter), LoadedCertificates.read(files).certificate, files.cert.read_bytes()
    foreign = issuer_of(issue(certificates.create_authority("c1"), tmp_path, Subject("b", "peer")))
    no_issuer = Authority(LoadedCertificates.read(voter).certificate, issuer.key)
    answers = [
        b"", before, renewal.sign(foreign, own), renewal.sign(no_issuer, own), renewal.sign(issuer, own, ["other"]),
        renewal.sign(issuer, certificates.create_credentials(authority, GATEWAY).certificate),
    ]  # fmt: skip
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "_CERTIFICATE_DAYS", 1)
        answers.append(renewal.sign(issuer, own))
    gateway = CertificateHolder(files)
    for answer in answers:
        with pytest.raises(ValueError):  # noqa: PT011 - each has a reason of its own
            await gateway.renew(lambda answer=answer: asyncio.sleep(0, answer))  # type: ignore[misc]
        assert files.cert.read_bytes() == before
    await gateway.renew(asking(voter, files))
    assert files.cert.read_bytes() != before


def der(tag: int, content: bytes) -> bytes:
    size = len(content).to_bytes((len(content).bit_length() + 7) // 8)
    return bytes([tag]) + (size if len(content) < 128 else bytes([128 + len(size)]) + size) + content


def signed_again(pem: bytes, issuer: Authority, *, serial: bytes = b"\x01", unused_bits: int = 0) -> bytes:
    """The renewal in `pem` in a form that the library does not build."""
    tbs = x509.load_pem_x509_certificate(pem).tbs_certificate_bytes
    version, after_serial = tbs[4:9], tbs[11 + tbs[10] :]
    tbs, signature = der(0x30, version + der(2, serial) + after_serial), b"\x01"
    while signature[-1] % 2:
        signature = issuer.key.sign(tbs, ec.ECDSA(hashes.SHA256()))
    algorithm = after_serial[: 2 + after_serial[1]]
    text = base64.encodebytes(der(0x30, tbs + algorithm + der(3, bytes([unused_bits]) + signature)))
    parsed = x509.load_pem_x509_certificate(b"-----BEGIN CERTIFICATE-----\n%s-----END CERTIFICATE-----\n" % text)
    return certificates.certificate_pem(parsed) + certificates.certificate_pem(issuer.certificate)


@pytest.mark.parametrize("trick", ["none", "trusted first", "garbage first", "garbage last", "huge", "unused bits"])
async def test_a_renewal_that_openssl_reads_differently_locks_no_gateway_out(
    authority: Authority, tmp_path: Path, trick: str
) -> None:
    voter, files = issue(authority, tmp_path, VOTER), aged(authority, tmp_path, GATEWAY, 100)
    issuer, own = issuer_of(voter), LoadedCertificates.read(files).certificate
    good = renewal.sign(issuer, own)
    foreign = renewal.sign(issuer_of(issue(certificates.create_authority("c2"), tmp_path / "c2", VOTER)), own)
    garbage = b"-----BEGIN TRUSTED CERTIFICATE-----\nAAAA\n-----END TRUSTED CERTIFICATE-----\n"
    answer = {
        "none": signed_again(good, issuer),
        "trusted first": foreign.replace(b" CERTIFICATE", b" TRUSTED CERTIFICATE") + good,
        "garbage first": garbage + good, "garbage last": good + garbage,
        "huge": signed_again(good, issuer, serial=b"\x01" * 150_000),
        "unused bits": signed_again(good, issuer, unused_bits=1),
    }[trick]  # fmt: skip
    with contextlib.suppress(ValueError):
        await CertificateHolder(files).renew(lambda: asyncio.sleep(0, answer))
    assert (await handshake(certificates.server_context(voter), CertificateHolder(files).client_context()))[
        0
    ] == GATEWAY
    assert trick != "none" or files.cert.read_bytes() == answer


async def test_a_voter_can_not_fill_the_memory_of_others_with_large_renewals_of_itself(
    authority: Authority, tmp_path: Path
) -> None:
    stolen, honest = (
        issue(authority, tmp_path, VOTER),
        CertificateHolder(issue(authority, tmp_path, Subject("b", "peer"))),
    )
    hosts = [f"{number}.{'x' * 60}" for number in range(200)]
    stolen.cert.write_bytes(renewal.sign(issuer_of(stolen), LoadedCertificates.read(stolen).origin, hosts))
    with pytest.raises(ENDED):
        await handshake(honest.server_context(), certificates.client_context(stolen))


async def test_a_renewal_that_fails_is_shown_and_repeated(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(holder_module, "_RETRY_MIN_S", 0.01)
    monkeypatch.setattr(holder_module, "_RETRY_MAX_S", 0.01)
    voter, files = issue(authority, tmp_path, VOTER), aged(authority, tmp_path, GATEWAY, 100)
    gateway, away = CertificateHolder(files), [errors.Unreachable("the zone is cut off")]
    # Permissions don't keep root from writing.
    obstacle = files.cert.with_name(".cert.pem.new")
    obstacle.mkdir()

    async def ask() -> bytes:
        if away:
            raise away[0]
        return await asking(voter, files)()

    async with running(gateway, ask):
        await until(lambda: "can't be renewed: the zone is cut off" in str(gateway.problem.text), "the first reason")
        away.clear()
        await until(
            lambda: "the certificate's directory must be writable" in str(gateway.problem.text), "the second reason"
        )
        assert await handshake(certificates.server_context(voter), gateway.client_context()) == (GATEWAY, VOTER)
        obstacle.rmdir()
        await until(lambda: gateway.problem.text is None, "the renewal")


async def test_the_authority_of_an_earlier_release_goes_on_and_can_be_extended(tmp_path: Path) -> None:
    new = certificates.create_authority("c1")
    name, public = new.certificate.subject, new.key.public_key()
    end = certificates._from_now(datetime.timedelta(days=700))
    builder = certificates._with_ca_extensions(certificates._builder(name, name, public, end), public, path_length=0)
    old = Authority(builder.sign(new.key, hashes.SHA256()), new.key)
    voter, files = issue(old, tmp_path, VOTER), issue(old, tmp_path, GATEWAY)
    assert CertificateHolder(voter).sign_renewal(LoadedCertificates.read(files).origin) is None
    made = certificates.create_credentials(old, GATEWAY, lifetime=datetime.timedelta(days=700))
    files.cert.write_bytes(made.pem)
    files.key.write_bytes(certificates.key_pem(made.key))
    gateway = CertificateHolder(files)
    assert await handshake(CertificateHolder(voter).server_context(), gateway.client_context()) == (GATEWAY, VOTER)

    extended = Authority(certificates.extend_authority(old), old.key)
    successor = issue(extended, tmp_path, Subject("b", "peer"))
    assert (await handshake(CertificateHolder(successor).server_context(), gateway.client_context()))[0] == GATEWAY
    with pytest.raises(ValueError, match="raftreg certificate extend"):
        await gateway.renew(asking(successor, files))
    shutil.copy(successor.ca, files.ca)
    gateway.reload()
    await gateway.renew(asking(successor, files))
    assert gateway.expiry_times()[0] > end.timestamp()
    assert (await handshake(CertificateHolder(successor).server_context(), gateway.client_context()))[0] == GATEWAY


# -- files --------------------------------------------------------------------------------------------------------


async def test_new_files_are_used_once_they_fit_together(authority: Authority, tmp_path: Path) -> None:
    voter, files = CertificateHolder(issue(authority, tmp_path, VOTER)), issue(authority, tmp_path, GATEWAY)
    gateway = CertificateHolder(files)
    dialling = gateway.client_context()

    def copy(source: TlsFiles, *names: str) -> str:
        for name in names:
            getattr(files, name).unlink()
            shutil.copy(getattr(source, name), getattr(files, name))
        gateway.reload()
        return gateway.problem.text or ""

    foreign = issue(certificates.create_authority("c2"), tmp_path / "foreign", GATEWAY)
    for source, names, problem in [
        (issue(authority, tmp_path / "half", GATEWAY), ["cert"], "are not a certificate and its key"),
        (foreign, ["cert", "key"], "neither issued by this cluster's authority"),
        (issue(authority, tmp_path, Subject("ams-1", "gateway", "ams")), ["cert", "key"], "restart this process"),
    ]:
        assert problem in copy(source, *names)
        assert await handshake(voter.server_context(), dialling) == (GATEWAY, VOTER)
    voter.add_revocations([Revocation.make(authority, "gateway", "fra-1")])
    with pytest.raises(ENDED):
        await handshake(voter.server_context(), dialling)
    assert copy(issue(authority, tmp_path / "new", GATEWAY), "cert", "key") == ""
    assert await handshake(voter.server_context(), dialling) == (GATEWAY, VOTER)
    assert "is of another authority than" in str(
        CertificateHolder(TlsFiles(files.ca, foreign.cert, foreign.key)).problem.text
    )


# -- revocation ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("stolen", ["server", "client"])
@pytest.mark.parametrize("speaker", ["server", "client"])
def test_no_byte_passes_an_open_connection_after_a_revocation(
    authority: Authority, tmp_path: Path, stolen: str, speaker: str, run: Callable[..., None]
) -> None:
    subjects = {"server": VOTER, "client": GATEWAY}
    holders = {end: CertificateHolder(issue(authority, tmp_path, subject)) for end, subject in subjects.items()}

    async def connection() -> None:
        accepted: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        contexts = holders["server"].server_context(), holders["client"].client_context()
        server = await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), "127.0.0.1", 0, ssl=contexts[0])
        async with asyncio.timeout(30):
            ends = [await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=contexts[1])]
            ends.append(await accepted.get())
            writer, reader = (ends[0][1], ends[1][0]) if speaker == "client" else (ends[1][1], ends[0][0])
            writer.write(b"x")
            assert await reader.readexactly(1) == b"x"
            victim = holders["client" if stolen == "server" else "server"]
            victim.add_revocations([Revocation.make(authority, subjects[stolen].role, subjects[stolen].name)])
            writer.write(b"y")
            with pytest.raises(ENDED):
                await reader.readexactly(1)
            with pytest.raises(ENDED):
                await handshake(*contexts)
        server.close()
        for _, open_end in ends:
            open_end.transport.abort()

    run(connection())


async def test_a_resumed_session_does_not_outlive_a_revocation(authority: Authority, tmp_path: Path) -> None:
    voter = CertificateHolder(issue(authority, tmp_path, VOTER))
    thief = certificates.client_context(issue(authority, tmp_path, GATEWAY))

    def greet_again(address: tuple[str, int], session: ssl.SSLSession | None) -> tuple[ssl.SSLSession | None, bool]:
        with thief.wrap_socket(socket.create_connection(address, 30), session=session) as connection:
            if connection.recv(1) != b"x":
                raise ConnectionResetError
            return connection.session, bool(connection.session_reused)

    def serve(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"x")
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=voter.server_context()) as server:
        address = server.sockets[0].getsockname()
        session, _ = await asyncio.to_thread(greet_again, address, None)
        session, was_resumed = await asyncio.to_thread(greet_again, address, session)
        assert was_resumed
        voter.add_revocations([Revocation.make(authority, "gateway", "fra-1")])
        with pytest.raises(ENDED):
            await asyncio.to_thread(greet_again, address, session)


async def test_a_revocation_covers_later_renewals_and_can_be_neither_forged_nor_taken_back(
    authority: Authority, tmp_path: Path
) -> None:
    earlier = Revocation.make(authority, "peer", "a")
    stolen, honest = (
        issue(authority, tmp_path, VOTER),
        CertificateHolder(issue(authority, tmp_path, Subject("b", "peer"))),
    )
    thief, revocation = CertificateHolder(stolen), Revocation.make(authority, "peer", "a")
    gateway = aged(authority, tmp_path, GATEWAY, 100)
    await CertificateHolder(gateway).renew(asking(stolen, gateway))
    forgeries = [
        Revocation.make(issuer_of(stolen), "gateway", "fra-1"),
        Revocation("gateway", "fra-1", revocation.issued_until + 10**12, revocation.signature),
    ]
    honest.add_revocations([*forgeries, revocation, earlier])
    assert honest.revocations == [revocation]
    await thief.renew(None)
    with pytest.raises(ENDED):
        await handshake(honest.server_context(), thief.client_context())
    # What the voter has renewed stays valid: the authority has issued its origin.
    assert (await handshake(honest.server_context(), certificates.client_context(gateway)))[0] == GATEWAY


async def test_a_revocation_is_still_needed_after_its_certificate_has_expired(
    authority: Authority, tmp_path: Path
) -> None:
    """The key of a voter renews an expired certificate, even if that voter is revoked. So revocations are permanent."""
    stolen_voter = issue(authority, tmp_path, VOTER)
    stolen_gateway = aged(authority, tmp_path, GATEWAY, -1)
    honest = CertificateHolder(issue(authority, tmp_path, Subject("b", "peer")))
    honest.add_revocations([Revocation.make(authority, "peer", "a")])
    await CertificateHolder(stolen_gateway).renew(asking(stolen_voter, stolen_gateway))
    assert (await handshake(honest.server_context(), certificates.client_context(stolen_gateway)))[0] == GATEWAY
    honest.add_revocations([Revocation.make(authority, "gateway", "fra-1")])
    with pytest.raises(ENDED):
        await handshake(honest.server_context(), certificates.client_context(stolen_gateway))


async def test_renewal_resumes_when_a_symlink_returns_to_the_files_in_use(authority: Authority, tmp_path: Path) -> None:
    files = aged(authority, tmp_path, VOTER, days_left=10)
    original = files.cert.rename(tmp_path / "original.pem")
    files.cert.symlink_to(original)
    voter = CertificateHolder(files)
    before = voter.expiry_times()
    for target in (tmp_path / "missing.pem", original):
        files.cert.unlink()
        files.cert.symlink_to(target)
        voter.reload()
        assert ("are not used" in (voter.problem.text or "")) == (target != original)
    async with running(voter):
        await until(lambda: voter.expiry_times() > before, "the renewal")
