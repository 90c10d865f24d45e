"""The cluster's certificate authority, its certificates, and the TLS contexts that use them.

The identity of a process is in the subject of its certificate, never in an address: CN = name, OU = role (peer,
observer, gateway, client, operator, joiner) with a client's access (`raftreg.model.access`), O = zone for gateways. So
links may run through proxies, and addresses may change. Only certificates of this authority are accepted, so TLS
contexts do not check host names; the dialling side checks name or role. A process that runs for long gets its contexts
from `raftreg.credentials.holder`.
"""

from __future__ import annotations

import datetime
import ipaddress
import os
import re
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftreg.config import ConfigError, TlsFiles
from raftreg.credentials import handshake, lineage
from raftreg.credentials.expiry import NOTICE_S
from raftreg.credentials.handshake import ROLES as ROLES
from raftreg.credentials.handshake import Subject as Subject
from raftreg.credentials.handshake import subject_of as subject_of
from raftreg.service.causes import cause_of_unreadable, describe_today
from raftreg.service.known_time import known_time

_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,61}[A-Za-z0-9])?", re.ASCII)
# The lifetime for peers, observers and gateways, which renew after a third of it (`raftreg.credentials.renewal`).
_CERTIFICATE_DAYS = 3 * 365
# The lifetime of certificates that no running process renews.
_UNATTENDED_DAYS = 10 * 365
# The authority outlasts any installation, because an extended certificate must be copied to every machine by hand.
_AUTHORITY_DAYS = 30 * 365
_SERVERS = ("peer", "observer", "gateway")
# The clocks of new machines may be wrong; a certificate must not begin in their future.
_BACKDATE = datetime.timedelta(days=1)
# The names of a subject's fields in the result of `getpeercert()`.
_FIELDS = {
    NameOID.COMMON_NAME: "commonName",
    NameOID.ORGANIZATIONAL_UNIT_NAME: "organizationalUnitName",
    NameOID.ORGANIZATION_NAME: "organizationName",
    NameOID.SERIAL_NUMBER: "serialNumber",
}


@dataclass(frozen=True)
class Authority:
    """A signing certificate with its private key: the cluster's certificate authority, or a voter that signs renewals.

    The key of the cluster's authority stays on the machine of `raftreg init`; no peer needs it.
    """

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def check_name(name: str, what: str = "name") -> str:
    """Return `name` if it is valid in certificates, file names and TOML keys. Raises ValueError."""
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{what} {name!r}: use up to 63 letters, digits, dots, dashes and underscores, "
            "and begin and end with a letter or digit"
        )
    return name


