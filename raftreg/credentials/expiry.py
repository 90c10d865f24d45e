"""Describes when a certificate or token expires, for the metric, the status, `config check` and commands."""

from __future__ import annotations

import datetime
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from cryptography import x509

from raftreg.service.known_time import known_time

DAY_S = 86_400
NOTICE_S = 60 * DAY_S
"""How long before an expiry the warnings begin. It is enough to bring new files to every machine."""
# ACME clients and cert-manager renew when a third of the lifetime is left. That must not cause a warning.
_NOTICE_SHARE_MAX = 1 / 4

Kind = Literal[
    "own",
    "authority",
    "group",
    "group_authority",
    "configured",
    "client",
    "operator",
    "images",
    "images_authority",
    "static_token",
]
"""The values of the metrics' label `certificate`."""


@dataclass(frozen=True)
class Expiry:
    """The end of a credential's validity, in seconds since 1970, and the warning that precedes it by `notice_s`.

    `subject` names the credential at the beginning of the warning, and `remedy` ends the warning.
    """

    kind: Kind
    end_s: float
    subject: str
    remedy: str
    notice_s: float = NOTICE_S

    @staticmethod
    def of(kind: Kind, certificate: x509.Certificate, subject: str, remedy: str) -> Expiry:
        """Return the expiry of a certificate. The warning for a short-lived one begins in its last quarter."""
        end_s = certificate.not_valid_after_utc.timestamp()
        lifetime_s = end_s - certificate.not_valid_before_utc.timestamp()
        return Expiry(kind, end_s, subject, remedy, min(NOTICE_S, lifetime_s * _NOTICE_SHARE_MAX))

    @property
    def warn_from_s(self) -> float:
        return self.end_s - self.notice_s

    @property
    def has_passed(self) -> bool:
        return known_time.now_s() > self.end_s

    @property
    def warning(self) -> str | None:
        """The message for an operator if the credential has expired or expires soon; otherwise None."""
        if known_time.now_s() < self.warn_from_s:
            return None
        day = datetime.datetime.fromtimestamp(self.end_s, datetime.UTC).date()
        return f"{self.subject} {'has expired' if self.has_passed else 'expires'} on {day}: {self.remedy}"


def warnings_of(expiries: Iterable[Expiry]) -> list[str]:
    """Return the warnings of the credentials that have expired or expire soon, the most urgent first."""
    ordered = sorted(expiries, key=lambda expiry: expiry.end_s)
    return [warning for expiry in ordered if (warning := expiry.warning)]
