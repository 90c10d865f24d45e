"""What a TLS connection checks beyond OpenSSL: the origin of a renewed certificate, the role, and revocation."""

from __future__ import annotations

import datetime
import functools
import logging
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from cryptography import x509

from raftreg.credentials import lineage
from raftreg.service.causes import cause_of

logger = logging.getLogger(__name__)

ROLES = ("peer", "observer", "gateway", "client", "operator", "joiner")
# More than a cluster has certificates in use.
_ORIGINS_MAX = 16_384


@dataclass(frozen=True, slots=True)
class Subject:
    """The process that a certificate names. `zone` is set for gateways only; `incarnation`, for peers: see
    `raftreg.raft.membership`."""

    name: str
    role: str
    zone: str | None = None
    incarnation: int = 1

    @property
    def key(self) -> str:
        """Tells callers apart where they share places or memory."""
        return f"{self.role} {self.name}"


def subject_of(peercert: Mapping[str, Any] | None) -> Subject | None:
    """The subject of a certificate from `getpeercert()`; None without a certificate, a name or a known role."""
    if not peercert:
        return None
    fields = {key: value for part in peercert.get("subject", ()) for key, value in part}
    name = fields.get("commonName")
    role = fields.get("organizationalUnitName")
    if name is None or role not in ROLES:
        return None
    incarnation = fields.get("serialNumber", "1")
    return Subject(name, role, fields.get("organizationName"), int(incarnation) if incarnation.isdecimal() else 0)


class Refused(ssl.SSLCertVerificationError):
    """The certificate of the other end is refused here."""

    def __str__(self) -> str:
        return str(self.args[0])


class Checked(ssl.SSLObject):
    """One end of a connection. After the handshake, `subject`, `origin` and `issued_us` describe the other end.

    Once `refusal` is set, no byte passes in either direction, and the connection ends with its next use.
    `is_revoked` marks one that stays open so that its caller can be told.
    """

    roles: tuple[str, ...] | None = None
    _vet: Callable[[Checked], None] | None = None
    refusal: str | None = None
    is_revoked = False
    subject: Subject | None = None
    origin: x509.Certificate
    issued_us: int

    def on_handshake(self, vet: Callable[[Checked], None]) -> None:
        """Call `vet` when the other end is known, before any byte is passed on. It may set `refusal`."""
        self._vet = vet

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except ssl.SSLCertVerificationError as error:
            if not self.server_side and (dates := self._wrong_dates()):
                raise Refused(f"{cause_of(error)}, and {dates}") from None
            raise
        self.subject = subject = subject_of(self.getpeercert())
        self.origin, self.issued_us = _verified_origin(self)
        if self.roles is not None and (subject is None or subject.role not in self.roles):
            raise Refused(f"the other end is {subject}, not a registry peer")
        # The alternative names that OpenSSL has compared are those that the signer of a renewal chose.
        if self.context.check_hostname and (subject is None or subject.name != self.server_hostname):
            raise Refused(f"the other end is {subject}, not {self.server_hostname}")
        if self._vet is not None:
            self._vet(self)
        if self.refusal is not None:
            raise Refused(self.refusal)

    def _wrong_dates(self) -> str | None:
        """Whose certificate has ended or not begun. OpenSSL keeps a refused certificate for clients only."""
        with suppress(AttributeError, TypeError, ValueError, IndexError):
            # Python has a public method for this from 3.13 on.
            pem = self._sslobj.get_unverified_chain()[0].public_bytes()  # type: ignore[attr-defined]
            refused, now = x509.load_pem_x509_certificate(pem.encode()), datetime.datetime.now(datetime.UTC)
            name = refused.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value
            if now > refused.not_valid_after_utc:
                return f"the certificate of {name!s:.63} ended on {refused.not_valid_after_utc.date()}"
            if now < refused.not_valid_before_utc:
                return f"the certificate of {name!s:.63} begins on {refused.not_valid_before_utc.date()}"
        return None

    def read(self, len: int = 1024, buffer: Any = None) -> Any:
        if self.refusal is not None:
            raise Refused(self.refusal)
        return super().read(len, buffer)

    def write(self, data: Any) -> int:
        if self.refusal is not None:
            raise Refused(self.refusal)
        return super().write(data)


class Accepted(Checked):
    """The server's end of a connection. If the handshake fails, both ends can say why: this one logs it, and the alert
    is sent. asyncio would close the connection before that."""

    _failure: tuple[object, ...] | None = None  # not the error itself: its traceback would keep this object alive

    def do_handshake(self) -> None:
        if self._failure is not None:
            raise ssl.SSLError(*self._failure)
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError, ssl.SSLEOFError):
            raise
        except ssl.SSLError as failure:
            logger.warning("a connection was refused: %s", cause_of(failure))
            if isinstance(failure, Refused):  # OpenSSL has no alert for it
                raise
            self._failure = failure.args
            # As if the handshake were not over yet: asyncio sends what is waiting, and the other end closes.
            raise ssl.SSLWantReadError from None


class ToRegistry(Checked):
    """The handshake fails unless the other end is a registry peer, so that no request is sent to another server."""

    roles: tuple[str, ...] = ("peer", "observer")


class ToVoter(Checked):
    """The handshake fails unless the other end is a voter."""

    roles = ("peer",)


class CheckedSocket(ssl.SSLSocket):
    """A blocking connection, which checks the origin too."""

    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        _verified_origin(self)


def _verified_origin(connection: ssl.SSLObject | ssl.SSLSocket) -> tuple[x509.Certificate, int]:
    authorities = tuple(connection.context.get_ca_certs(binary_form=True))
    try:
        return _origin(connection.getpeercert(binary_form=True) or b"", authorities)
    except (ValueError, x509.InvalidVersion):
        raise Refused(
            f"the certificate of {subject_of(connection.getpeercert())} is forged: a voter has signed it, and the "
            "authority has issued none with this name and key"
        ) from None


@functools.lru_cache(maxsize=_ORIGINS_MAX)
def _origin(certificate: bytes, authorities: tuple[bytes, ...]) -> tuple[x509.Certificate, int]:
    load = x509.load_der_x509_certificate
    origin = lineage.origin_of(load(certificate), [load(authority) for authority in authorities])
    return origin, lineage.issued_us(origin)
