"""`raftreg gateway add`: creates the join token for a new gateway. It needs the cluster's CA key."""

from __future__ import annotations

import argparse
import sys

from raftreg.cli import restriction
from raftreg.cli.connection import Commands, add_command, add_noun, call_registry, print_result
from raftreg.cli.voters import authority_of
from raftreg.client.client import Client
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.offline import joining
from raftreg.offline.init import InitError
from raftreg.offline.joining import GatewayInvitation, Token
from raftreg.state.schema import Zone

_EXAMPLES = """\
  raftreg gateway add ams-1 --zone ams --config /etc/raftreg
  raftreg gateway add fra-1 --zone fra --all-projects --config /etc/raftreg
  raftreg gateway add lon-1 --zone lon --project 3f1c9a --project 77b0e2 --config /etc/raftreg
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "gateway", summary, _EXAMPLES)
    adding = add_command(
        verbs,
        "add",
        "print the token with which `zonegw init` sets up a gateway",
        _add,
        description="It needs ca.key, so run it where `raftreg init` was run, while the registry runs. The token is "
        "valid for an hour, and the first machine that uses it can act as this gateway. Run the command again to get "
        "another token. It registers a new zone, and each but the registry's first needs --project or --all-projects.",
    )
    adding.add_argument(
        "name",
        metavar="NAME",
        help="the gateway's name, unique across all zones; the gateways of a group share one name",
    )
    adding.add_argument("--zone", required=True, help="a new or an existing zone, such as the region in Keystone")
    restriction.add_choice(adding)


def _add(arguments: argparse.Namespace) -> int:
    try:
        name = certificates.check_name(arguments.name, "gateway")
        zone = certificates.check_name(arguments.zone, "zone")
    except ValueError as error:
        raise InitError(str(error)) from None
    authority = authority_of(arguments)
    token = call_registry(arguments, lambda registry: _invite(registry, authority, arguments))
    document = {"name": name, "zone": zone, "token": str(token), "valid_s": joining.VALID_S}
    return print_result(
        arguments, document, f"on the machine of {name}, within an hour:\n\n  zonegw init --join {token}\n"
    )


async def _invite(registry: Client, authority: certificates.Authority, arguments: argparse.Namespace) -> Token:
    name = arguments.name
    zone = arguments.zone
    _check_name_and_zone(await registry.zones(), name, zone)
    registered = await restriction.register_zone(registry, arguments)
    if not arguments.json:
        print(f"raftreg: zone {zone} has {restriction.count_projects(registered)}", file=sys.stderr)
    _warn_of_other_gateways(registered)
    urls = [voter["api"] for voter in (await registry.voters()).values() if voter["api"]]
    made = certificates.create_credentials(authority, Subject(name, "gateway", zone))
    invitation = GatewayInvitation(
        gateway=name,
        zone=zone,
        endpoints=urls,
        ca=certificates.certificate_pem(authority.certificate),
        cert=certificates.certificate_pem(made.certificate),
        key=certificates.key_pem(made.key),
    )
    return await joining.store_invitation(registry, Token.make(authority, urls), invitation)


def _check_name_and_zone(zones: dict[str, Zone], name: str, zone: str) -> None:
    """Check that a gateway with this name may join the zone.

    Raises InitError if the name is used in another zone, or if the zone is retired.
    """
    for other, row in zones.items():
        if other != zone and name in row["gateways"]:
            raise InitError(f"{name} is a gateway of zone {other}; choose another name")
    if zone in zones and "retired" in zones[zone]:
        raise InitError(f"zone {zone} is retired, and its name can't be used again; choose another one")


def _warn_of_other_gateways(row: Zone) -> None:
    zone = row["zone"]
    if known := ", ".join(sorted(name for name, gateway in row["gateways"].items() if not gateway.get("revoked"))):
        print(
            f"raftreg: zone {zone} has the gateway {known} already. Use this token for a machine that replaces it. "
            "Several gateways can serve one zone only as a group: see groups.md in the guide",
            file=sys.stderr,
        )
