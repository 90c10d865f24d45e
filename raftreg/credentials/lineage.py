"""What ties a renewed certificate to the one that the authority issued, its *origin*.

The authority's key is offline, so voters sign renewals, each with an issuing certificate of its own. OpenSSL would
accept whatever such a voter signs. Therefore a renewed certificate contains its origin, and is accepted only with the
subject and the key of that. So a voter can move the end of a certificate, but it can't make an identity.

Origin and time of issue are URIs among the alternative names. Prometheus can't read an extension whose object
identifier is made from a UUID.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Sequence

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding

_ISSUED = "urn:raftreg:issued:"
_ORIGIN = "urn:raftreg:origin:"
# A renewal has less than 2 KB. Processes remember those that they have seen, and a voter can sign any number of them.
_RENEWAL_BYTES_MAX = 8 << 10


def issued_name(time_us: int) -> x509.GeneralName:
    """The alternative name that says when the authority issued a certificate."""
    return x509.UniformResourceIdentifier(f"{_ISSUED}{time_us}")


def origin_name(origin: x509.Certificate) -> x509.GeneralName:
    """The alternative name that holds the origin of a renewed certificate."""
    return x509.UniformResourceIdentifier(
        _ORIGIN + base64.urlsafe_b64encode(origin.public_bytes(Encoding.DER)).decode()
    )


def issued_us(origin: x509.Certificate) -> int:
    """When the authority issued it, in microseconds since 1970; 0 if it does not say, so that every revocation of its
    name covers it."""
    text = _value(origin, _ISSUED)
    return int(text) if text.isdecimal() else 0


def origin_of(certificate: x509.Certificate, authorities: Sequence[x509.Certificate]) -> x509.Certificate:
    """The certificate itself if one of the authorities signed it, otherwise its origin. Raises ValueError if it has
    none with its subject and key. Dates are not checked, nor the signature of a renewal: OpenSSL does that."""
    if signer_of(certificate, authorities) is not None:
        return certificate
    try:
        origin = x509.load_der_x509_certificate(base64.urlsafe_b64decode(_value(certificate, _ORIGIN)))
        is_same = origin.subject.public_bytes() == certificate.subject.public_bytes()
        is_same = is_same and origin.public_key() == certificate.public_key()
        is_small = len(certificate.public_bytes(Encoding.DER)) <= _RENEWAL_BYTES_MAX
        if is_same and is_small and signer_of(origin, authorities) is not None:
            return origin
    except Exception:  # the parser has many kinds of errors, and a thief may have made these bytes
        pass
    raise ValueError("it is neither issued by this cluster's authority nor a renewal of such a certificate")


def signer_of(certificate: x509.Certificate, candidates: Iterable[x509.Certificate]) -> x509.Certificate | None:
    """The candidate whose key has signed the certificate."""
    for candidate in candidates:
        try:
            certificate.verify_directly_issued_by(candidate)
        except (ValueError, TypeError, InvalidSignature):
            continue
        return candidate
    return None


def signs_certificates(certificate: x509.Certificate, *, through_voters: bool = False) -> bool:
    """Whether it may sign certificates; with `through_voters`, also issuing certificates. The authorities of earlier
    releases may not."""
    try:
        constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
    except x509.ExtensionNotFound:
        return False
    return constraints.ca and not (through_voters and constraints.path_length == 0)


def alternative_names(certificate: x509.Certificate) -> list[x509.GeneralName]:
    """All of them, in their order."""
    try:
        return list(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return []


def _value(certificate: x509.Certificate, prefix: str) -> str:
    uris = (name.value for name in alternative_names(certificate) if isinstance(name, x509.UniformResourceIdentifier))
    return next((uri.removeprefix(prefix) for uri in uris if uri.startswith(prefix)), "")
