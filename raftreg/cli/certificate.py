"""`raftreg certificate`: issues, renews, narrows and revokes certificates. All but `list` and `renew` need ca.key."""

from __future__ import annotations

import argparse
import asyncio
import datetime
import shlex
import sys
from pathlib import Path

from cryptography import x509

from raftreg import errors
from raftreg.cli import certificate_list
from raftreg.cli.connection import (
    DONE,
    Commands,
    WrongUsage,
    add_command,
    add_noun,
    call_registry,
    client,
    config_path,
    print_json,
    print_result,
    print_warnings,
)
from raftreg.cli.voters import authority_of
from raftreg.client.client import Client
from raftreg.client.configured import CLIENTS, OPERATOR, tls_directory
from raftreg.credentials import certificates
from raftreg.credentials.expiry import Expiry, warnings_of
from raftreg.credentials.holder import CertificateHolder
from raftreg.credentials.revocations import Revocation
from raftreg.model import access
from raftreg.model.access import Access
from raftreg.offline import init
from raftreg.offline.init import InitError
from raftreg.service.causes import cause_of
from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.state.limits import REVOCABLE
from raftreg.storage.durable import replace_file

_EXAMPLES = """\
  raftreg certificate add /etc/raftreg --gateway fra-1=fra
  raftreg certificate add /etc/raftreg --client orders
  raftreg certificate add /etc/raftreg --client inventory --access read,monitor
  raftreg certificate narrow inventory --access monitor --config /etc/raftreg
  raftreg certificate revoke gateway fra-1 --config /etc/raftreg
  raftreg certificate add /etc/raftreg --gateway fra-1=fra --replace
  raftreg certificate list --config /etc/raftreg
  raftreg certificate renew --endpoint https://10.0.0.1:9591 --tls /etc/backup
  raftreg certificate extend /etc/raftreg
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "certificate", summary, _EXAMPLES)
    adding = add_command(
        verbs,
        "add",
        "issue certificates, whether or not the cluster is running",
        _add,
        description="They are written to DIR/gateways/NAME/tls and DIR/clients/NAME/tls. DIR is the directory from "
        "`raftreg init`, with ca.key. The peers need no change.",
        connected=False,
    )
    adding.add_argument("directory", metavar="DIR", type=Path, help="the directory from `raftreg init`, with ca.key")
    adding.add_argument(
        "--gateway",
        action="append",
        default=[],
        metavar="NAME=ZONE",
        help="issue a gateway's certificate; may be repeated",
    )
    adding.add_argument(
        "--client", action="append", default=[], metavar="NAME", help="issue a client's certificate; may be repeated"
    )
    _add_access(adding, "what the clients may do; default: ids")
    adding.add_argument(
        "--peer",
        action="append",
        default=[],
        metavar="NAME=RAFT_HOST:PORT,API_HOST:PORT",
        help="write a peer's certificate to DIR/NAME/tls, to restore a cluster with static membership under new "
        "names; for a running cluster, use `raftreg peer add`",
    )
    adding.add_argument(
        "--operator", action="store_true", help="issue the operator's certificate, which `raftreg` commands use"
    )
    adding.add_argument("--replace", action="store_true", help="replace an existing key and certificate in DIR")
    revoking = add_command(
        verbs,
        "revoke",
        "revoke all existing certificates with a given name",
        _revoke,
        description="Run it on the machine that has ca.key. The certificates can't be renewed, and their connections "
        "are closed. A gateway loses its session and its image numbers. This can't be undone, but a certificate that "
        "is issued later is valid.",
    )
    revoking.add_argument("role", choices=REVOCABLE, help="the role in the certificate")
    revoking.add_argument("name", metavar="NAME", help="the name in the certificate")
    declare_irreversible(revoking)
    narrowing = add_command(
        verbs,
        "narrow",
        "take access away from all existing certificates of a client",
        _narrow,
        description="Run it on the machine that has ca.key. The client keeps its files, and its open connections are "
        "closed. To give access back, issue a new certificate.",
    )
    narrowing.add_argument("name", metavar="NAME", help="the client's name")
    _add_access(narrowing, "the access that stays, if the certificate has it", required=True)
    declare_irreversible(narrowing)
    add_command(
        verbs,
        "list",
        "show who has which access, and until when",
        certificate_list.run,
        description="It lists the certificates in the directory from `raftreg init`, those of clients that have "
        "connected within a day, the voters, connected observers, registered gateways, and the revoked names.",
    )
    renewing = add_command(
        verbs,
        "renew",
        "renew the certificate of a client or operator, or update the copy of a gateway's certificate",
        _renew,
        description="It replaces cert.pem in the directory of --tls. Peers and gateways renew theirs automatically.",
    )
    renewing.add_argument(
        "--from",
        dest="renewal",
        type=Path,
        metavar="FILE",
        help="take the renewal from this file instead of the registry: a gateway's renewed-*.pem in its data_dir. "
        "This also works if the cert.pem in --tls has expired",
    )
    extending = add_command(
        verbs,
        "extend",
        "extend the certificate authority by 30 years",
        _extend,
        description="It replaces DIR/ca.pem, which you then copy to every machine. If an earlier release created the "
        "authority, certificates can be renewed only after this command. Upgrade every process first. Then replace "
        "each voter (`raftreg peer replace`): only new voters can sign renewals.",
        connected=False,
    )
    extending.add_argument("directory", metavar="DIR", type=Path, help="the directory from `raftreg init`, with ca.key")


def _add_access(parser: argparse.ArgumentParser, summary: str, *, required: bool = False) -> None:
    kinds = "; ".join(f"{kind}: {meaning}" for kind, meaning in access.KINDS.items())
    parser.add_argument(
        "--access",
        action="extend",
        type=_parse_access,
        required=required,
        metavar="KIND,...",
        help=f"{summary}. The kinds are {kinds}",
    )


def _parse_access(text: str) -> Access:
    try:
        return access.parse(kind.strip() for kind in text.split(","))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _add(arguments: argparse.Namespace) -> int:
    gateways = init.parse_gateways(arguments.gateway)
    if not (gateways or arguments.client or arguments.operator or arguments.peer):
        raise WrongUsage("name the certificate's holder: use --gateway NAME=ZONE or --client NAME")
    if arguments.access and not arguments.client:
        raise WrongUsage("--access is only for --client; a gateway has the projects of its zone (`raftreg zone add`)")
    places = init.add_certificates(
        arguments.directory,
        gateways,
        arguments.client,
        access=frozenset(arguments.access) if arguments.access else None,
        operator=arguments.operator,
        replace=arguments.replace,
        peers=[init.parse_peer(text) for text in arguments.peer],
    )
    for place, is_new in places.items():
        kept = f"{place} exists and is kept; --replace makes a new key and certificate"
        print(f"certificate and key are in {place}" if is_new else kept)
        certificate = x509.load_pem_x509_certificate((place / "cert.pem").read_bytes())
        if is_new and (remark := _remark_on(certificates.subject_in(certificate), is_replacement=arguments.replace)):
            print(f"  {remark}")
        _warn_if_expired(place, certificate)
    return DONE


def _remark_on(subject: certificates.Subject, *, is_replacement: bool) -> str | None:
    """Return what an operator must know of a new certificate's rights."""
    if subject.role == "gateway" and not is_replacement:
        return (
            f"a new zone also needs its projects, unless it is the first: raftreg zone add {subject.zone} --project ID"
        )
    if subject.role != "client":
        return None
    granted = f"its access is {access.describe(subject.access)}"
    return (
        f"{granted}; an earlier certificate keeps its own, unless it is narrowed or revoked"
        if is_replacement
        else granted
    )


