"""The cluster's certificate authority, its certificates, and the TLS contexts that use them.

The identity of a process is in the subject of its certificate, never in an address: CN = name, OU = role (peer,
observer, gateway, client, operator, joiner), O = zone for gateways. So links may run through proxies, and addresses may
change. Only certificates of this authority are accepted, so TLS contexts do not check host names; the dialling side
checks name or role.
"""

from __future__ import annotations

import datetime
import ipaddress
import logging
import os
import re
import ssl
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftreg.causes import cause_of
from raftreg.config import ConfigError, TlsFiles

logger = logging.getLogger(__name__)

ROLES = ("peer", "observer", "gateway", "client", "operator", "joiner")

_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,61}[A-Za-z0-9])?", re.ASCII)
# Certificates are not renewed: `raftreg init` runs once, and an expired certificate would stop a cluster.
_CERTIFICATE_DAYS = 3650
# The clocks of new machines may be wrong; a certificate must not begin in their future.
_BACKDATE = datetime.timedelta(days=1)
# Long enough to plan the restart of every process.
_EXPIRY_WARNING = datetime.timedelta(days=60)


@dataclass(frozen=True, slots=True)
class Subject:
    """The process that a certificate names. `zone` is set for gateways only; `incarnation`, for peers: see
    `raftreg.raft.membership`."""

    name: str
    role: str
    zone: str | None = None
    incarnation: int = 1


@dataclass(frozen=True)
class Authority:
    """Certificate and key of a cluster's authority. The key stays on the machine of `raftreg init`; no peer needs
    it."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def check_name(name: str, what: str = "name") -> str:
    """Return `name` if it is valid in certificates, file names and TOML keys. Raises ValueError."""
    if not _NAME.fullmatch(name):
        raise ValueError(f"{what} {name!r}: use up to 63 letters, digits, dots, dashes and underscores")
    return name


def create_authority(cluster_id: str) -> Authority:
    """A new authority, named after the cluster."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"raftreg {cluster_id}"[:64])])
    public = key.public_key()
    usage = _key_usage(signs_certificates=True)
    builder = (
        _builder(subject, subject, public)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )
    return Authority(builder.sign(key, hashes.SHA256()), key)


def save_authority(authority: Authority, directory: Path) -> None:
    """Write ca.pem and ca.key (0600). Raises FileExistsError: an authority is never overwritten."""
    _write(directory / "ca.key", key_pem(authority.key), 0o600)
    _write(directory / "ca.pem", certificate_pem(authority.certificate), 0o644)


def load_authority(directory: Path) -> Authority:
    """Read the files of `save_authority`. Raises ConfigError when they do not belong together."""
    files = directory / "ca.pem", directory / "ca.key"
    try:
        certificate = x509.load_pem_x509_certificate(files[0].read_bytes())
        key = serialization.load_pem_private_key(files[1].read_bytes(), password=None)
    except OSError as error:
        raise ConfigError(f"the cluster's authority can't be read: {cause_of(error)}") from None
    except (ValueError, TypeError):
        raise ConfigError(f"{files[0]} and {files[1]} are not PEM files of `raftreg init`: copy them again") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
        raise ConfigError(f"{files[1]} is not the key of {files[0]}")
    return Authority(certificate, key)


