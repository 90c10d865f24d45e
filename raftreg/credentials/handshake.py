"""TLS connections that check more than OpenSSL does: the other end's role, its revocation, and that a renewed
certificate derives from one which the authority issued.
"""

from __future__ import annotations

import functools
import logging
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from cryptography import x509

from raftreg.credentials import lineage
from raftreg.credentials.validity import DatedConnection, OutsideValidity
from raftreg.model import access as client_access
from raftreg.model.access import Access
from raftreg.service.causes import cause_of
from raftreg.service.known_time import known_time

logger = logging.getLogger(__name__)

ROLES = ("peer", "observer", "gateway", "client", "operator", "joiner")
# The size of the cache of verified certificates: more than a cluster has in use.
_ORIGINS_MAX = 16_384


@dataclass(frozen=True, slots=True)
class Subject:
    """The identity that a certificate gives a process.

    `zone` is set only for gateways, and `access` only for clients. `incarnation` distinguishes peers that have used
    the same name; see `raftreg.raft.membership`.
    """

    name: str
    role: str
    zone: str | None = None
    incarnation: int = 1
    access: Access = field(default=frozenset(), repr=False)

    @staticmethod
    def of(name: str, full_role: str, zone: str | None = None, incarnation: int = 1) -> Subject | None:
        """Return the subject with this `full_role`, or None if the role is unknown."""
        if (access := client_access.from_role(full_role)) is not None:
            return Subject(name, "client", access=access)
        return Subject(name, full_role, zone, incarnation) if full_role in ROLES else None

    @property
    def full_role(self) -> str:
        """The role as the certificate has it, which for a client includes the access."""
        return client_access.to_role(self.access) if self.role == "client" else self.role

    @property
    def key(self) -> str:
        """The role and name as one string, which identifies the caller in per-caller limits, such as that of memory."""
        return f"{self.role} {self.name}"


def subject_of(peercert: Mapping[str, Any] | None) -> Subject | None:
    """Return the subject in a result of `getpeercert()`, or None if it lacks a certificate, a name or a known role."""
    if not peercert:
        return None
    fields = {key: value for part in peercert.get("subject", ()) for key, value in part}
    name = fields.get("commonName")
    role = fields.get("organizationalUnitName")
    if name is None or role is None:
        return None
    incarnation = fields.get("serialNumber", "1")
    return Subject.of(name, role, fields.get("organizationName"), int(incarnation) if incarnation.isdecimal() else 0)


class Refused(ssl.SSLCertVerificationError):
    """This process has rejected the certificate of the connection's other end."""

    def __str__(self) -> str:
        return str(self.args[0])


class CheckedConnection(DatedConnection):
    """A TLS connection that verifies the other end's identity in the cluster, and can be blocked after a revocation.

    After the handshake, `subject`, `certificate`, `origin` and `issued_us` describe the other end. Once `refusal` is
    set, no byte passes in either direction, and the connection ends with its next use. `is_revoked` marks a connection
    that stays open despite a revocation, so that the client can get an error response.
    """

    roles: tuple[str, ...] | None = None
    _vet: Callable[[CheckedConnection], None] | None = None
    refusal: str | None = None
    is_revoked = False
    subject: Subject | None = None
    certificate: x509.Certificate
    origin: x509.Certificate
    issued_us: int

    def on_handshake(self, vet: Callable[[CheckedConnection], None]) -> None:
        """Register `vet` to be called after the handshake, before any data pass. It may set `refusal`."""
        self._vet = vet

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except OutsideValidity as error:
            raise Refused(str(error)) from None
        except ssl.SSLCertVerificationError as error:
            if not self.server_side and (dates := self._wrong_dates()):
                raise Refused(f"{cause_of(error)}, and {dates}") from None
            raise
        self.subject = subject = subject_of(self.getpeercert())
        self.certificate, self.origin, self.issued_us = _verified_origin(self)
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
        """Return a message if the rejected certificate of the server has expired or is not yet valid; otherwise None.

        OpenSSL keeps a rejected certificate only on the client's side.
        """
        with suppress(AttributeError, TypeError, ValueError, IndexError):
            # Python has a public method for this from 3.13 on.
            pem = self._sslobj.get_unverified_chain()[0].public_bytes()  # type: ignore[attr-defined]
            refused = x509.load_pem_x509_certificate(pem.encode())
            now = known_time.now()
            name = refused.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value
            if now > refused.not_valid_after_utc:
                return f"the certificate of {name!s:.63} expired on {refused.not_valid_after_utc.date()}"
            if now < refused.not_valid_before_utc:
                return f"the certificate of {name!s:.63} is valid from {refused.not_valid_before_utc.date()}"
        return None

    def read(self, len: int = 1024, buffer: Any = None) -> Any:
        if self.refusal is not None:
            raise Refused(self.refusal)
        return super().read(len, buffer)

    def write(self, data: Any) -> int:
        if self.refusal is not None:
            raise Refused(self.refusal)
        return super().write(data)


class ServerConnection(CheckedConnection):
    """The server's end of a TLS connection, which lets both ends report why a handshake has failed.

    It logs the cause and sends the TLS alert. By itself, asyncio would close the connection before the alert is sent.
    """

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


class RegistryConnection(CheckedConnection):
    """A client's TLS connection that accepts only a registry peer, so that no request is sent to another server."""

    roles: tuple[str, ...] = ("peer", "observer")


class VoterConnection(CheckedConnection):
    """A client's TLS connection that accepts only a voter as the server."""

    roles = ("peer",)


class CheckedSocket(ssl.SSLSocket):
    """A blocking TLS socket that also verifies that a renewed certificate derives from one which the authority
    issued.
    """

    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        _verified_origin(self)


def _verified_origin(connection: ssl.SSLObject | ssl.SSLSocket) -> tuple[x509.Certificate, x509.Certificate, int]:
    authorities = tuple(connection.context.get_ca_certs(binary_form=True))
    try:
        return _origin(connection.getpeercert(binary_form=True) or b"", authorities)
    except (ValueError, x509.InvalidVersion):
        raise Refused(
            f"the certificate of {subject_of(connection.getpeercert())} is forged: a voter has signed it, and the "
            "authority has issued none with this name and key"
        ) from None


@functools.lru_cache(maxsize=_ORIGINS_MAX)
def _origin(certificate: bytes, authorities: tuple[bytes, ...]) -> tuple[x509.Certificate, x509.Certificate, int]:
    load = x509.load_der_x509_certificate
    presented = load(certificate)
    origin = lineage.origin_of(presented, [load(authority) for authority in authorities])
    return presented, origin, lineage.issued_us(origin)
