"""Generates a certificate for the Images API, for operators who have none of their own.

Each certificate has its own certificate authority (CA), whose key signs once and is never stored. So a client that
trusts the CA trusts exactly the names in that certificate, and a stolen gateway can pose as nothing else. The price is
that clients need a new CA after a renewal, so the certificate is valid for long. A self-signed certificate would not
do: some trust stores ignore it, and others let it sign further certificates.
"""

import datetime
import ipaddress
import secrets
from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftreg.credentials.certificates import certificate_pem, general_name, key_pem
from raftreg.service.known_time import known_time
from zonegw.config.addresses import CA_FILE

CERTIFICATE_FILE = "images.pem"
LIFETIME = datetime.timedelta(days=10 * 365)
# The clocks of clients may be behind.
_BACKDATE = datetime.timedelta(days=1)
_GENERATED = x509.NameAttribute(NameOID.ORGANIZATION_NAME, "zonegw")


def create(hosts: Iterable[str]) -> dict[str, bytes]:
    """Generate a certificate for these host names and IP addresses, and return the content of its files by name.

    `CA_FILE` is for clients. `CERTIFICATE_FILE` has the certificate and its key, so that one rename replaces both.
    """
    ca_key = ec.generate_private_key(ec.SECP256R1())
    key = ec.generate_private_key(ec.SECP256R1())
    # Clients look up a CA by its name, and one file may hold those of several zones.
    issuer = _name(f"Images API CA {secrets.token_hex(8)}")
    ca = _builder(issuer, issuer, ca_key.public_key(), is_ca=True)
    names = [general_name(host) for host in dict.fromkeys(map(normal_form, hosts))]
    certificate = (
        _builder(_name("Images API"), issuer, key.public_key(), is_ca=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
    )
    return {
        CA_FILE: certificate_pem(ca.sign(ca_key, hashes.SHA256())),
        CERTIFICATE_FILE: certificate_pem(certificate.sign(ca_key, hashes.SHA256())) + key_pem(key),
    }


def _name(common_name: str) -> x509.Name:
    return x509.Name([_GENERATED, x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _builder(
    subject: x509.Name, issuer: x509.Name, public: ec.EllipticCurvePublicKey, *, is_ca: bool
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(known_time.now() - _BACKDATE)
        .not_valid_after(known_time.now() + LIFETIME)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def normal_form(host: str) -> str:
    """Return a host name or IP address as a certificate has it: without capitals, a final dot, or an IPv6 scope."""
    try:
        return str(ipaddress.ip_address(host.partition("%")[0]))
    except ValueError:
        return host.lower().removesuffix(".").encode("idna").decode()


def is_wildcard(host: str) -> bool:
    """Return whether `host` stands for all addresses of a machine, so that no client connects to it."""
    return normal_form(host) in ("0.0.0.0", "::")


def is_generated(certificate: x509.Certificate) -> bool:
    return _GENERATED in list(certificate.issuer)


def generated_names(file: Path) -> list[str] | None:
    """Return the names and addresses of the certificate in `file`, or None unless it is one that `create` made."""
    try:
        certificate = x509.load_pem_x509_certificate(file.read_bytes())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (OSError, ValueError, x509.InvalidVersion, x509.ExtensionNotFound):
        return None
    return [str(name.value) for name in names] if is_generated(certificate) else None
