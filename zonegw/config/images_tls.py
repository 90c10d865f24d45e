"""TLS for the Images API, with a certificate that the operator supplies and can renew without a restart."""

import logging
import ssl
from pathlib import Path
from typing import Any

from raftreg.service.causes import cause_of
from raftreg.service.mistakes import ConfigError
from raftreg.service.settings import stamp

logger = logging.getLogger(__name__)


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


class ReloadingContext(ssl.SSLContext):
    """A TLS server context that reloads its certificate for new connections when the files change.

    If the new files are unusable, the previous certificate stays in use. Open connections are not affected.
    """

    def __new__(cls, _cert: Path, _key: Path | None) -> "ReloadingContext":
        return super().__new__(cls, ssl.PROTOCOL_TLS_SERVER)

    def __init__(self, cert: Path, key: Path | None) -> None:
        self.load(cert, key)

    def load(self, cert: Path, key: Path | None) -> None:
        """Load a certificate and key for new connections. If they are unusable, raise ConfigError and keep the previous
        certificate.
        """
        stamps = _stamps(cert, key)
        self._current = server_context(cert, key)
        self._files = (cert, key)
        self._stamps = stamps

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        if (stamps := _stamps(*self._files)) != self._stamps:
            self._stamps = stamps
            try:
                self.load(*self._files)
            except ConfigError as error:
                logger.warning(
                    "the Images API's new certificate can't be loaded, so the previous one stays in use: %s", error
                )
        return self._current.wrap_bio(*arguments, **options)
