"""Links a renewed certificate to its *origin*: the original certificate that the authority issued.

The authority's key is offline, so voters sign renewals, each with an issuing certificate of its own. OpenSSL would
accept whatever such a voter signs. Therefore a renewed certificate contains its origin, and is accepted only with the
origin's subject and key. So a voter can extend a certificate, but it can't create an identity.

Origin and time of issue are stored as URIs among the subject alternative names. A custom extension would need an object
identifier made from a UUID, and Prometheus can't read such a certificate.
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
    """Return the subject alternative name that records when the authority issued a certificate."""
    return x509.UniformResourceIdentifier(f"{_ISSUED}{time_us}")


def origin_name(origin: x509.Certificate) -> x509.GeneralName:
    """Return the subject alternative name that embeds the original certificate in a renewed one."""
    return x509.UniformResourceIdentifier(
        _ORIGIN + base64.urlsafe_b64encode(origin.public_bytes(Encoding.DER)).decode()
    )


def issued_us(origin: x509.Certificate) -> int:
    """Return when the authority issued a certificate, in microseconds since 1970.

    The result is 0 if the certificate doesn't record that, so that every revocation of its name applies to it.
    """
    text = _value(origin, _ISSUED)
    return int(text) if text.isdecimal() else 0


def first_issued_us(certificate: x509.Certificate) -> int:
    """Return `issued_us` of a certificate or of the origin in a renewal, without verifying either."""
    origin = _value(certificate, _ORIGIN)
    return issued_us(x509.load_der_x509_certificate(base64.urlsafe_b64decode(origin)) if origin else certificate)


def origin_of(certificate: x509.Certificate, authorities: Sequence[x509.Certificate]) -> x509.Certificate:
    """Return the original certificate that one of the authorities issued: `certificate` itself, or the one embedded in
    it.

    Raises ValueError if there is no original with the same subject and key. Neither dates nor the signature of a
    renewal are checked: OpenSSL does that.
    """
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
    raise ValueError("the certificate is neither issued by this cluster's authority nor a renewal of one that is")


def signer_of(certificate: x509.Certificate, candidates: Iterable[x509.Certificate]) -> x509.Certificate | None:
    """Return the candidate whose key has signed the certificate, or None."""
    for candidate in candidates:
        try:
            certificate.verify_directly_issued_by(candidate)
        except (ValueError, TypeError, InvalidSignature):
            continue
        return candidate
    return None


def signs_certificates(certificate: x509.Certificate, *, through_voters: bool = False) -> bool:
    """Return whether this is a CA certificate; with `through_voters`, whether it also allows intermediate CAs.

    Voters need intermediates to sign renewals. An authority with a path length of 0 doesn't allow them.
    """
    try:
        constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
    except x509.ExtensionNotFound:
        return False
    return constraints.ca and not (through_voters and constraints.path_length == 0)


def alternative_names(certificate: x509.Certificate) -> list[x509.GeneralName]:
    """Return the certificate's subject alternative names, in their order."""
    try:
        return list(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return []


def _value(certificate: x509.Certificate, prefix: str) -> str:
    uris = (name.value for name in alternative_names(certificate) if isinstance(name, x509.UniformResourceIdentifier))
    return next((uri.removeprefix(prefix) for uri in uris if uri.startswith(prefix)), "")
