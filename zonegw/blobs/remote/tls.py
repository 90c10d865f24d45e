"""Mutual TLS between gateways. A gateway is identified by its certificate (CN, OU, O), never by its address."""

from typing import Any

GATEWAY_ROLE = "gateway"


def subject(certificate: Any) -> dict[str, str]:
    """Return the subject fields of a verified peer certificate, such as commonName; empty without a certificate."""
    if not certificate:
        return {}
    return {name: value for relative in certificate.get("subject", ()) for name, value in relative}


def is_gateway(certificate: Any, zone: str | None = None) -> bool:
    """Return whether the certificate belongs to a gateway and, if `zone` is given, to that zone."""
    names = subject(certificate)
    return names.get("organizationalUnitName") == GATEWAY_ROLE and zone in (None, names.get("organizationName"))
