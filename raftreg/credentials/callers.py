"""Tracks which certificates of clients and operators are in use, and when they expire. Their programs have no status or
metrics.
"""

from __future__ import annotations

import time
import weakref
from dataclasses import dataclass, field
from typing import TypedDict

from raftreg.credentials.expiry import Expiry, Kind
from raftreg.credentials.handshake import CheckedConnection

REMEMBERED_S = 25 * 3600
"""How long a certificate is reported after its last connection. A nightly job's certificate is always reported."""
CERTIFICATES_MAX = 1024
"""The number of certificates that are tracked. Beyond it, those that expire last are left out."""
_KINDS: dict[str, Kind] = {"client": "client", "operator": "operator"}
_REMEDY = "run `raftreg certificate renew` where it is used; this warning ends a day after its last use"


class UsedCertificate(TypedDict):
    """A certificate with which a client or operator has connected."""

    name: str
    """The holder's name."""
    role: str
    """The role in the certificate, for a client with its access: `operator`, `client:ids,read` or `client` for all."""
    issued: int
    """When the authority issued the certificate, before any renewal, in microseconds since 1970."""
    expires: int
    """When the certificate expires, in microseconds since 1970."""


@dataclass
class _Seen:
    certificate: UsedCertificate
    expiry: Expiry
    connected_at: float = 0.0
    """The monotonic time of the last handshake."""
    connections: weakref.WeakSet[CheckedConnection] = field(default_factory=weakref.WeakSet)

    @property
    def is_in_use(self) -> bool:
        return time.monotonic() - self.connected_at < REMEMBERED_S or bool(self.connections)


class CallerCertificates:
    """The certificates with which clients and operators are connected to this process, or have connected recently.

    A renewal counts as another certificate, because a second machine may still use a copy of the earlier one.
    """

    def __init__(self) -> None:
        self._seen: dict[tuple[str, str, int, float], _Seen] = {}

    def record(self, connection: CheckedConnection) -> None:
        """Note the certificate of a new connection, if it belongs to a client or an operator."""
        subject = connection.subject
        if subject is None or subject.role not in _KINDS:
            return
        end_s = connection.certificate.not_valid_after_utc.timestamp()
        key = (subject.role, subject.name, connection.issued_us, end_s)
        if key not in self._seen:
            name = f"the certificate of {subject.key}"
            used = UsedCertificate(
                name=subject.name, role=subject.full_role, issued=connection.issued_us, expires=int(end_s * 1e6)
            )
            self._seen[key] = _Seen(used, Expiry.of(_KINDS[subject.role], connection.certificate, name, _REMEDY))
        seen = self._seen[key]
        seen.connected_at = time.monotonic()
        seen.connections.add(connection)
        if len(self._seen) > CERTIFICATES_MAX:
            self._forget_unused()
        if len(self._seen) > CERTIFICATES_MAX:
            del self._seen[max(self._seen, key=lambda other: self._seen[other].expiry.end_s)]

    def expiries(self) -> list[Expiry]:
        """Return the expiry of each certificate that is in use."""
        self._forget_unused()
        return [seen.expiry for seen in self._seen.values()]

    def in_use(self) -> list[UsedCertificate]:
        self._forget_unused()
        return [seen.certificate for seen in self._seen.values()]

    def _forget_unused(self) -> None:
        self._seen = {key: seen for key, seen in self._seen.items() if seen.is_in_use}
