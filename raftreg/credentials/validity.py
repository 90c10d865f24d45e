"""Checks the validity periods of a TLS connection's certificates by the known time (`raftreg.service.known_time`).

OpenSSL knows only the wall clock, and Python can't give it another time. So while that clock is behind, OpenSSL is told
to leave out the dates, and nothing else: it still verifies chain, signatures, purpose and name. `DatedConnection` then
checks the dates of the chain that OpenSSL has verified.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raftreg.service.causes import describe_today
from raftreg.service.known_time import format_date, known_time

# X509_V_FLAG_NO_CHECK_TIME of OpenSSL's x509_vfy.h, for which Python has no name.
_NO_CHECK_TIME = 0x200000


class OutsideValidity(ssl.SSLCertVerificationError):
    """A certificate of the connection's other end has expired, or is not valid yet."""

    def __str__(self) -> str:
        return str(self.args[0])


class DatedConnection(ssl.SSLObject):
    """A TLS connection whose handshake fails unless each certificate of the other end is valid at the known time.

    A process with a floor checks every handshake, since its wall clock may go back at any moment. All processes check a
    resumed session, whose dates OpenSSL ignores.
    """

    def do_handshake(self) -> None:
        super().do_handshake()
        if known_time.floor_s() is None and not self.session_reused:
            return
        now_s = known_time.now_s()
        for certificate in self._verified_certificates():
            begin_s = ssl.cert_time_to_seconds(certificate["notBefore"])
            end_s = ssl.cert_time_to_seconds(certificate["notAfter"])
            if begin_s <= now_s <= end_s:
                continue
            names = {key: value for part in certificate["subject"] for key, value in part}
            name = names.get("commonName", "the other end")
            dates = f"expired on {format_date(end_s)}" if now_s > end_s else f"is valid from {format_date(begin_s)}"
            raise OutsideValidity(f"the certificate of {name:.63} {dates}: {describe_today()}")

    def _verified_certificates(self) -> list[Any]:
        """Return the other end's certificate and its issuers, in the form of `getpeercert()`.

        A resumed session has no chain, only the certificate.
        """
        # Python has a public method from 3.13 on, but that returns the certificates undecoded.
        chain = self._sslobj.get_verified_chain()  # type: ignore[attr-defined]
        return [certificate.get_info() for certificate in chain] if chain else [self.getpeercert()]


@contextmanager
def checking_dates_by_known_time(context: ssl.SSLContext) -> Iterator[None]:
    """Keep OpenSSL from applying a wall clock that is behind to the connections that `context` wraps in the block.

    They must be of the class `DatedConnection`. Each copies the context's flags when it is made.
    """
    if not known_time.is_wall_clock_behind():
        yield
        return
    assert issubclass(context.sslobject_class, DatedConnection)
    context.verify_flags |= _NO_CHECK_TIME
    try:
        yield
    finally:
        context.verify_flags = ssl.VerifyFlags(int(context.verify_flags) & ~_NO_CHECK_TIME)


class DatedContext(ssl.SSLContext):
    """A TLS context whose connections in an event loop check certificates by the known time."""

    sslobject_class = DatedConnection

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        with checking_dates_by_known_time(self):
            return super().wrap_bio(*arguments, **options)
