"""Plans the renewal of the certificates on the control machine, where no running process renews them.

A gateway renews its certificate on its own disk, so the copy in raftreg_secrets ages. The playbook updates that copy
from the gateways. It never signs for an existing key, because the key's revocation may be unknown here.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from .errors import Refused

States = Mapping[str, Mapping[str, str]]
"""The sections of inspect.sh, for each machine in this run."""

# As for peers and gateways, a renewal is due after a third of the lifetime of ten years.
_REMAINING_WHEN_DUE = datetime.timedelta(days=3650 * 2 / 3)
# A gateway needs a valid certificate for long enough to start and renew it.
_USABLE_MIN = datetime.timedelta(days=1)
# Every client of the Images API needs the extended authority, which may take an operator months.
_IMAGES_AUTHORITY_NOTICE = datetime.timedelta(days=365)
# More than the time from the inspection to the plan, and less than the day by which certificates are backdated.
_CLOCK_ERROR_MAX = datetime.timedelta(hours=12)
_GATEWAY_CERTIFICATE = re.compile(r"/etc/zonegw/tls/cert\.pem|/var/lib/zonegw/renewed-\w+\.pem")


def plan(secrets: Path, zones: Mapping[str, list[str]], issued: Mapping[str, str], states: States) -> dict[str, Any]:
    """Return the renewals of this run, and `warnings` for the operator. Raises Refused.

    `zones` has the gateways of each zone in this run, and `issued` the file of each zone's certificate from
    images-ca.pem. In the result, `copies` maps the directory of a zone's certificate to its renewal, `new_keys` lists
    the zones that have no valid certificate left, and `images` the files that must be issued again.
    """
    now = datetime.datetime.now(datetime.UTC)
    steps: dict[str, Any] = {"copies": {}, "new_keys": [], "images": [], "warnings": []}
    for zone, hosts in zones.items():
        # By a wrong clock, valid certificates would be replaced with invalid ones.
        if wrong := _with_other_time(hosts, states, now):
            steps["warnings"].append(
                f"The clocks of {wrong[0]} and the control machine differ by more than 12 hours, so the certificates "
                f"of the zone {zone} are not renewed. Set the clock."
            )
            continue
        _plan_copy(steps, secrets / "registry", zone, hosts, states, now)
        if zone in issued and (end := _end_of(Path(issued[zone]))) and end - now < _REMAINING_WHEN_DUE:
            steps["images"].append(issued[zone])
    steps["operator"] = _is_operator_due(secrets / "registry", now)
    return steps


def _plan_copy(
    steps: dict[str, Any], registry: Path, zone: str, hosts: list[str], states: States, now: datetime.datetime
) -> None:
    """Add to `steps` what gives the control machine the zone's latest certificate, or else a valid one."""
    directory = registry / "gateways" / f"{zone}-1" / "tls"
    copy = _first_certificate(directory / "cert.pem")
    if copy is None:
        return
    renewals = [chain for host in hosts for chain in _renewals_of(copy, states.get(host, {}))]
    latest = max(renewals, key=lambda chain: _end(chain[0]), default=None)
    if latest is not None and _end(latest[0]) > max(_end(copy), now + _USABLE_MIN):
        steps["copies"][str(directory)] = "".join(part.public_bytes(Encoding.PEM).decode() for part in latest)
    elif _end(copy) < now + _USABLE_MIN:
        if left_out := [host for host in hosts if host not in states]:
            raise Refused(
                f"The certificate in {directory} has expired, and no gateway in this run has a renewal. Include "
                f"{left_out[0]} in the run. If it is lost too, give the zone a new key: `raftreg certificate add "
                f"{registry} --gateway {zone}-1={zone} --replace`."
            )
        steps["new_keys"].append(zone)
        steps["warnings"].append(f"No machine has a valid certificate of the zone {zone}, so the zone gets a new key.")


def _renewals_of(copy: x509.Certificate, state: Mapping[str, str]) -> Iterator[list[x509.Certificate]]:
    """Yield each of a machine's certificates with the key of `copy`, followed by its issuer's. Their signatures are
    checked later, by `raftreg certificate renew`.
    """
    for file in filter(_GATEWAY_CERTIFICATE.fullmatch, state):
        chain = _parse(state[file])
        if chain and chain[0].public_key().public_numbers() == copy.public_key().public_numbers():  # type: ignore[union-attr]
            yield chain


def _is_operator_due(registry: Path, now: datetime.datetime) -> bool:
    """Return whether the operator's certificate is due for renewal. A renewal can't outlast the authority."""
    end = _end_of(registry / "clients/operator/tls/cert.pem")
    authority_end = _end_of(registry / "ca.pem")
    return end is not None and authority_end is not None and end - now < _REMAINING_WHEN_DUE and end < authority_end


def check_operator(secrets: Path) -> None:
    """Raise Refused if the operator's certificate has expired, since the playbook then can't query the registry."""
    now = datetime.datetime.now(datetime.UTC)
    end = _end_of(secrets / "registry/clients/operator/tls/cert.pem")
    if end is not None and end < now:
        raise Refused(
            f"The operator's certificate has expired on {end.date()}, and the control machine's clock says "
            f"{now.date()}. If that is right, run `raftreg certificate add {secrets}/registry --operator --replace`."
        )


def check_images_authority(secrets: Path, extends: bool, states: States) -> list[str]:
    """Return a warning if images-ca.pem expires soon and this run doesn't extend it.

    Raises Refused if the run `extends` it, but can't do so safely.
    """
    now = datetime.datetime.now(datetime.UTC)
    file = secrets / "images-ca.pem"
    end = _end_of(file)
    if extends and end is None:
        raise Refused(f"raftreg_extend_images_ca: there is no authority in {file}.")
    if extends and (wrong := _with_other_time(list(states), states, now)):
        raise Refused(f"raftreg_extend_images_ca: the clocks of {wrong[0]} and the control machine differ. Set them.")
    if extends or end is None or end - now > _IMAGES_AUTHORITY_NOTICE:
        return []
    return [
        f"{file} is valid until {end.date()}, and no client can use the Images API after that. Run this playbook with "
        "-e raftreg_extend_images_ca=true, and give all clients the new file."
    ]


def _with_other_time(hosts: list[str], states: States, now: datetime.datetime) -> list[str]:
    """Return those of the inspected `hosts` whose clocks disagree with the control machine's."""
    times = {host: states[host]["time"] for host in hosts if "time" in states.get(host, ())}
    return [host for host, time in times.items() if abs(int(time) - now.timestamp()) > _CLOCK_ERROR_MAX.total_seconds()]


def _end_of(file: Path) -> datetime.datetime | None:
    certificate = _first_certificate(file)
    return None if certificate is None else _end(certificate)


def _first_certificate(file: Path) -> x509.Certificate | None:
    """Return the first certificate in a PEM file, or None if the file is missing or has none."""
    chain = _parse(file.read_text(errors="replace")) if file.exists() else []
    return chain[0] if chain else None


def _parse(text: str) -> list[x509.Certificate]:
    """Return the certificates in PEM text, or none if one of them is corrupt."""
    blocks = re.findall(r"(?s)-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", text)
    with suppress(ValueError, x509.InvalidVersion):
        return [x509.load_pem_x509_certificate(block.encode()) for block in blocks]
    return []


def _end(certificate: x509.Certificate) -> datetime.datetime:
    # The cryptography package of Debian 12 lacks the first attribute, and later versions deprecate the second.
    if hasattr(certificate, "not_valid_after_utc"):
        return certificate.not_valid_after_utc
    return certificate.not_valid_after.replace(tzinfo=datetime.UTC)
