"""Each machine of an inventory gets the package of its operating system."""

import importlib.metadata
import tarfile
from pathlib import Path

import pytest

from chaos.checkout import ROOT
from ops.ansible.plugins.plugin_utils import packages
from ops.ansible.plugins.plugin_utils.errors import Refused
from ops.ansible.plugins.plugin_utils.packages import Package
from ops.package import release, wheel_archive

BUILT = [
    Package(Path("twelve"), "0.10.0-7+debian12", "amd64"),
    Package(Path("arm"), "0.10.0-7+debian12", "arm64"),
    Package(Path("thirteen"), "0.10.0-7+debian13", "amd64"),
    Package(Path("wheel"), "0.10.0-7+wheel"),
]


def chosen(system, version="", built=BUILT, wheel=False, python="/usr/bin/python3.12"):
    state = {"system": system, "version": version, "python": python, "programs": "python3", "running": ""}
    package = packages.choose("host", state, built, wheel)
    packages.check_same_release("host", version, package)
    return package["file"]


def test_a_machine_gets_the_package_of_its_system_or_else_the_wheel():
    systems = ("debian12 amd64", "debian12 arm64", "debian13 amd64", "ubuntu24.04 amd64", "rocky9.5")
    assert [*map(chosen, systems)] == ["twelve", "arm", "thirteen", "wheel", "wheel"]
    assert chosen("debian13 amd64", "0.10.0-7+debian12") == "thirteen"
    assert chosen("debian13 amd64", wheel=True) == chosen("debian13 amd64", "0.10.0-7+wheel.broken") == "wheel"


@pytest.mark.parametrize(
    ("machine", "message"),
    [
        ({"built": BUILT[:2]}, "built on debian13 amd64, or raftreg_"),
        ({"built": BUILT[3:], "version": "0.10.0-7+debian12"}, r"built on debian13 amd64\. "),
        ({"built": [*BUILT, Package(Path("newer"), "0.10.0-8+debian13")]}, "Several packages fit"),
        ({"version": "0.6.0-5+debian13"}, "Run raftreg.cloud.upgrade first"),
        ({"version": "0.5.0-9+wheel"}, "has release 0.5.0. First upgrade the cloud to 0.6.0"),
        ({"version": "0.3.0-5"}, "has release 0.3.0. First upgrade the cloud to 0.6.0"),
        ({"version": "0.10.0-7+debian13", "wheel": True}, "apt remove raftreg"),
        ({"wheel": True, "python": ""}, "no Python 3.11"),
    ],
)
def test_a_machine_that_no_package_fits_is_refused(machine, message):
    with pytest.raises(Refused, match=message):
        chosen("debian13 amd64", **machine)


def test_a_package_that_is_too_old_for_the_playbooks_is_refused(tmp_path):
    (tmp_path / "version").write_text("0.5.0-1+wheel\n")
    with tarfile.open(tmp_path / "raftreg_0.5.0_wheel.tar.gz", "w:gz") as archive:
        archive.add(tmp_path / "version", "raftreg/version")
    with pytest.raises(Refused, match="Use the playbooks in that package"):
        packages.find(tmp_path)


@pytest.mark.release
def test_the_wheel_archive_is_found_and_a_truncated_one_is_refused(tmp_path):
    archive = wheel_archive.build(release.build_wheel(ROOT, tmp_path / "packages"))
    (found,) = packages.find(tmp_path)
    assert (found.file, packages.system_of(found.version)) == (archive, "wheel")
    assert packages.release_of(found.version) == importlib.metadata.version("raftreg")
    archive.write_bytes(archive.read_bytes()[:100_000])
    with pytest.raises(Refused, match="incomplete"):
        packages.find(tmp_path)
