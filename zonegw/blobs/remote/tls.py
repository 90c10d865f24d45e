"""Mutual TLS between gateways. The certificate (CN, OU, O) identifies a gateway, never its address."""

from typing import Any

GATEWAY_ROLE = "gateway"


def subject(certificate: Any) -> dict[str, str]:
    """commonName, organizationalUnitName, organizationName of a verified peer certificate; empty without one."""
    if not certificate:
        return {}
    return {name: value for relative in certificate.get("subject", ()) for name, value in relative}


def is_gateway(certificate: Any, zone: str | None = None) -> bool:
    """Whether the certificate is a gateway's, and of `zone` where one is expected."""
    names = subject(certificate)
    return names.get("organizationalUnitName") == GATEWAY_ROLE and zone in (None, names.get("organizationName"))