def create_authority(cluster_id: str) -> Authority:
    """Create a self-signed certificate authority that is named after the cluster."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"raftreg {cluster_id}"[:64])])
    return Authority(_self_signed(subject, key), key)


def extend_authority(authority: Authority) -> x509.Certificate:
    """Return the authority's certificate with a later expiry. Name and key stay, so issued certificates remain
    valid.
    """
    return _self_signed(authority.certificate.subject, authority.key, authority.certificate.not_valid_before_utc)


def _self_signed(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, begin: datetime.datetime | None = None
) -> x509.Certificate:
    builder = _builder(subject, subject, key.public_key(), _from_now(datetime.timedelta(days=_AUTHORITY_DAYS)), begin)
    return _with_ca_extensions(builder, key.public_key(), path_length=1).sign(key, hashes.SHA256())


def _with_ca_extensions(
    builder: x509.CertificateBuilder, public: ec.EllipticCurvePublicKey, *, path_length: int
) -> x509.CertificateBuilder:
    return (
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def save_authority(authority: Authority, directory: Path) -> None:
    """Write ca.pem and ca.key (0600). Raises FileExistsError: an authority is never overwritten."""
    _write(directory / "ca.key", key_pem(authority.key), 0o600)
    _write(directory / "ca.pem", certificate_pem(authority.certificate), 0o644)


def load_authority(directory: Path) -> Authority:
    """Read the certificate authority from ca.pem and ca.key. Raises ConfigError if they are unreadable or don't
    match.
    """
    files = directory / "ca.pem", directory / "ca.key"
    try:
        certificate = x509.load_pem_x509_certificate(files[0].read_bytes())
        key = serialization.load_pem_private_key(files[1].read_bytes(), password=None)
    except OSError as error:
        raise ConfigError(f"the certificate authority can't be read: {cause_of_unreadable(error)}") from None
    except (ValueError, TypeError):
        raise ConfigError(f"{files[0]} and {files[1]} are not PEM files of `raftreg init`: copy them again") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
        raise ConfigError(f"{files[1]} is not the key of {files[0]}")
    return Authority(certificate, key)


@dataclass(frozen=True)
class Credentials:
    """A certificate and its private key. A voter also has an `issuing` certificate for signing renewals, if the
    authority allows renewals.
    """

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey
    issuing: x509.Certificate | None = None

    @property
    def pem(self) -> bytes:
        """The content of cert.pem: the certificate, followed by the issuing certificate if there is one."""
        return b"".join(certificate_pem(part) for part in (self.certificate, self.issuing) if part is not None)


def create_credentials(
    authority: Authority,
    subject: Subject,
    hosts: Iterable[str] = (),
    *,
    lifetime: datetime.timedelta | None = None,
) -> Credentials:
    """Create a key and a certificate for `subject` in memory, with `hosts` as subject alternative names.

    Raises ValueError for an invalid name or role.
    """
    check_name(subject.name)
    if subject.role not in ROLES:
        raise ValueError(f"role {subject.role!r} is not one of {', '.join(ROLES)}")
    if (subject.role == "gateway") != (subject.zone is not None):
        raise ValueError("only the certificate of a gateway has a zone, and it must have one")
    key = ec.generate_private_key(ec.SECP256R1())
    if not lineage.signs_certificates(authority.certificate, through_voters=True):  # nothing will renew it
        return Credentials(_sign(authority, subject, key, hosts, lifetime or lifetime_of("client")), key)
    issuing = _issuing_certificate(authority, subject.name, key) if subject.role == "peer" else None
    return Credentials(_sign(authority, subject, key, hosts, lifetime or lifetime_of(subject.role)), key, issuing)


def issue(authority: Authority, subject: Subject, directory: Path, hosts: Iterable[str] = ()) -> TlsFiles:
    """Issue a key and a certificate for `subject`, and write ca.pem, cert.pem and key.pem (0600) to `directory`.

    `hosts` (names or addresses) become subject alternative names, for clients that check them. Raises ValueError for an
    invalid name or role, FileExistsError when a file exists.
    """
    credentials = create_credentials(authority, subject, hosts)
    directory.mkdir(parents=True, exist_ok=True)
    directory.chmod(0o700)
    files = TlsFiles(directory / "ca.pem", directory / "cert.pem", directory / "key.pem")
    _write(files.key, key_pem(credentials.key), 0o600)
    _write(files.cert, credentials.pem, 0o644)
    _write(files.ca, certificate_pem(authority.certificate), 0o644)
    return files


def was_issued(authority: Authority, subject: Subject, certificate: Path) -> bool:
    """Return whether the file holds a certificate of this authority for `subject`, or a renewal of one.

    That of a peer, observer or gateway may have expired: its process may be using a renewal that it keeps elsewhere.
    """
    try:
        parsed = x509.load_pem_x509_certificate(certificate.read_bytes())
        lineage.origin_of(parsed, [authority.certificate])
    except (OSError, ValueError):
        return False
    has_expired = parsed.not_valid_after_utc <= known_time.now()
    return parsed.subject == _x509_name(subject) and (subject.role in _SERVERS or not has_expired)


def is_valid_now(certificate: x509.Certificate) -> bool:
    """Return whether this machine's clock is within the certificate's period of validity."""
    return certificate.not_valid_before_utc <= known_time.now() <= certificate.not_valid_after_utc


def lifetime_of(role: str) -> datetime.timedelta:
    """Return the normal lifetime of a certificate of this role, from its issue or renewal.

    A renewal ends no later than its issuer. An authority that allows no renewals gives all roles a client's lifetime.
    """
    return datetime.timedelta(days=_CERTIFICATE_DAYS if role in _SERVERS else _UNATTENDED_DAYS)


def _sign(
    authority: Authority,
    subject: Subject,
    key: ec.EllipticCurvePrivateKey,
    hosts: Iterable[str],
    lifetime: datetime.timedelta,
) -> x509.Certificate:
    names = [*map(general_name, dict.fromkeys([subject.name, *hosts])), lineage.issued_name(known_time.now_us())]
    builder = (
        _builder(_x509_name(subject), authority.certificate.subject, key.public_key(), _from_now(lifetime))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(_purposes(subject.role)), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    return _signed_by(authority, builder)


def _issuing_certificate(authority: Authority, name: str, key: ec.EllipticCurvePrivateKey) -> x509.Certificate:
    """Create the intermediate certificate with which a peer signs renewals. It has the peer's key, and no role."""
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"renewals by {name}"[:64])])
    root = authority.certificate
    builder = _builder(subject, root.subject, key.public_key(), root.not_valid_after_utc, root.not_valid_before_utc)
    return _signed_by(authority, _with_ca_extensions(builder, key.public_key(), path_length=0))


