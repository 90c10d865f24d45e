"""Connections to services that are not part of the product: which certificates they trust, and their HTTP proxy."""

import contextlib
import ipaddress
import os
import ssl
from pathlib import Path

import aiohttp
from yarl import URL


def trusting(ca_file: Path | None) -> ssl.SSLContext:
    """A client's context that trusts the certificates in the file, or else the system's authorities.

    It accepts what curl accepts, on every Python. The strict checks that Python has made since 3.13 refuse an authority
    from a plain `openssl req -x509`, and earlier releases refuse a file that has only an intermediate authority."""
    context = ssl.create_default_context(cafile=ca_file)
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def refused_certificate(error: aiohttp.ClientConnectorCertificateError) -> str:
    """Why a service's certificate was refused, and what to do."""
    reason = getattr(error.certificate_error, "verify_message", error.certificate_error)
    return (
        f"the certificate of {error.host}:{error.port} is refused ({reason}): it must be valid now, name that host, "
        "and be of an authority in `ca_file`"
    )


def proxy_for(url: URL) -> URL | None:
    """The proxy that `http_proxy`, `https_proxy`, `all_proxy` and `no_proxy` choose for a URL. Raises ConnectionError
    for a variable that names no HTTP proxy; the error does not repeat the value, which may contain a password."""
    name = next((name for name in (f"{url.scheme}_proxy", "all_proxy") if _variable(name)), None)
    if name is None or any(_covers(entry, url) for entry in _variable("no_proxy").lower().replace(",", " ").split()):
        return None
    text = _variable(name)
    with contextlib.suppress(ValueError):
        proxy = URL(text if "://" in text else f"http://{text}")
        if proxy.scheme in ("http", "https") and proxy.host and proxy.port:
            return proxy
    raise ConnectionError(f"the gateway's variable {name} must have the form http://HOST:PORT")


def _variable(name: str) -> str:
    return os.environ.get(name, os.environ.get(name.upper(), "")).strip()


def _covers(entry: str, url: URL) -> bool:
    """Whether an entry of `no_proxy` is `*`, a network with the URL's address, its host or a domain above it."""
    host = (url.raw_host or "").lower().rstrip(".")
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry.strip("[]"), strict=False)
    domain = entry.removesuffix(f":{url.port}").lstrip("*").strip(".[]")
    return entry == "*" or host == domain or host.endswith(f".{domain}")
