"""Checks the authorities and certificates on the control machine."""

from __future__ import annotations

import ipaddress
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path

from cryptography import x509

from .errors import Refused


def check_authority(directory: Path, pattern: str, hosts: list[str], states: Mapping[str, Mapping[str, str]]) -> None:
    """Raise Refused unless the hosts' CA files that match `pattern` belong to the authority in `directory`.

    A missing authority is accepted only if all hosts were inspected, and none has such a file.
    """
    has_authority = all((directory / name).exists() for name in ("ca.pem", "ca.key"))
    for host in hosts:
        if host not in states and not has_authority:
            raise Refused(
                f"{directory} has no authority. If it had one, restore it from its backup. To make the first one, run "
                f"without --limit: {host} is left out."
            )
        for file in filter(re.compile(pattern).fullmatch, states.get(host, ())):
            if not has_authority:
                raise Refused(
                    f"{host} has {file}, but {directory} lacks ca.pem or ca.key of that authority. Restore "
                    "the directory from its backup, or set raftreg_secrets to where it is. A cloud that was set "
                    "up by hand can only be upgraded."
                )
            if _public_key(states[host][file], file) != _public_key((directory / "ca.pem").read_text(), "ca.pem"):
                raise Refused(
                    f"{host} belongs to another cloud: its {file} is not the authority in {directory}. Correct the "
                    "inventory or raftreg_secrets, or wipe that machine."
                )


def check_images_authority(secrets: Path) -> None:
    """Raise Refused if the authority for the Images API is missing although it has issued certificates."""
    missing = [name for name in ("images-ca.pem", "images-ca.key") if not (secrets / name).exists()]
    if missing and any(secrets.glob("zones/*/images-*.pem")):
        raise Refused(
            f"{secrets} lacks {missing[0]}. Restore it from its backup. For a new authority, which all "
            "clients must then trust, delete images-ca.* and zones/*/images-*.pem there."
        )


def _public_key(pem: str, file: str) -> object:
    """Return a certificate's public key, which stays the same when an authority's validity is extended."""
    try:
        return x509.load_pem_x509_certificate(pem.encode()).public_key().public_numbers()  # type: ignore[union-attr]
    except ValueError:
        raise Refused(f"{file} is damaged: it is no certificate. Restore it.") from None


def check_certificate(file: str, names: list[str]) -> None:
    """Raise Refused unless `file` has a private key, and a certificate that is valid for all `names`."""
    if b"PRIVATE KEY-" not in Path(file).read_bytes():
        raise Refused(f"raftreg_tls_pem: {file} has no key. Append it to the certificate and its chain.")
    for name in names:
        command = ["openssl", "x509", "-noout", "-in", file, "-checkip" if is_address(name) else "-checkhost", name]
        if "does match" not in subprocess.run(command, capture_output=True, text=True, check=False).stdout:
            raise Refused(
                f"raftreg_tls_pem: {file} does not begin with a certificate for {name}, so clients would refuse it. "
                "Correct it, or raftreg_zone_address and raftreg_public_address."
            )


def is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True