@dataclass(frozen=True)
class Credentials:
    """A certificate and its key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def make(
    authority: Authority,
    subject: Subject,
    hosts: Iterable[str] = (),
    *,
    lifetime: datetime.timedelta | None = None,
) -> Credentials:
    """A new key and certificate for `subject`; `hosts` as in `issue`. Raises ValueError for an invalid name or role."""
    check_name(subject.name)
    if subject.role not in ROLES:
        raise ValueError(f"role {subject.role!r} is not one of {', '.join(ROLES)}")
    if (subject.role == "gateway") != (subject.zone is not None):
        raise ValueError("only the certificate of a gateway has a zone, and it must have one")
    key = ec.generate_private_key(ec.SECP256R1())
    return Credentials(_sign(authority, subject, key, hosts, lifetime), key)


def issue(authority: Authority, subject: Subject, directory: Path, hosts: Iterable[str] = ()) -> TlsFiles:
    """Make key and certificate for `subject` in `directory` as ca.pem, cert.pem, key.pem (0600).

    `hosts` (names or addresses) become subject alternative names, for clients that check them. Raises ValueError for an
    invalid name or role, FileExistsError when a file exists.
    """
    made = make(authority, subject, hosts)
    directory.mkdir(parents=True, exist_ok=True)
    directory.chmod(0o700)
    files = TlsFiles(directory / "ca.pem", directory / "cert.pem", directory / "key.pem")
    _write(files.key, key_pem(made.key), 0o600)
    _write(files.cert, certificate_pem(made.certificate), 0o644)
    _write(files.ca, certificate_pem(authority.certificate), 0o644)
    return files


def was_issued(authority: Authority, subject: Subject, certificate: Path) -> bool:
    """Whether the file has a certificate of this authority for `subject` that has not ended."""
    try:
        found = x509.load_pem_x509_certificate(certificate.read_bytes())
        found.verify_directly_issued_by(authority.certificate)
    except (OSError, ValueError, TypeError, InvalidSignature):
        return False
    return found.subject == _x509_name(subject) and found.not_valid_after_utc > datetime.datetime.now(datetime.UTC)


def _sign(
    authority: Authority,
    subject: Subject,
    key: ec.EllipticCurvePrivateKey,
    hosts: Iterable[str],
    lifetime: datetime.timedelta | None,
) -> x509.Certificate:
    builder = (
        _builder(_x509_name(subject), authority.certificate.subject, key.public_key(), lifetime)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(_purposes(subject.role)), critical=False)
        .add_extension(x509.SubjectAlternativeName(_alternative_names(subject.name, hosts)), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key()), critical=False)
    )
    return builder.sign(authority.key, hashes.SHA256())


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public: ec.EllipticCurvePublicKey,
    lifetime: datetime.timedelta | None = None,
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _BACKDATE)
        .not_valid_after(now + (lifetime or datetime.timedelta(days=_CERTIFICATE_DAYS)))
    )


def _x509_name(subject: Subject) -> x509.Name:
    attributes = [
        x509.NameAttribute(NameOID.COMMON_NAME, subject.name),
        x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, subject.role),
    ]
    if subject.zone is not None:
        attributes.append(x509.NameAttribute(NameOID.ORGANIZATION_NAME, check_name(subject.zone, "zone")))
    if subject.incarnation > 1:
        attributes.append(x509.NameAttribute(NameOID.SERIAL_NUMBER, str(subject.incarnation)))
    return x509.Name(attributes)


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _purposes(role: str) -> list[x509.ObjectIdentifier]:
    """Peers, observers and gateways are servers and clients, all others only clients."""
    client = [ExtendedKeyUsageOID.CLIENT_AUTH]
    return [ExtendedKeyUsageOID.SERVER_AUTH, *client] if role in ("peer", "observer", "gateway") else client


def _alternative_names(name: str, hosts: Iterable[str]) -> list[x509.GeneralName]:
    return [_general_name(host) for host in dict.fromkeys([name, *hosts])]


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """The key as a PEM file has it."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def certificate_pem(certificate: x509.Certificate) -> bytes:
    """The certificate as a PEM file has it."""
    return certificate.public_bytes(serialization.Encoding.PEM)


def _write(path: Path, data: bytes, mode: int) -> None:
    """Create the file with its final mode, so that a key is never readable by others."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(descriptor)


def subject_of(peercert: Mapping[str, Any] | None) -> Subject | None:
    """The subject of a certificate from `getpeercert()`; None without a certificate, a name or a known role."""
    if not peercert:
        return None
    fields = {key: value for part in peercert.get("subject", ()) for key, value in part}
    name, role = fields.get("commonName"), fields.get("organizationalUnitName")
    if name is None or role not in ROLES:
        return None
    incarnation = fields.get("serialNumber", "1")
    return Subject(name, role, fields.get("organizationName"), int(incarnation) if incarnation.isdecimal() else 0)


def problem_of(certificate: Path) -> str | None:
    """Why a process with this certificate can't connect, now or soon; None: all is well."""
    try:
        read = x509.load_pem_x509_certificate(certificate.read_bytes())
    except OSError as error:
        return f"the certificate can't be read: {cause_of(error)}"
    except ValueError:
        return f"{certificate} is not a certificate in PEM format"
    now = datetime.datetime.now(datetime.UTC)
    begin, end = read.not_valid_before_utc, read.not_valid_after_utc
    clock = f"this machine's clock says {now.date()}"
    if now < begin:
        return f"the certificate {certificate} is valid from {begin.date()} on: {clock}"
    if now > end:
        return f"the certificate {certificate} has expired on {end.date()}: {clock}"
    if now > end - _EXPIRY_WARNING:
        return f"the certificate {certificate} expires on {end.date()}: replace it and restart this process before"
    return None


