"""Revocations: statements, signed by the authority, that a name's certificates issued up to some time are invalid.

A renewed certificate keeps the original's time of issue, so it is revoked with the original. The signature lets a
process accept a revocation from any source and never forget it: a compromised voter can neither forge nor withdraw one.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Sequence

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from raftreg.credentials.certificates import Authority

_ALGORITHM = ec.ECDSA(hashes.SHA256())


class Revocation(msgspec.Struct, frozen=True):
    """The authority's signed statement that the certificates of a role and name issued up to a time are invalid.

    `issued_until` is in microseconds since 1970, by the clock that also dates certificates.
    """

    role: str
    name: str
    issued_until: int
    signature: bytes

    @staticmethod
    def make(authority: Authority, role: str, name: str) -> Revocation:
        """Create and sign a revocation of all certificates of this role and name that exist now."""
        until = time.time_ns() // 1000
        return Revocation(role, name, until, authority.key.sign(_signed(role, name, until), _ALGORITHM))

    def is_signed_by(self, authorities: Sequence[x509.Certificate]) -> bool:
        for key in (authority.public_key() for authority in authorities):
            try:
                if isinstance(key, ec.EllipticCurvePublicKey):
                    key.verify(self.signature, _signed(self.role, self.name, self.issued_until), _ALGORITHM)
                    return True
            except InvalidSignature:
                continue
        return False

    def __str__(self) -> str:
        day = datetime.datetime.fromtimestamp(self.issued_until / 1e6, datetime.UTC).date()
        return f"the certificate of {self.role} {self.name} was revoked on {day}"


def _signed(role: str, name: str, issued_until: int) -> bytes:
    """Return the bytes that a revocation's signature covers. They differ from any certificate or other revocation."""
    return b"raftreg revocation " + msgspec.json.encode([role, name, issued_until])
