"""The files of `make package` on the control machine, and which of them each machine gets."""

from __future__ import annotations

import email
import io
import re
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .errors import Refused

WHEEL = "wheel"
OLDEST_RELEASE = "0.6.0"
"""The oldest release that these playbooks install or upgrade. A release runs only beside its predecessor."""
_PATTERNS = ("raftreg_*.deb", "raftreg_*_wheel.tar.gz")


@dataclass(frozen=True)
class Package:
    """A Debian package or a wheel archive. Its `version` is RELEASE-BUILD+SYSTEM."""

    file: Path
    version: str
    architecture: str = "all"


def release_of(version: str) -> str:
    return version.partition("-")[0]


def system_of(version: str) -> str:
    return version.partition("+")[2]


def _is_too_old(version: str) -> bool:
    return _numbers(release_of(version)) < _numbers(OLDEST_RELEASE)


def _numbers(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)]


def find(place: Path) -> list[Package]:
    """Return the package `place`, or those in that directory and in its subdirectory `packages`.

    Raises Refused if there is none, if they are of different releases, or if their release is too old.
    """
    below = [file for folder in (place, place / "packages") for name in _PATTERNS for file in sorted(folder.glob(name))]
    if not (packages := [_read(file) for file in ([place] if place.is_file() else below)]):
        raise Refused(f"There is no {' and no '.join(_PATTERNS)} in {place}. Put one there, or set raftreg_package.")
    if len({release_of(package.version) for package in packages}) > 1:
        raise Refused(f"These packages are of different releases: {_names(packages)}. Remove the outdated ones.")
    if _is_too_old(packages[0].version):
        raise Refused(f"{packages[0].file} is older than release {OLDEST_RELEASE}. Use the playbooks in that package.")
    return packages


def _read(file: Path) -> Package:
    try:
        with file.open("rb") as stream:
            if stream.read(8) != b"!<arch>\n":
                return Package(file, _read_member(file.read_bytes(), "raftreg/version").strip())
            # The second member of this `ar` archive has the metadata. Not every control machine has dpkg.
            _, members = (stream.read(int(stream.read(60)[48:58])) for _ in range(2))
        fields = email.message_from_string(_read_member(members, "./control"))
        if fields["Package"] == "raftreg":
            return Package(file, fields["Version"], fields["Architecture"])
    except (tarfile.TarError, KeyError, ValueError, EOFError):
        pass
    raise Refused(f"{file} is neither of {' and '.join(_PATTERNS)}, or is incomplete. `make package` builds these.")


def _read_member(archive: bytes, name: str) -> str:
    with tarfile.open(fileobj=io.BytesIO(archive)) as members:
        return (members.extractfile(name) or io.BytesIO()).read().decode()


def _names(packages: list[Package]) -> str:
    return ", ".join(str(package.file) for package in packages)


def choose(host: str, state: Mapping[str, str], packages: list[Package], wants_wheel: bool) -> dict[str, Any]:
    """Select the package for a machine from its inspected `state`, or raise Refused.

    A machine keeps its kind of installation: Debian package or wheel.
    """
    installed = state["version"]
    if installed and _is_too_old(installed):
        raise Refused(
            f"{host} has release {release_of(installed)}. First upgrade the cloud to {OLDEST_RELEASE}, with the "
            "playbook of that release, and run `raftreg level raise` there; or see docs/guide/upgrade-older.md."
        )
    system, _, architecture = state["system"].partition(" ")
    has_wheel = system_of(installed).startswith(WHEEL)
    has_deb = bool(installed) and not has_wheel
    if has_deb and wants_wheel:
        raise Refused(f"{host} has the Debian package. For raftreg_wheel, run `apt remove raftreg` there first.")
    fitting = [
        package
        for package in packages
        if architecture and system_of(package.version) == system and package.architecture in ("all", architecture)
    ]
    if is_wheel := wants_wheel or has_wheel or not (fitting or has_deb):
        fitting = [package for package in packages if system_of(package.version) == WHEEL]
    if not fitting:
        kinds = [f"a package that `make package` built on {state['system']}"] * (not (wants_wheel or has_wheel))
        kinds = kinds * bool(architecture) + [_PATTERNS[1]] * is_wheel
        raise Refused(f"{host} needs {', or '.join(kinds)}. Put it into `packages`; found only {_names(packages)}.")
    if len({package.version for package in fitting}) > 1:
        raise Refused(f"Several packages fit {host}: {_names(fitting)}. Leave one.")
    if is_wheel and not state["python"] and (not architecture or "python3" in state["programs"].split()):
        raise Refused(f"{host} has no Python 3.11 or later. Install one, with its module venv.")
    package = fitting[0]
    return {
        "file": str(package.file),
        "version": package.version,
        "is_outdated": installed != package.version,
        "is_in_use": bool(installed and state["running"]),
        "python": (state["python"] or "/usr/bin/python3") if is_wheel else "",
    }


def check_same_release(host: str, installed: str, chosen: Mapping[str, Any]) -> None:
    """Raise Refused if `deploy` would change a machine's build, except to the same release for another system."""
    wanted = chosen["version"]
    has_moved = release_of(installed) == release_of(wanted) and system_of(installed) != system_of(wanted)
    if installed not in ("", wanted) and not has_moved:
        raise Refused(
            f"{host} has release {installed}, and {chosen['file']} is {wanted}. Run raftreg.cloud.upgrade first, or "
            "name the package that the machines have."
        )