def _warn_if_expired(place: Path, certificate: x509.Certificate) -> None:
    """Warn if a gateway that starts from the files in `place` can't connect. A peer renews its own certificate."""
    remedy = (
        "a running gateway has renewed it, but a new machine can't use it. Update it with `raftreg certificate renew "
        "--from`, or use --replace"
    )
    expiry = Expiry.of("configured", certificate, f"the certificate in {place}", remedy)
    if expiry.has_passed and certificates.subject_in(certificate).role == "gateway":
        print_warnings(warnings_of([expiry]))


def _check_name(name: str) -> None:
    try:
        certificates.check_name(name)
    except ValueError as error:
        raise WrongUsage(str(error)) from None


def _revoke(arguments: argparse.Namespace) -> int:
    role = arguments.role
    name = arguments.name
    directory = config_path(arguments)
    _check_name(name)
    authority = authority_of(arguments)
    confirm(arguments, f"The {role} {name} loses all access, until a new certificate is installed on its machine.")

    async def revoke(registry: Client) -> tuple[str | None, bool, bool]:
        zone = next((zone for zone, row in (await registry.zones()).items() if name in row["gateways"]), None)
        is_known = {
            "gateway": zone is not None,
            "peer": role == "peer" and name in await registry.removed_voters(),
            "operator": name == OPERATOR,
            "client": name != OPERATOR and (directory / CLIENTS / name).is_dir(),
            "observer": True,  # the names of observers are not recorded anywhere
        }[role]
        try:
            fenced = (await registry.revoke(Revocation.make(authority, role, name)))["fenced"]
        except errors.CertificateRevoked as refusal:
            # This command may have revoked its own certificate, which closed the connection before the response.
            if f" {role} {name} " not in refusal.message:
                raise
            fenced = False
        return zone, fenced, is_known

    zone, fenced, is_known = call_registry(arguments, revoke)
    init.mark_revoked(directory, role, name)
    if not is_known:
        warning = f"no {role} {name} is known here. If role or name is wrong, the stolen certificate is still valid"
        print(f"raftreg: {warning}", file=sys.stderr)
    if arguments.json:
        print_json({"role": role, "name": name, "fenced": fenced})
        return DONE
    print(f"all existing certificates of {role} {name} are revoked")
    if fenced:
        print("the gateway's session is fenced, and its ID blocks are sealed")
    replacing = f"raftreg certificate add {shlex.quote(str(directory))} --replace"
    reissue_commands = {
        "gateway": f"{replacing} --gateway {name}={zone or 'ZONE'}",
        "client": f"{replacing} --client {name} --access KIND,...",
        "operator": f"{replacing} --operator",
    }
    print(f"to issue a new certificate, run\n  {reissue_commands.get(role, f'raftreg {role} add {name} ...')}")
    return DONE


