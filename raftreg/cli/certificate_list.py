"""`raftreg certificate list`: shows who has which access to the registry, and until when.

The authority works offline, so no single place knows all certificates. The list joins the files beside ca.key, the
certificates that peers have seen, the registered voters and gateways, and the revocations.
"""

import argparse
import asyncio
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, TypedDict

from raftreg import errors
from raftreg.cli import restriction
from raftreg.cli.connection import call_registry, config_path, format_time, print_result, print_warnings, rows_table
from raftreg.client.client import Client
from raftreg.client.configured import CLIENTS
from raftreg.config import ConfigError
from raftreg.credentials import certificates, lineage
from raftreg.credentials.certificates import Subject
from raftreg.credentials.revocations import RevocationList
from raftreg.model import access
from raftreg.model.access import Access
from raftreg.offline import init
from raftreg.service.known_time import known_time
from raftreg.state.limits import REVOCABLE
from raftreg.state.schema import Zone

_NO_FILES = (
    "without the directory from `raftreg init` (--config), only clients that connected in the last day are listed"
)


class Row(TypedDict):
    """One certificate. Times are in microseconds since 1970; `issued` and `expires` are None if a process renews it."""

    role: str
    name: str
    access: str
    issued: int | None
    expires: int | None
    revoked: int | None


class _Certificates:
    """The known certificates of clients, operators and gateways, each with the latest expiry among its renewals."""

    def __init__(self) -> None:
        self.expiries: dict[tuple[Subject, int], int] = {}

    def add(self, subject: Subject, issued_us: int, expires_us: int) -> None:
        self.expiries[subject, issued_us] = max(expires_us, self.expiries.get((subject, issued_us), 0))


def run(arguments: argparse.Namespace) -> int:
    directory = _authority_directory(arguments)
    rows, revocations, warnings = call_registry(arguments, lambda registry: _query(registry, directory))
    print_warnings(warnings)
    document = {
        "certificates": rows,
        "revocations": [
            {"role": revocation.role, "name": revocation.name, "issued_until": revocation.issued_until}
            for revocation in revocations
        ],
    }
    readable = ({**row, "issued": _day(row["issued"]) if row["issued"] else None, "until": _until(row)} for row in rows)
    table = rows_table(("role", "name", "access", "issued", "until"), readable)
    return print_result(arguments, document, table)


def access_of(arguments: argparse.Namespace, name: str) -> list[Access]:
    """Return the access of each known certificate of a client that is not revoked, oldest first."""
    rows, _, _ = call_registry(arguments, lambda registry: _query(registry, _authority_directory(arguments)))
    own = (row for row in rows if (row["role"], row["name"], row["revoked"]) == ("client", name, None))
    return [access.FULL.intersection(row["access"].split(",")) for row in own]


def _authority_directory(arguments: argparse.Namespace) -> Path | None:
    with suppress(ConfigError):
        directory = config_path(arguments)
        return directory if (directory / CLIENTS).is_dir() else None
    return None


async def _query(registry: Client, directory: Path | None) -> tuple[list[Row], RevocationList, list[str]]:
    revoked, zones, voters = await asyncio.gather(registry.revocations(), registry.zones(), registry.voters())
    revocations = RevocationList(revoked)
    known = _Certificates()
    warnings = [] if directory else [_NO_FILES]
    for certificate in init.issued_certificates(directory) if directory else ():
        expires_us = int(certificate.not_valid_after_utc.timestamp() * 1e6)
        known.add(certificates.subject_in(certificate), lineage.first_issued_us(certificate), expires_us)
    for url, response in (await registry.each("GET", "certificates")).items():
        if isinstance(response, errors.RegistryError):
            warnings.append(f"it is unknown which clients use {url}: {response.message}")
            continue
        for used in response["certificates"]:
            if subject := Subject.of(used["name"], used["role"]):
                known.add(subject, used["issued"], used["expires"])
    rows = [*_valid_rows(known, revocations, zones), *_server_rows(voters, await registry.peer_status(), zones)]
    rows += [
        Row(
            role=revocation.role,
            name=revocation.name,
            access="none",
            issued=None,
            expires=None,
            revoked=revocation.issued_until,
        )
        for revocation in revocations
        if revocation.role in REVOCABLE
    ]
    rows.sort(key=lambda row: (row["revoked"] is not None, row["role"], row["name"], row["issued"] or 0))
    return rows, revocations, warnings


def _valid_rows(known: _Certificates, revocations: RevocationList, zones: dict[str, Zone]) -> Iterator[Row]:
    """Yield the certificates that are not revoked, except those of the gateways that `_server_rows` has."""
    for (subject, issued_us), expires_us in known.expiries.items():
        if revocations.applying_to(subject.role, subject.name, issued_us):
            continue
        if subject.role == "client":
            allowed = access.describe(revocations.narrowed(subject, issued_us).access)
        elif subject.zone is None:
            allowed = "everything"
        elif subject.zone not in zones:
            allowed = f"zone {subject.zone}: not added"
        elif subject.name in _gateways_of(zones[subject.zone]):
            continue
        else:
            allowed = _reach(zones[subject.zone])
        yield Row(
            role=subject.role, name=subject.name, access=allowed, issued=issued_us, expires=expires_us, revoked=None
        )


def _server_rows(voters: dict[str, Any], statuses: dict[str, Any], zones: dict[str, Zone]) -> Iterator[Row]:
    """Yield the voters, the connected observers and the registered gateways. They renew their own certificates."""
    for name in voters:
        yield Row(role="peer", name=name, access="votes; has all state", issued=None, expires=None, revoked=None)
    reachable = [status for status in statuses.values() if not isinstance(status, errors.RegistryError)]
    for name in {name for status in reachable for name in status.get("observers", ())}:
        yield Row(role="observer", name=name, access="has all state", issued=None, expires=None, revoked=None)
    for zone in zones.values():
        for name in _gateways_of(zone):
            yield Row(role="gateway", name=name, access=_reach(zone), issued=None, expires=None, revoked=None)


def _gateways_of(zone: Zone) -> list[str]:
    return [name for name, gateway in zone["gateways"].items() if not gateway.get("revoked")]


def _reach(zone: Zone) -> str:
    return f"zone {zone['zone']}: {'retired' if 'retired' in zone else restriction.count_projects(zone)}"


def _until(row: Row) -> str:
    if row["revoked"] is not None:
        return f"revoked {_day(row['revoked'])}"
    if row["expires"] is None:
        return "renews itself"
    day = _day(row["expires"])
    return f"expired {day}" if row["expires"] < known_time.now_us() else day


def _day(time_us: int) -> str:
    return format_time(time_us).partition("T")[0]
