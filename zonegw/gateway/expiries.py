"""Watches the credentials of a gateway that only an operator can renew, for the status and the metrics."""

import logging

from raftreg.credentials.expiry import Expiry, warnings_of
from raftreg.credentials.holder import CertificateHolder
from raftreg.service.problems import Problem
from zonegw.config.images_tls import CertificateFile, ReloadingContext
from zonegw.identity.authenticator import Authenticator

logger = logging.getLogger(__name__)


class Expiries:
    """Collects the expiries of the Images API's certificates, of static tokens, and of the configured certificate.

    `served` has the certificate that the gateway itself presents to tenants, and `proxy` that of a proxy before it.
    """

    def __init__(
        self,
        holder: CertificateHolder | None,
        served: ReloadingContext | None,
        proxy: CertificateFile | None,
        authenticator: Authenticator,
    ) -> None:
        self._holder = holder
        self._served = served
        self._proxy = proxy
        self._authenticator = authenticator
        self.problem = Problem("expiry", logger, self._describe_problem)

    def read(self) -> list[Expiry]:
        """Return the present expiries. Files that have changed are read again."""
        expiries = self._authenticator.token_expiries()
        if self._holder is not None:
            expiries += self._holder.other_expiries()
        if self._served is not None:
            self._served.reload_if_changed()
            expiries += self._served.certificates.expiries
        if self._proxy is not None:
            self._proxy.reload_if_changed()
            expiries += self._proxy.expiries
        return expiries

    def _describe_problem(self) -> list[str | None]:
        warnings = warnings_of(self.read())
        files = [self._served.certificates if self._served else None, self._proxy]
        refusal = self._served.refusal if self._served else None
        return [*warnings, refusal, *(file.error for file in files if file is not None)]
