"""The checks of files, certificates and addresses in `raftreg config check` and `zonegw config check`.

Each `*_problems` function returns one message per problem, which begins with the full key. No check changes anything.
"""

from __future__ import annotations

import dataclasses
import datetime
import errno
import os
import socket
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.x509.oid import NameOID

from raftreg.credentials import certificates, lineage
from raftreg.credentials.expiry import warnings_of
from raftreg.credentials.holder import LoadedCertificates, configured_expiries
from raftreg.service.causes import PORT_IN_USE_ADVICE, cause_of
from raftreg.service.mistakes import warn
from raftreg.service.settings import ConfigError, base_of, keys_of


def certificate_problems(tls: certificates.PemFiles, name: str, role: str, zone: str | None = None) -> list[str]:
    """Return the problems of the TLS files: they must belong together, be usable now, and name this process.

    An expiry that does not keep the process from connecting yet is reported with `mistakes.warn`.
    """
    try:
        loaded = LoadedCertificates.read(tls)
    except ConfigError as error:
        return [f"tls: {error}"]
    certificate = loaded.certificate
    problems = []
    if _is_renewed_at_start(loaded):
        end = certificate.not_valid_after_utc.date()
        warn(f"tls.cert: the certificate {tls.cert} has expired on {end}; the peer renews it when it starts")
    else:
        problems += date_problems("tls.cert", certificate, tls.cert)
    problems += date_problems("tls.ca", loaded.authority, tls.ca)
    for warning in warnings_of(configured_expiries(tls, loaded)):
        warn(f"tls.cert: {warning}")
    try:
        lineage.origin_of(certificate, loaded.authorities)
    except ValueError:
        problems.append(f"tls.cert: {tls.cert} belongs to another cluster than {tls.ca}: copy both files again")
    parts = (NameOID.ORGANIZATIONAL_UNIT_NAME, NameOID.COMMON_NAME, NameOID.ORGANIZATION_NAME)
    actual = [str(field.value) for part in parts for field in certificate.subject.get_attributes_for_oid(part)]
    wanted = [role, name, zone] if zone else [role, name]
    if actual != wanted:
        problems.append(
            f"tls.cert: {tls.cert} was issued for {_describe_subject(actual)}, "
            f"but this is the configuration of {_describe_subject(wanted)}"
        )
    return problems


def _is_renewed_at_start(loaded: LoadedCertificates) -> bool:
    """Return whether the certificate has expired, but belongs to a voter that can still sign its renewal."""
    has_expired = loaded.certificate.not_valid_after_utc < datetime.datetime.now(datetime.UTC)
    return has_expired and loaded.issuer is not None and certificates.is_valid_now(loaded.issuer.certificate)


def date_problems(key: str, certificate: x509.Certificate, file: Path) -> list[str]:
    """Return a problem if the certificate from `file` is not valid now. If it only expires soon, warn instead."""
    message = certificates.validity_problem(certificate, file)
    if message is None:
        return []
    if certificates.is_valid_now(certificate):
        warn(f"{key}: {message}")
        return []
    return [f"{key}: {message}"]


def _describe_subject(parts: list[str]) -> str:
    return " in zone ".join([" ".join(parts[:2]), *parts[2:]])


def listen_problems(addresses: dict[str, tuple[str, int] | None], *, running: bool) -> list[str]:
    """Return the problems that keep this machine from listening at the `addresses`, a map from configuration key to
    address.

    An address that is in use is no problem while the process is `running`.
    """
    problems: list[str] = []
    seen: dict[tuple[str, int], str] = {}
    for key, address in addresses.items():
        if address is None:
            continue
        error = bind_error(address)
        if address[1] != 0 and seen.setdefault(address, key) != key:
            problems.append(f"{key} is the same as {seen[address]}: give each a port of its own")
        elif error is not None and error.errno == errno.EADDRNOTAVAIL:
            problems.append(f"{key}: {address[0]} is not an address of this machine; use one that it has, or 0.0.0.0")
        elif error is not None and error.errno == errno.EADDRINUSE:
            if not running:
                problems.append(
                    f"{key}: can't listen on port {address[1]} of {address[0]}: {error.strerror}; {PORT_IN_USE_ADVICE}"
                )
        elif error is not None:
            problems.append(f"{key}: can't listen on port {address[1]} of {address[0]}: {error.strerror}")
    return problems


def bind_error(address: tuple[str, int]) -> OSError | None:
    """Try to bind a socket to the address. Return the error, or None if that succeeds."""
    try:
        family, kind, _, _, resolved = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(resolved)
    except OSError as error:
        return error
    return None


def host_problems(places: Iterable[tuple[str, str | None]]) -> list[str]:
    """Return a problem for each host that doesn't resolve, or that resolves to a wildcard address.

    `places` are pairs of a key and a URL or HOST:PORT. Whether the hosts respond is not checked; the status shows that.
    """
    problems = []
    for key, place in places:
        if not place:
            continue
        try:
            url = urlsplit(place if "://" in place else f"//{place}")
            resolved = socket.getaddrinfo(url.hostname or "", url.port, type=socket.SOCK_STREAM)
        except (OSError, ValueError) as error:
            problems.append(f"{key}: the host of {place} is not known: {getattr(error, 'strerror', error)}")
            continue
        if resolved[0][4][0] in ("0.0.0.0", "::"):
            problems.append(f"{key}: other machines can't connect to {place}; use an address of that machine")
    return problems


def directory_problems(directories: dict[str, Path | None]) -> list[str]:
    """Return a problem for each directory that this user can neither write to nor create. `directories` maps
    configuration keys to paths.
    """
    problems = []
    for key, directory in directories.items():
        if directory is None:
            continue
        existing = next(path for path in (directory, *directory.parents) if os.path.lexists(path))
        if not os.path.isdir(existing):
            problems.append(f"{key}: {existing} is not a directory")
        elif not os.access(existing, os.W_OK | os.X_OK):
            problems.append(f"{key}: this user can't write to {existing}")
    return problems


def owner_problems(config: Any, file: Path) -> list[str]:
    """Return a problem for each configured file that only its owner can read, if that is not the service's user.

    That user is taken to be the owner of the directory of `file`. A check by root would otherwise miss these problems.
    """
    user = base_of(file).stat().st_uid
    problems = []
    for key, path in [("the configuration", file), *_paths(config, "")]:
        try:
            status = path.stat()
        except FileNotFoundError:
            continue
        except OSError as error:
            problems.append(f"{key}: {cause_of(error)}")
            continue
        if user not in (0, status.st_uid) and not status.st_mode & (stat.S_IRGRP | stat.S_IROTH):
            problems.append(f"{key}: the owner of {file.parent} can't read {path}; run chown {user} {path}")
    return problems


def summary_line(file: Path, warnings: list[str]) -> str:
    """Return the summary line of a configuration check that found no errors."""
    if not warnings:
        return f"{file} is valid"
    return f"{file} can be used, but has {len(warnings)} warning{'s' if len(warnings) > 1 else ''}"


def _paths(value: Any, key: str) -> Iterator[tuple[str, Path]]:
    if isinstance(value, Path):
        yield key, value
    elif isinstance(value, tuple):
        for item in value:
            yield from _paths(item, getattr(item, "key", key))
    elif dataclasses.is_dataclass(value):
        for name, field in keys_of(type(value)).items():
            yield from _paths(getattr(value, field.name), f"{key}.{name}".lstrip("."))