def _narrow(arguments: argparse.Namespace) -> int:
    name = arguments.name
    _check_name(name)
    if name == OPERATOR:
        raise WrongUsage(
            "the operator's certificate can't be narrowed; issue a client's with `raftreg certificate add`"
        )
    # Taking `write` first keeps it from outlasting `read`.
    taken = [kind for kind in reversed([*access.KINDS]) if kind not in arguments.access]
    if not taken:
        raise WrongUsage("--access names every kind, so nothing would be taken away")
    authority = authority_of(arguments)
    present = certificate_list.access_of(arguments, name)
    if not present:
        raise InitError(f"no valid certificate of a client {name} is known: check `raftreg certificate list`")
    changes = [
        f"a certificate with {access.describe(old)} keeps {access.describe(old.difference(taken))}" for old in present
    ]
    confirm(
        arguments, f"The client {name} loses access, until a new certificate is installed on its machine:", *changes
    )

    async def narrow(registry: Client) -> None:
        for kind in taken:
            await registry.revoke(Revocation.make(authority, access.ROLES[kind], name))

    call_registry(arguments, narrow)
    left = access.describe(frozenset().union(*present).difference(taken))
    text = f"the access of client {name} is now: {left}"
    return print_result(arguments, {"name": name, "revoked_access": sorted(taken)}, text)


def _renew(arguments: argparse.Namespace) -> int:
    files = None if arguments.tls is None else tls_directory(arguments.tls)
    if files is None:
        raise WrongUsage("name the certificate to renew: use --tls DIR")
    holder = CertificateHolder(files)

    async def fetch_renewal() -> bytes:
        if arguments.renewal is not None:
            return bytes(arguments.renewal.read_bytes())
        async with client(arguments) as registry:
            return await registry.renewed_certificate()

    installed = files.cert.read_bytes()
    has_renewal = installed.count(b"BEGIN CERTIFICATE") > 1  # it is followed by its issuer
    is_repeated = has_renewal and arguments.renewal is not None and arguments.renewal.read_bytes() == installed
    try:
        if not is_repeated:
            asyncio.run(holder.renew(fetch_renewal))
    except ValueError as error:
        source = f" from {arguments.renewal}, which must be its newest renewed-*.pem" if arguments.renewal else ""
        raise InitError(f"{files.cert} can't be renewed{source}: {cause_of(error)}") from None
    end = datetime.datetime.fromtimestamp(holder.expiry_times()[0], datetime.UTC).date()
    return print_result(arguments, {"end": str(end)}, f"{files.cert} now expires on {end}")


def _extend(arguments: argparse.Namespace) -> int:
    extended = certificates.extend_authority(certificates.load_authority(arguments.directory))
    file = arguments.directory / "ca.pem"
    replace_file(file, certificates.certificate_pem(extended).decode())
    print(f"{file} now expires on {extended.not_valid_after_utc.date()}; copy it over every ca.pem of the cluster")
    return DONE
