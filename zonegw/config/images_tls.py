"""TLS for the Images API, with a certificate that the operator can replace without a restart."""

import datetime
import math
import ssl
import time
from pathlib import Path
from typing import Any

from cryptography import x509

from raftreg.credentials.expiry import Expiry
from raftreg.service.causes import cause_of
from raftreg.service.known_time import known_time
from raftreg.service.mistakes import ConfigError
from raftreg.service.settings import stamp
from zonegw.config.images_certificate import is_generated

_SETTING = "images.tls_cert"
_RETRY_S = 10.0


def _stamps(*files: Path | None) -> list[object]:
    return [stamp(file) for file in files if file is not None]


def server_context(cert: Path, key: Path | None) -> ssl.SSLContext:
    """Create the Images API's TLS server context from a certificate and key. Raises ConfigError if they can't be
    loaded.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(cert, key, password="")  # without a password, OpenSSL would prompt for one
    except ssl.SSLError as error:
        raise ConfigError(
            f"images.tls_cert: {cert} must have a certificate in PEM format, and {key or 'it or images.tls_key'} must "
            f"have the matching key without a passphrase ({error.reason or 'no such PEM block'})"
        ) from None
    except OSError as error:
        raise ConfigError(f"images.tls_cert or images.tls_key can't be read: {cause_of(error)}") from None
    return context


class CertificateFile:
    """The expiry dates in a PEM file with a certificate of the Images API, which issuers' certificates may follow.

    `key` is the setting that names the file. While the file is unusable, `error` says why, and `expiries` keeps the
    dates that were last read.
    """

    def __init__(self, key: str, path: Path) -> None:
        self._key = key
        self._path = path
        self._stamps: list[object] | None = None
        self.expiries: list[Expiry] = []
        self._begin = datetime.datetime.fromtimestamp(0, datetime.UTC)
        self.error: str | None = None
        self.reload_if_changed()

    def reload_if_changed(self) -> None:
        stamps = _stamps(self._path)
        if stamps == self._stamps and self.error is None:
            return
        self._stamps = stamps
        try:
            self.expiries = self._read()
        except OSError as error:
            self.error = f"{self._key}: the expiry of the certificate is unknown: {cause_of(error)}"
        except (ValueError, x509.InvalidVersion):
            self.error = f"{self._key}: the expiry is unknown, because {self._path} has no certificate in PEM format"
        else:
            self.error = None

    def describe_invalidity(self) -> str | None:
        """Return why clients would refuse the certificate at the known time, or None if its dates are valid."""
        if known_time.now_s() < self._begin.timestamp():
            return f"{self._key}: the certificate {self._path} is not valid before {self._begin:%Y-%m-%d %H:%M} UTC"
        return next((expiry.warning for expiry in self.expiries[:1] if expiry.has_passed), None)

    def _read(self) -> list[Expiry]:
        own, *issuers = _chain(x509.load_pem_x509_certificates(self._path.read_bytes()))
        self._begin = own.not_valid_before_utc
        subject = f"{self._key}: the certificate {self._path}"
        remedy = "replace it, or tenants can't connect"
        if is_generated(own):
            remedy += "; `zonegw certificate create` generates a new one, whose CA they must trust first"
        expiries = [Expiry.of("images", own, subject, remedy)]
        for issuer in issuers:
            subject = f"{self._key}: the authority {issuer.subject.rfc4514_string()} in {self._path}"
            remedy = "extend or replace it, also at every client that trusts it"
            expiries.append(Expiry.of("images_authority", issuer, subject, remedy))
        return expiries


def _chain(certificates: list[x509.Certificate]) -> list[x509.Certificate]:
    """Return the chain whose expiries matter to clients: a PEM file's first certificate, and its issuers in that file.

    Of two versions of an issuer, the one that expires later counts.
    """
    by_subject = {
        other.subject: other for other in sorted(certificates[1:], key=lambda other: other.not_valid_after_utc)
    }
    chain = certificates[:1]
    while chain[-1].issuer != chain[-1].subject and chain[-1].issuer in by_subject:
        chain.append(by_subject.pop(chain[-1].issuer))
    return chain


class ReloadingContext(ssl.SSLContext):
    """A TLS server context that reloads its certificate for new connections when the files change.

    If the new files are unusable, the previous certificate stays in use, and `refusal` says why. A valid certificate is
    never replaced by one that has expired or is not valid yet. Open connections are not affected. `certificates` has
    the expiry dates of the certificate in use.
    """

    def __new__(cls, _cert: Path, _key: Path | None) -> "ReloadingContext":
        return super().__new__(cls, ssl.PROTOCOL_TLS_SERVER)

    def __init__(self, cert: Path, key: Path | None) -> None:
        self._files = (cert, key)
        self._stamps = _stamps(cert, key)
        self._current = server_context(cert, key)
        self.certificates = CertificateFile(_SETTING, cert)
        self.refusal: str | None = None
        self._retry_at = math.inf

    def load(self, cert: Path, key: Path | None) -> None:
        """Load a certificate and key for new connections. If they are unusable, raise ConfigError and keep the previous
        certificate.
        """
        stamps = _stamps(cert, key)
        context = server_context(cert, key)
        certificates = CertificateFile(_SETTING, cert)
        if (invalidity := certificates.describe_invalidity()) and not self.certificates.describe_invalidity():
            raise ConfigError(invalidity)
        self._files = (cert, key)
        self._stamps = stamps
        self._current = context
        self.certificates = certificates
        self.refusal = None
        self._retry_at = math.inf

    def reload_if_changed(self) -> None:
        """Load the certificate and key if their files have changed. Unusable files are tried again now and then, since
        their certificate may become valid.
        """
        stamps = _stamps(*self._files)
        if stamps == self._stamps and time.monotonic() < self._retry_at:
            return
        self._stamps = stamps
        try:
            self.load(*self._files)
        except ConfigError as error:
            self.refusal = (
                f"the Images API's new certificate can't be loaded, so the previous one stays in use: {error}"
            )
            self._retry_at = time.monotonic() + _RETRY_S

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        self.reload_if_changed()
        return self._current.wrap_bio(*arguments, **options)
