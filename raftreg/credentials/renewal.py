"""Renews certificates: a voter signs the same subject and key with a later expiry (`raftreg.credentials.lineage`).

The key stays, so nothing secret travels, and one rename of cert.pem completes a renewal.
"""

from __future__ import annotations

import contextlib
import ssl
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from raftreg.credentials import certificates, lineage
from raftreg.credentials.certificates import Authority, PemFiles
from raftreg.credentials.validity import DatedConnection, checking_dates_by_known_time
from raftreg.service.causes import cause_of
from raftreg.service.known_time import known_time

# A process renews after a third of the lifetime. So a zone can be partitioned for the other two thirds.
_REMAINING_WHEN_DUE = 2 / 3


def is_due(certificate: x509.Certificate, role: str, authority: x509.Certificate) -> bool:
    """Return whether a certificate is due for renewal: less than two thirds of its role's lifetime are left, and the
    authority's certificate expires later.
    """
    end = certificate.not_valid_after_utc
    remaining = end - known_time.now()
    return end < authority.not_valid_after_utc and remaining < certificates.lifetime_of(role) * _REMAINING_WHEN_DUE


def sign(issuer: Authority, origin: x509.Certificate, hosts: Iterable[str] = ()) -> bytes:
    """Sign a renewal of the certificate `origin`, with `hosts` as additional subject alternative names.

    Return the content of cert.pem: the renewed certificate, followed by the issuer's.
    """
    role = certificates.subject_in(origin).role
    end = known_time.now() + certificates.lifetime_of(role)
    builder = x509.CertificateBuilder(
        issuer.certificate.subject,
        origin.subject,
        origin.public_key(),
        x509.random_serial_number(),
        # It begins with its origin, so that a voter whose clock is ahead can't sign one that is not valid yet.
        origin.not_valid_before_utc,
        min(end, issuer.certificate.not_valid_after_utc),
        _extensions(issuer.certificate, origin, hosts),
    )
    renewed = builder.sign(issuer.key, hashes.SHA256())
    return certificates.certificate_pem(renewed) + certificates.certificate_pem(issuer.certificate)


def check(pem: bytes, own: x509.Certificate, authorities: Sequence[x509.Certificate]) -> None:
    """Raise ValueError unless `pem`, a voter's response, is a valid renewal of `own` with a later expiry.

    Without this check, a compromised voter could lock out every process that requests a renewal from it.
    """
    try:
        renewed, issuer = x509.load_pem_x509_certificates(pem)
        _ = renewed.extensions, renewed.signature_hash_algorithm, issuer.extensions  # they are parsed at first use
    except Exception:  # the parser has many kinds of errors
        raise ValueError("what was received is not a certificate followed by its issuer's") from None
    origin = lineage.origin_of(own, authorities)
    authority = lineage.signer_of(issuer, authorities)
    if authority is not None and not lineage.signs_certificates(authority, through_voters=True):
        raise ValueError(
            "this machine's ca.pem does not allow renewals: replace it by the ca.pem from `raftreg certificate extend`"
        )
    if not (
        authority is not None
        # OpenSSL would also read blocks that the parser has skipped.
        and pem == certificates.certificate_pem(renewed) + certificates.certificate_pem(issuer)
        and lineage.signs_certificates(issuer)
        and lineage.signer_of(renewed, [issuer]) is not None
        and isinstance(renewed.signature_hash_algorithm, hashes.SHA256)
        and lineage.origin_of(renewed, authorities) == origin
        and renewed.not_valid_before_utc == origin.not_valid_before_utc
        and renewed.not_valid_after_utc <= issuer.not_valid_after_utc
        and list(renewed.extensions) == _extensions(issuer, origin, ())
    ):
        raise ValueError("what was received is not a valid renewal of this certificate")
    if renewed.not_valid_after_utc <= own.not_valid_after_utc:
        raise ValueError(
            "the renewed certificate expires no later than the current one: "
            "compare the clocks of this machine and the registry, and check when the voter's issuing certificate ends"
        )


def check_handshake(pem: bytes, files: PemFiles, directory: Path | None = None) -> None:
    """Test a renewed certificate in an in-memory TLS handshake, and raise ValueError if that fails.

    OpenSSL refuses some encodings that the parser of `check` accepts. Raises OSError if `directory`, by default that of
    cert.pem, is not writable.
    """
    dialling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    listening = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    dialling.check_hostname = False
    dialling.verify_mode = ssl.CERT_NONE
    listening.verify_mode = ssl.CERT_REQUIRED
    listening.sslobject_class = DatedConnection
    with tempfile.NamedTemporaryFile(
        dir=directory or files.cert.resolve().parent, prefix=".trial-", buffering=0
    ) as file:
        file.write(pem)
        try:
            listening.load_verify_locations(files.ca)
            for context in (dialling, listening):
                context.load_cert_chain(file.name, files.key, password="")
            to_server = ssl.MemoryBIO()
            to_client = ssl.MemoryBIO()
            client = dialling.wrap_bio(to_client, to_server)
            with checking_dates_by_known_time(listening):
                server = listening.wrap_bio(to_server, to_client, server_side=True)
            for end in (client, server, client):
                with contextlib.suppress(ssl.SSLWantReadError):
                    end.do_handshake()
            server.do_handshake()
        except ssl.SSLError as error:
            raise ValueError(f"the renewed certificate is not usable for TLS: {cause_of(error)}") from None


def _extensions(
    issuer: x509.Certificate, origin: x509.Certificate, hosts: Iterable[str]
) -> list[x509.Extension[x509.ExtensionType]]:
    names = [*lineage.alternative_names(origin), *map(certificates.general_name, hosts), lineage.origin_name(origin)]
    replaced: list[x509.ExtensionType] = [
        x509.SubjectAlternativeName(dict.fromkeys(names)),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key()),  # type: ignore[arg-type]
    ]
    kept = [extension for extension in origin.extensions if extension.oid not in {value.oid for value in replaced}]
    return [*kept, *(x509.Extension(value.oid, False, value) for value in replaced)]
