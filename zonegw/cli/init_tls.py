"""Decides how `zonegw init` protects a new gateway's Images API: by whose certificate, or by none."""

import argparse
import ipaddress
import sys
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from raftreg.service.settings import is_loopback, split_address
from zonegw.cli.certificate import parse_name, trust_advice
from zonegw.config import images_certificate
from zonegw.config.addresses import CA_FILE
from zonegw.config.images_certificate import CERTIFICATE_FILE, generated_names, is_wildcard, normal_form
from zonegw.errors import ConfigError

_DIRECTORY = "tls"
_GENERATED = f"{_DIRECTORY}/{CERTIFICATE_FILE}"

Values = dict[str, Any]


def add_options(init: argparse.ArgumentParser) -> None:
    options = init.add_argument_group(
        "TLS of the Images API",
        "Unless it listens on a loopback address, the Images API uses TLS. By default, the command generates a "
        "certificate, and prints how clients trust it.",
    )
    choice = options.add_mutually_exclusive_group()
    choice.add_argument(
        "--tls-name",
        metavar="HOST",
        type=parse_name,
        action="append",
        help="a name or address for the generated certificate, besides those of --address and --listen; may be "
        "repeated",
    )
    choice.add_argument("--tls-cert", metavar="FILE", type=Path, help="use your own certificate and its chain (PEM)")
    choice.add_argument(
        "--plain-http",
        action="store_true",
        default=None,
        help="serve tokens and images unencrypted, for a proxy that terminates TLS",
    )
    options.add_argument(
        "--tls-key", metavar="FILE", type=Path, help="the private key of --tls-cert, unless that file contains it"
    )
    options.add_argument(
        "--trusted-proxy",
        metavar="NETWORK",
        type=_network,
        action="append",
        help="the address or network of a proxy whose X-Forwarded-* headers are trusted; may be repeated",
    )


def _network(text: str) -> str:
    try:
        return str(ipaddress.ip_network(text))
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} must be an IP address, or a network such as 10.0.1.0/24") from None


def apply_options(arguments: argparse.Namespace, images: Values) -> None:
    """Put the operator's choices into the table [images], where they replace a certificate from Glance."""
    if arguments.tls_cert or arguments.tls_name or arguments.plain_http:
        images.pop("tls_cert", None)
        images.pop("tls_key", None)
    for name in ("tls_cert", "tls_key"):
        if path := getattr(arguments, name):
            images[name] = str(path.absolute())
    if "tls_key" in images and "tls_cert" not in images:
        raise ConfigError("--tls-key needs --tls-cert")
    proxies = list(arguments.trusted_proxy or ())
    if arguments.listen and is_loopback(arguments.listen[0]):
        proxies += ["127.0.0.0/8", "::1/128"]
    if proxies:
        images["trusted_proxies"] = proxies


def add_certificate(arguments: argparse.Namespace, values: Values, directory: Path) -> dict[str, bytes]:
    """Give a new configuration a generated certificate if it needs one, and return the files to write into `directory`.

    A generated certificate that is there already stays: it is the group's, or that of an interrupted command. Raises
    ConfigError.
    """
    images = values["images"]
    host, _ = split_address(images["listen"])
    if "tls_cert" in images or arguments.plain_http or (is_loopback(host) and not arguments.tls_name):
        return {}
    names = _names(arguments, values)
    images["tls_cert"] = _GENERATED
    if images.get("public_url", "").lower().startswith("http:"):
        url = images.pop("public_url")
        print(f"zonegw: Glance's public_endpoint is left out, since {url} lacks TLS", file=sys.stderr)
    file = directory / _GENERATED
    if file.exists():
        if missing := _missing(names, file):
            raise ConfigError(
                f"{file} exists already, and was not generated for {', '.join(missing)}: move it away, or use it as "
                "it is with --tls-cert"
            )
        return {}
    if "group" in values:
        raise ConfigError(
            "the gateways of a group share the certificate of the Images API. Run `zonegw certificate create DIR` "
            f"once, with a --name for the load balancer and each gateway, and copy its files to {file.parent} on each "
            "gateway. Or use --tls-cert, or --plain-http behind a proxy that terminates TLS"
        )
    return {f"{_DIRECTORY}/{name}": content for name, content in images_certificate.create(names).items()}


def _names(arguments: argparse.Namespace, values: Values) -> list[str]:
    """Return the host names and addresses at which clients may reach the gateway."""
    images = values["images"]
    hosts = [
        urlsplit(images.get("public_url", "")).hostname,
        *(arguments.tls_name or ()),
        split_address(images["listen"])[0],
        urlsplit(values["interzone"]["advertise"]).hostname,
    ]
    return list(dict.fromkeys(normal_form(host) for host in hosts if host and not is_wildcard(host)))


def _missing(names: list[str], file: Path) -> list[str]:
    present = generated_names(file) or ()
    return [name for name in names if name not in present]


def differs(arguments: argparse.Namespace, certificate: Path | None) -> bool:
    """Return whether the options contradict an existing gateway's `images.tls_cert`. The default accepts any."""
    if certificate is None:
        return bool(arguments.tls_name)
    return bool(arguments.plain_http or _missing(arguments.tls_name or [], certificate))


def describe_plain(host: str) -> str:
    """Return a line on the risk of plain HTTP at this listening address, or nothing on loopback."""
    if is_loopback(host):
        return ""
    return (
        "The Images API has no TLS: let only a proxy reach it, or set images.tls_cert (`zonegw certificate create`).\n"
    )


def describe(values: Values, directory: Path) -> tuple[Values, str]:
    """Return where clients reach a new gateway and how they trust it, as JSON fields and as lines of text."""
    images = values["images"]
    host, port = split_address(images["listen"])
    if is_wildcard(host):
        host = urlsplit(values["interzone"]["advertise"]).hostname or host
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    if "tls_cert" not in images:
        return {"url": f"http://{address}", "ca": None}, describe_plain(split_address(images["listen"])[0])
    url = f"https://{address}"
    file = directory / images["tls_cert"]
    ca = file.with_name(CA_FILE)
    names = generated_names(file)
    if names is None or not ca.exists():
        return {"url": url, "ca": None}, f"Clients must trust the CA of {file}.\n"
    return {"url": url, "ca": str(ca)}, f"The certificate is for {', '.join(names)}.\n{trust_advice(ca)}\n"
