"""TLS trust and HTTP proxy selection for connections to external services, such as Keystone or S3."""

import contextlib
import ipaddress
import os
import ssl
from datetime import UTC
from email.utils import parsedate_to_datetime
from pathlib import Path

import aiohttp
from yarl import URL

from raftreg.credentials.validity import DatedContext


def create_tls_context(ca_file: Path | None) -> ssl.SSLContext:
    """Create a TLS client context that trusts the certificates in `ca_file`, or without it the system's authorities.

    It accepts what curl accepts, on every Python version. By default, Python 3.13 and later refuse an authority made by
    a plain `openssl req -x509`, and earlier versions refuse a file that has only an intermediate authority.
    """
    context = DatedContext(ssl.PROTOCOL_TLS_CLIENT)  # this protocol requires a certificate with the host's name
    if ca_file is None:
        context.load_default_certs()
    else:
        context.load_verify_locations(ca_file)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def refused_certificate(error: aiohttp.ClientConnectorCertificateError) -> str:
    """Return a message that explains why a service's TLS certificate was refused, and what it must satisfy."""
    reason = getattr(error.certificate_error, "verify_message", error.certificate_error)
    return (
        f"the certificate of {error.host}:{error.port} is refused ({reason}): it must be valid now, name that host, "
        "and be issued by an authority in `ca_file`"
    )


def date_of(response: aiohttp.ClientResponse) -> float | None:
    """Return the service's time from a response's header Date, in seconds since 1970; None if there is no valid one."""
    try:
        return parsedate_to_datetime(response.headers["Date"]).replace(tzinfo=UTC).timestamp()
    except (KeyError, ValueError, OverflowError):
        return None


def proxy_for(url: URL) -> URL | None:
    """Return the proxy that the variables `http_proxy`, `https_proxy`, `all_proxy` and `no_proxy` select for `url`, or
    None.

    Raises ConnectionError if the variable is not an HTTP proxy's URL. The error omits the value, which may contain a
    password.
    """
    name = next((name for name in (f"{url.scheme}_proxy", "all_proxy") if _variable(name)), None)
    if name is None:
        return None
    exemptions = _variable("no_proxy").lower().replace(",", " ").split()
    if any(_covers(entry, url) for entry in exemptions):
        return None
    text = _variable(name)
    with contextlib.suppress(ValueError):
        proxy = URL(text if "://" in text else f"http://{text}")
        if proxy.scheme in ("http", "https") and proxy.host and proxy.port:
            return proxy
    raise ConnectionError(f"the gateway's environment variable {name} must have the form http://HOST:PORT")


def _variable(name: str) -> str:
    return os.environ.get(name, os.environ.get(name.upper(), "")).strip()


def _covers(entry: str, url: URL) -> bool:
    """Return whether an entry of `no_proxy` matches `url`: as `*`, as a network that contains its address, or as its
    host or a parent domain.
    """
    host = (url.raw_host or "").lower().rstrip(".")
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry.strip("[]"), strict=False)
    domain = entry.removesuffix(f":{url.port}").lstrip("*").strip(".[]")
    return entry == "*" or host == domain or host.endswith(f".{domain}")