class PemFiles(Protocol):
    """A configuration's names of the authority's certificate, the own one, and its key."""

    @property
    def ca(self) -> Path: ...
    @property
    def cert(self) -> Path: ...
    @property
    def key(self) -> Path: ...


class _ExplainedRefusal(ssl.SSLObject):
    """The server's end of a connection. If the handshake fails, both ends can say why: this one logs it, and the alert
    is sent. asyncio would close the connection before that."""

    _refusal: tuple[object, ...] | None = None  # not the error itself: its traceback would keep this object alive

    def do_handshake(self) -> None:
        if self._refusal is not None:
            raise ssl.SSLError(*self._refusal)
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError, ssl.SSLEOFError):
            raise
        except ssl.SSLError as refusal:
            logger.warning("a connection was refused: %s", cause_of(refusal))
            self._refusal = refusal.args
            # As if the handshake were not over yet: asyncio sends what is waiting, and the other end closes.
            raise ssl.SSLWantReadError from None


def server_context(tls: PemFiles) -> ssl.SSLContext:
    """For listeners. The handshake fails for clients without a certificate of the cluster's authority."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.sslobject_class = _ExplainedRefusal
    return _prepared(context, tls)


def client_context(tls: PemFiles) -> ssl.SSLContext:
    """For dialling. The caller checks the name in the certificate of the other end; host names are not checked."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    return _prepared(context, tls)


def _prepared(context: ssl.SSLContext, tls: PemFiles) -> ssl.SSLContext:
    """Raises ConfigError with the name of a file that can't be used: OpenSSL's errors don't have it."""
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    # Every implementation of TLS 1.3 has this group. Others take up to ten times as long, whoever asks for them.
    context.set_ecdh_curve("prime256v1")
    for file in (tls.ca, tls.cert, tls.key):
        try:
            file.read_bytes()
        except OSError as error:
            raise ConfigError(f"a certificate can't be read: {cause_of(error)}") from None
    try:
        context.load_verify_locations(cafile=str(tls.ca))
    except ssl.SSLError:
        raise ConfigError(f"{tls.ca} has no certificate in PEM format: copy the cluster's ca.pem again") from None
    try:
        context.load_cert_chain(str(tls.cert), str(tls.key), password="")
    except (ssl.SSLError, ValueError):
        raise ConfigError(
            f"{tls.cert} and {tls.key} are not a certificate and its key in PEM format: copy both files again"
        ) from None
    return context


class _RegistryOnly(ssl.SSLObject):
    """The handshake fails unless the other end is a registry peer, so that no request is sent to another server."""

    roles: tuple[str, ...] = ("peer", "observer")

    def do_handshake(self) -> None:
        super().do_handshake()
        subject = subject_of(self.getpeercert())
        if subject is None or subject.role not in self.roles:
            raise ssl.SSLCertVerificationError(f"the other end is {subject}, not a registry peer")


class _VoterOnly(_RegistryOnly):
    roles = ("peer",)


def api_client_context(tls: PemFiles, *, observers: bool = True) -> ssl.SSLContext:
    """For HTTP clients of the registry: the other end must be a voter or observer of the cluster.

    Without `observers` it must be a voter. A peer that forwards requests names their users, and sends this only to
    voters.
    """
    context = client_context(tls)
    context.sslobject_class = _RegistryOnly if observers else _VoterOnly
    return context
