"""`zonegw certificate`: generates a certificate for the Images API, and explains how clients trust it."""

import argparse
from pathlib import Path

from raftreg.service.settings import split_address
from zonegw.cli.connection import Commands, add_noun, add_verb, show
from zonegw.cli.new_files import write_files
from zonegw.config import images_certificate
from zonegw.config.addresses import CA_FILE
from zonegw.config.images_certificate import CERTIFICATE_FILE, generated_names, is_wildcard, normal_form
from zonegw.errors import ConfigError

_EXAMPLES = """\
  zonegw certificate create new-tls --name images.ams.example --name 10.0.1.1
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "certificate", summary, _EXAMPLES)
    create = add_verb(
        verbs,
        "create",
        "generate a certificate for a group, a proxy, a new address or a renewal",
        _create,
        description=f"Write {CERTIFICATE_FILE} with a certificate and its key, and {CA_FILE} for clients. The "
        "certificate is valid for ten years. The key of its CA is not kept, so that CA vouches for no other name. "
        "Running the command again with the same names changes nothing.",
    )
    create.add_argument("directory", metavar="DIR", type=Path, help="the directory for the two files")
    create.add_argument(
        "--name",
        metavar="HOST",
        type=parse_name,
        action="append",
        required=True,
        help="a host name or IP address at which clients reach the Images API; repeat it for each",
    )


def parse_host(text: str) -> str:
    host = text.strip("[]")
    try:
        split_address(f"[{host}]:1")
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} must be a host name or an IP address, without a port") from None
    return host


def parse_name(text: str) -> str:
    """Parse a host name or IP address for a certificate."""
    host = parse_host(text)
    if is_wildcard(host):
        raise argparse.ArgumentTypeError(f"no client connects to {text}: give this machine's own name or address")
    return normal_form(host)


def _create(arguments: argparse.Namespace) -> int:
    directory: Path = arguments.directory.absolute()
    file = directory / CERTIFICATE_FILE
    ca = directory / CA_FILE
    names = list(dict.fromkeys(arguments.name))
    is_new = not file.exists()
    if is_new:
        write_files(directory, images_certificate.create(names))
        message = (
            f"wrote {file} for {', '.join(names)}\n{trust_advice(ca)}\n"
            "Then copy both files to /etc/zonegw/tls on each gateway of the zone, and set tls_cert = "
            f'"tls/{CERTIFICATE_FILE}" in [images].'
        )
    elif set(generated_names(file) or ()) == set(names) and ca.exists():
        message = f"{file} has these names already; nothing was changed. To renew it, choose another directory"
    else:
        raise ConfigError(
            f"{file} exists already: choose another directory, since clients must trust a new certificate before a "
            "gateway uses it"
        )
    return show(arguments, {"certificate": str(file), "ca": str(ca), "names": names, "changed": is_new}, message)


def trust_advice(ca: Path) -> str:
    """Return the instructions with which the cloud's services and users trust a generated certificate."""
    return (
        f"Clients must trust {ca}. Copy it to their machines, and name the copy here:\n"
        "  Nova:       cafile in [glance] of nova.conf, also on compute nodes\n"
        "  Cinder:     glance_ca_certificates_file in [DEFAULT] of cinder.conf\n"
        "  Horizon:    append it to the file in OPENSTACK_SSL_CACERT\n"
        "  openstack:  append it to the file in OS_CACERT, which must also have Keystone's CA\n"
        "  curl:       --cacert"
    )