def _signed_by(authority: Authority, builder: x509.CertificateBuilder) -> x509.Certificate:
    signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    return builder.add_extension(signer, critical=False).sign(authority.key, hashes.SHA256())


def _from_now(time: datetime.timedelta) -> datetime.datetime:
    return known_time.now() + time


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public: ec.EllipticCurvePublicKey,
    end: datetime.datetime,
    begin: datetime.datetime | None = None,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin or _from_now(-_BACKDATE))
        .not_valid_after(end)
    )


def _x509_name(subject: Subject) -> x509.Name:
    attributes = [
        x509.NameAttribute(NameOID.COMMON_NAME, subject.name),
        x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, subject.full_role),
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
    """Return a role's extended key usages: TLS client for all, and TLS server for peers, observers and gateways."""
    client = [ExtendedKeyUsageOID.CLIENT_AUTH]
    return [ExtendedKeyUsageOID.SERVER_AUTH, *client] if role in _SERVERS else client


def general_name(host: str) -> x509.GeneralName:
    """Convert a host name or IP address to a subject alternative name."""
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Encode the private key as unencrypted PEM."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def certificate_pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _write(path: Path, data: bytes, mode: int) -> None:
    """Write and sync a new file. It is created with its final mode, so that a key is never readable by others."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(descriptor)


def subject_in(certificate: x509.Certificate) -> Subject:
    """Return the identity in a certificate's subject. Its role is empty if the subject lacks a name or a known role."""
    fields = [[(_FIELDS[part.oid], part.value)] for part in certificate.subject if part.oid in _FIELDS]
    return subject_of({"subject": fields}) or Subject(certificate.subject.rfc4514_string(), "")


def validity_problem(certificate: x509.Certificate, file: Path) -> str | None:
    """Return a message if the certificate from `file` is not yet valid, has expired or expires soon; otherwise None."""
    now = known_time.now()
    begin = certificate.not_valid_before_utc
    end = certificate.not_valid_after_utc
    clock = describe_today()
    if now < begin:
        return f"the certificate {file} is valid from {begin.date()} on: {clock}"
    if now > end:
        return f"the certificate {file} has expired on {end.date()}: {clock}"
    if now > end - datetime.timedelta(seconds=NOTICE_S):
        return f"the certificate {file} expires on {end.date()}: replace it before then"
    return None


class PemFiles(Protocol):
    """The paths of a process's TLS files: the authority's certificate, its own certificate, and its private key."""

    @property
    def ca(self) -> Path: ...
    @property
    def cert(self) -> Path: ...
    @property
    def key(self) -> Path: ...


def server_context(tls: PemFiles) -> ssl.SSLContext:
    """Return a TLS context for listeners, which accepts only clients with a certificate of the cluster's authority."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.sslobject_class = handshake.ServerConnection
    context.num_tickets = 1  # each takes a sixth of a handshake's CPU time, and a resumed session gets a new ticket
    return _configure(context, tls)


def client_context(tls: PemFiles) -> ssl.SSLContext:
    """Return a TLS context for outgoing connections. It checks no host names, so the caller must check the subject."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.sslobject_class = handshake.CheckedConnection
    return _configure(context, tls)


def _configure(context: ssl.SSLContext, tls: PemFiles) -> ssl.SSLContext:
    """Configure a context for mutual TLS 1.3, load the certificates and the key into it, and return it.

    Raises ConfigError with the name of an unusable file, which OpenSSL's own errors lack.
    """
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.sslsocket_class = handshake.CheckedSocket
    # Every implementation of TLS 1.3 has this group. Others take up to ten times as long, and any client could request
    # them.
    context.set_ecdh_curve("prime256v1")
    for file in (tls.ca, tls.cert, tls.key):
        try:
            file.read_bytes()
        except OSError as error:
            raise ConfigError(f"a certificate or key can't be read: {cause_of_unreadable(error)}") from None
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


def api_client_context(tls: PemFiles, *, observers: bool = True) -> ssl.SSLContext:
    """Return a TLS context for HTTP clients of the registry, which accepts only a voter or observer as the server.

    With `observers=False` the server must be a voter. Forwarded requests need that, since they carry their users'
    identities.
    """
    context = client_context(tls)
    context.sslobject_class = handshake.RegistryConnection if observers else handshake.VoterConnection
    return context
