"""Revocations: statements, signed by the authority, that a name's certificates issued up to some time are invalid.

A renewed certificate keeps the original's time of issue, so it is revoked with the original. The signature lets a
process accept a revocation from any source and never forget it: a compromised voter can neither forge nor withdraw one.

A revocation is permanent. The expiry of a certificate doesn't end the need for it, because the key of any voter, past
or present, can renew an expired certificate for as long as the authority lasts.
"""

from __future__ import annotations

import datetime
import hashlib
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from raftreg.credentials.certificates import Authority, Subject
from raftreg.model import access

_ALGORITHM = ec.ECDSA(hashes.SHA256())
BUCKETS = 256
"""The number of buckets of a `RevocationList`. It is part of the API, and of the format of a gateway's database."""
SERVER_ROLES = ("peer", "observer")
"""The roles of the certificates that serve the registry's API."""


class Revocation(msgspec.Struct, frozen=True):
    """The authority's signed statement that the certificates of a role and name issued up to a time are invalid.

    With a role such as `client:write`, they lose only that access. `issued_until` is in microseconds since 1970, by
    the clock that also dates certificates.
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
        role, _, kind = self.role.partition(":")
        revoked = f"the access `{kind}`" if kind else "the certificate"
        return f"{revoked} of {role} {self.name} was revoked on {day}"


class RevocationList:
    """A set of revocations, at most one for each role and name, that two processes can compare without sending it.

    A hash of role and name assigns each revocation to a *bucket*. The list and each bucket have a digest, so only the
    buckets that differ need to be sent. Signatures are neither verified nor part of a digest.
    """

    def __init__(self, revocations: Iterable[Revocation] = ()) -> None:
        self._by_name: dict[tuple[str, str], Revocation] = {}
        self._buckets: list[set[tuple[str, str]]] = [set() for _ in range(BUCKETS)]
        self._servers: set[tuple[str, str]] = set()
        self._digests = [0] * BUCKETS
        self._digest = 0
        for revocation in revocations:
            self.put(revocation)

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[Revocation]:
        """Yield the revocations, ordered by role and name."""
        return (self._by_name[key] for key in sorted(self._by_name))

    def get(self, role: str, name: str) -> Revocation | None:
        return self._by_name.get((role, name))

    def applying_to(self, role: str, name: str, issued_us: int) -> Revocation | None:
        """Return the revocation that applies to a certificate which the authority issued at `issued_us`, or None."""
        latest = self._by_name.get((role, name))
        return latest if latest is not None and issued_us <= latest.issued_until else None

    def narrowed(self, subject: Subject, issued_us: int) -> Subject:
        """Return the subject of a certificate that was issued at `issued_us`, without the access that is revoked."""
        revoked = [kind for kind in subject.access if self.applying_to(access.ROLES[kind], subject.name, issued_us)]
        return replace(subject, access=subject.access.difference(revoked)) if revoked else subject

    def covers(self, revocation: Revocation) -> bool:
        """Return whether the list revokes every certificate that `revocation` does."""
        listed = self.get(revocation.role, revocation.name)
        return listed is not None and listed.issued_until >= revocation.issued_until

    def put(self, revocation: Revocation) -> None:
        """Add a revocation. It replaces any other of its role and name."""
        key = (revocation.role, revocation.name)
        if self._by_name.get(key) == revocation:
            return
        self.discard(*key)
        bucket = _bucket_of(*key)
        self._by_name[key] = revocation
        self._buckets[bucket].add(key)
        if revocation.role in SERVER_ROLES:
            self._servers.add(key)
        self._toggle_in_digests(bucket, revocation)

    def discard(self, role: str, name: str) -> None:
        """Remove the revocation of a role and name, if there is one."""
        revocation = self._by_name.pop((role, name), None)
        if revocation is not None:
            bucket = _bucket_of(role, name)
            self._buckets[bucket].remove((role, name))
            self._servers.discard((role, name))
            self._toggle_in_digests(bucket, revocation)

    def _toggle_in_digests(self, bucket: int, revocation: Revocation) -> None:
        statement = _signed(revocation.role, revocation.name, revocation.issued_until)
        share = int.from_bytes(hashlib.blake2b(statement, digest_size=8).digest(), "big")
        self._digests[bucket] ^= share
        self._digest ^= share

    def bucket(self, number: int) -> list[Revocation]:
        """Return the revocations of one bucket, ordered by role and name."""
        return [self._by_name[key] for key in sorted(self._buckets[number])]

    def of_servers(self) -> list[Revocation]:
        """Return the revocations of voters and observers, ordered by role and name."""
        return [self._by_name[key] for key in sorted(self._servers)]

    def digest(self) -> str:
        """Return a hash of all revocations, by which a gateway and a peer find out whether their lists differ."""
        return f"{self._digest:x}"

    def bucket_digests(self) -> list[str]:
        """Return the digest of each bucket, in the order of their numbers."""
        return [f"{digest:x}" for digest in self._digests]

    def differing_buckets(self, digests: Sequence[str]) -> list[int]:
        """Return the numbers of the buckets that differ from those of another list. Raises ValueError unless there is
        a digest for each bucket.
        """
        pairs = zip(self.bucket_digests(), digests, strict=True)
        return [number for number, (own, other) in enumerate(pairs) if own != other]


def _bucket_of(role: str, name: str) -> int:
    return hashlib.blake2b(f"{role} {name}".encode(), digest_size=8).digest()[0]


def _signed(role: str, name: str, issued_until: int) -> bytes:
    """Return the bytes that a revocation's signature covers. They differ from any certificate or other revocation."""
    return b"raftreg revocation " + msgspec.json.encode([role, name, issued_until])
