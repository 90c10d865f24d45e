"""`make deps`: installs what tests need beyond Python and make. Only this module installs system packages.

It uses the standard library only and needs no environment. What can't be installed is skipped, and named at the end
with the reason; tests that need it are skipped too. The exit status is 1 only if set-up itself lacks something.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from chaos.cluster import environment
from chaos.cluster.programs import BIN_DIR, CONDA_DIR, program
from ops.dev import setup

TOXIPROXY_VERSION = "v2.12.0"
TOXIPROXY_MODULE = "github.com/Shopify/toxiproxy/v2/cmd/server"
TOXIPROXY = BIN_DIR / "toxiproxy-server"
ETCD_VERSION = "v3.7.5"
ETCD_MODULE = "go.etcd.io/etcd/server/v3"
ETCD = setup.RUN_DIR / "etcd" / "etcd"
NEWEST_PYTHON = (setup.ROOT / ".python-version").read_text(encoding="utf-8").strip()
ALERTMANAGER_TEMPLATES = Path("/usr/share/prometheus/alertmanager")
# Programs from conda-forge, and their packages. One call installs all, because reading the channel takes longest.
CONDA_PACKAGES = {
    "weed": "seaweedfs>=4.18,<5",
    f"python{NEWEST_PYTHON}": f"python={NEWEST_PYTHON}",
    "helm": "kubernetes-helm>=4.2,<5",
    "kube-apiserver": "kubernetes-server=1.34",  # with the kubelet and all other servers
    "kubectl": "kubernetes-client=1.34",
    "etcd": "etcd",  # only for Kubernetes: this release is years old
    "coredns": "coredns",
}
GUEST_DIR = setup.RUN_DIR / "guest"
GUEST_AGENT = GUEST_DIR / "usr/sbin/qemu-ga"
OVN_DIR = setup.RUN_DIR / "ovn"
OVN_NORTHD = OVN_DIR / "usr/bin/ovn-northd"
RABBITMQ_DIR = setup.RUN_DIR / "rabbitmq"
RABBITMQ_SCRIPT = "usr/lib/rabbitmq/lib/rabbitmq_server-*/sbin/rabbitmq-server"
ERLANG_PARTS = ("eldap", "inets", "mnesia", "os-mon", "parsetools", "ssl", "syntax-tools", "tools", "xmerl")
# The packages of `make cloud`, each with one of its files.
CLOUD_PACKAGES = {
    "binutils": "usr/bin/as",
    "libvirt-daemon": "usr/sbin/libvirtd",
    "libvirt-daemon-driver-qemu": "usr/lib/*/libvirt/connection-driver/libvirt_driver_qemu.so",
    "mariadb-client-core": "usr/bin/mariadb",
    "mariadb-server-core": "usr/sbin/mariadbd",
    "procps": "usr/bin/uptime",
    "python3-libvirt": "usr/lib/python3/dist-packages/libvirt.py",
    "qemu-block-extra": "usr/lib/*/qemu/block-rbd.so",
    "qemu-system-x86": "usr/bin/qemu-system-x86_64",
}

# A busy core with a slow line needs a few minutes.
BUILD_TIMEOUT_S = 600
# One Debian package and its dependencies over a slow line.
INSTALL_TIMEOUT_S = 600
OUTPUT_LINES_MAX = 5
# Where installers put Go, in case PATH lacks it.
GO_DIRECTORIES = ("/usr/local/go/bin", "/usr/lib/go/bin", "/opt/homebrew/bin", "/snap/bin")


class Skipped(Exception):
    """This dependency can't be installed here. The message has the reason and, if there is one, the remedy."""


@dataclass(frozen=True)
class Dependency:
    """One dependency. `install` returns what it did, or raises Skipped; set-up works without it unless `needed`."""

    name: str
    purpose: str
    install: Callable[[], str]
    needed: bool = False


def main(arguments: Sequence[str]) -> int:
    """Install what can be installed, then print what was skipped and why."""
    if not ON_REQUEST.keys() >= set(arguments):
        raise setup.SetupError(f"make deps takes no arguments or {', '.join(ON_REQUEST)}, not: {' '.join(arguments)}")
    skipped, lacking = [], False
    for dependency in [ON_REQUEST[name] for name in arguments] or DEPENDENCIES:
        try:
            print(f"deps: {dependency.name}: {dependency.install()}", flush=True)
        except Skipped as reason:
            skipped.append(f"deps: skipped {dependency.name} ({dependency.purpose}): {reason}")
            lacking |= dependency.needed
    print("\n".join(skipped) if skipped else "deps: nothing was skipped", flush=True)
    return 1 if lacking else 0


def environments() -> str:
    """Python's modules for virtual environments. Debian has them in a package of their own."""
    modules = "import ssl, venv, ensurepip"
    if _succeeds([sys.executable, "-I", "-c", modules]):
        return f"{sys.executable} has them"
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    _install_package(f"python{version}-venv", or_else="dnf install python3, apk add python3 or brew install python")
    if not _succeeds([sys.executable, "-I", "-c", modules]):
        raise Skipped(f"python{version}-venv is installed, but {sys.executable} still lacks the modules")
    return "installed"


def c_compiler() -> str:
    """A C compiler that can build a shared library against the C library's headers."""
    if compiler := _working_compiler():
        return f"{compiler} works"
    if sys.platform == "darwin":
        raise Skipped("run: xcode-select --install")
    _install_package("gcc", "libc6-dev", or_else="dnf install gcc, or apk add build-base")
    if compiler := _working_compiler():
        return f"installed {compiler}"
    raise Skipped("gcc is installed but can't compile")


def toxiproxy() -> str:
    """A Toxiproxy server in .run/bin, built from its source by Go."""
    return _build(TOXIPROXY_MODULE, TOXIPROXY_VERSION, TOXIPROXY)


def etcd() -> str:
    """The etcd that benchmarks compare with, built from its source by Go. That takes two minutes."""
    return _build(ETCD_MODULE, ETCD_VERSION, ETCD)


def find_go() -> str | None:
    """The program `go`, if it is installed."""
    return shutil.which("go", path=os.pathsep.join([os.environ.get("PATH", os.defpath), *GO_DIRECTORIES]))


def go_environment() -> dict[str, str]:
    """The variables for `go`. Its caches are in .run if the caller has no writable home directory."""
    # Go downloads modules, so it needs the caller's proxies and certificates, as pip does.
    env = environment.for_pip(os.environ)
    if not os.access(env.get("HOME", ""), os.W_OK):
        cache = setup.RUN_DIR / "go"
        env |= {"GOPATH": str(cache / "path"), "GOCACHE": str(cache / "build")}
    # Without it Go's files are read-only, and make clean can't remove them.
    env["GOFLAGS"] = f"{env.get('GOFLAGS', '')} -modcacherw".strip()
    return env


def _build(package: str, version: str, target: Path) -> str:
    """Build a Go package into the program `target`, unless that has this version already. Raises Skipped.

    The package becomes the dependency of an empty module, because `go install` refuses a module with `replace` lines.
    """
    marker = target.with_name(f"{target.name}.version")
    if target.exists() and marker.exists() and marker.read_text(encoding="utf-8") == version:
        return f"{version} is already built"
    go = find_go()
    if go is None:
        raise Skipped(f"there is no Go in PATH, which builds {target.name}")
    setup.say(f"building {target.name} {version}")
    target.parent.mkdir(parents=True, exist_ok=True)
    env = go_environment() | {"CGO_ENABLED": "0"}
    steps = ["mod", "init", "building"], ["get", f"{package}@{version}"], ["build", "-o", "built", package]
    with tempfile.TemporaryDirectory(prefix="building-", dir=target.parent) as directory:
        for step in steps:
            _run([go, *step], env, BUILD_TIMEOUT_S, Path(directory))
        os.replace(Path(directory, "built"), target)
    marker.write_text(version, encoding="utf-8")
    return f"built {version}"


def _install_package(*packages: str, or_else: str) -> None:
    """Install Debian packages as root, or through sudo without a password. Raises Skipped."""
    _need_apt(or_else)
    as_root = _as_root(f"apt-get install {' '.join(packages)}")
    env = environment.for_pip(os.environ) | {"DEBIAN_FRONTEND": "noninteractive"}
    install = [*as_root, "apt-get", "install", "--yes", "--no-install-recommends", *packages]
    try:
        _run(install, env, INSTALL_TIMEOUT_S)
    except Skipped:
        # The package lists may be missing or old: fetch them, then try once more.
        _run([*as_root, "apt-get", "update"], env, INSTALL_TIMEOUT_S)
        _run(install, env, INSTALL_TIMEOUT_S)


def _unpack_package(package: str, directory: Path, *, or_else: str) -> None:
    """Put the files of a Debian package below `directory`, without running its scripts. Raises Skipped."""
    _need_apt(or_else)
    env, download = environment.for_pip(os.environ), ["apt-get", "download", package]
    try:
        _run(download, env, INSTALL_TIMEOUT_S, directory)
    except Skipped:
        _run([*_as_root("apt-get update"), "apt-get", "update"], env, INSTALL_TIMEOUT_S)
        _run(download, env, INSTALL_TIMEOUT_S, directory)
    for file in directory.glob(f"{package}_*.deb"):
        _run(["dpkg-deb", "--extract", str(file), str(directory)], env, INSTALL_TIMEOUT_S)


def _need_apt(or_else: str) -> None:
    if shutil.which("apt-get") is None:
        raise Skipped(f"there is no apt-get here; install by hand: {or_else}")


def _as_root(line: str) -> list[str]:
    """What to put before a command that needs root. Raises Skipped, which names `line`."""
    if os.geteuid() == 0:
        return []
    if not (shutil.which("sudo") and _succeeds(["sudo", "-n", "true"])):
        raise Skipped(f"that needs root: {line}")
    return ["sudo", "-n", "--preserve-env=DEBIAN_FRONTEND,http_proxy,https_proxy"]


def _working_compiler() -> str | None:
    """The C compiler that builds a shared library from a program with system headers; None if there is none."""
    source = "#include <stdio.h>\n#include <pthread.h>\nint raftreg_probe(void) { return 0; }\n"
    for name in ("cc", "gcc", "clang"):
        if (path := shutil.which(name)) and _succeeds(
            [path, "-shared", "-fPIC", "-x", "c", "-", "-o", "/dev/null"], source
        ):
            return path
    return None


def _succeeds(command: Sequence[str], given: str = "") -> bool:
    try:
        done = subprocess.run(command, input=given.encode(), capture_output=True, check=False, timeout=60)
    except (OSError, subprocess.TimeoutExpired):
        return False
    return done.returncode == 0


def _run(command: Sequence[str], env: dict[str, str], timeout_s: float, directory: Path = setup.ROOT) -> None:
    """Run a command. If it fails, raises Skipped with the end of its output."""
    try:
        done = subprocess.run(
            command,
            env=env,
            cwd=directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise Skipped(f"'{' '.join(command)}' took longer than {timeout_s} s") from error
    if done.returncode != 0:
        output = done.stdout.decode("utf-8", "replace").strip().splitlines()[-OUTPUT_LINES_MAX:]
        raise Skipped(" | ".join([f"'{' '.join(command)}' failed ({done.returncode})", *output]))


def faketime() -> str:
    """The program faketime with its library, which shifts the clock of a process."""
    if shutil.which("faketime"):
        return "is installed"
    _install_package("faketime", or_else="dnf install libfaketime, or apk add libfaketime")
    return "installed"


def haproxy() -> str:
    """HAProxy. Debian's package also starts it as a service, which listens on no port."""
    if program("haproxy"):
        return "is installed"
    _install_package("haproxy", or_else="dnf install haproxy, apk add haproxy or brew install haproxy")
    return "installed"


def prometheus() -> str:
    """Prometheus and promtool in .run/bin, out of Debian's packages. These are not installed: that would start a
    service which listens on all addresses."""
    names = ("prometheus", "promtool")
    if all(map(program, names)):
        return "is installed"
    with tempfile.TemporaryDirectory() as directory:
        unpacked = Path(directory)
        for name in names:
            if not (unpacked / "usr" / "bin" / name).exists():  # before Debian 13, the first package has both
                _unpack_package(name, unpacked, or_else="apk add prometheus, or brew install prometheus")
            BIN_DIR.mkdir(parents=True, exist_ok=True)
            shutil.copy(unpacked / "usr" / "bin" / name, BIN_DIR / f"{name}.new")
            os.replace(BIN_DIR / f"{name}.new", BIN_DIR / name)
    return f"unpacked into {BIN_DIR}"


def alertmanager() -> str:
    """Provide Alertmanager and amtool in .run/bin, out of Debian's package. Installing it would start a service.

    Debian's build reads its default templates from a fixed directory, so only those are put into the system.
    """
    # .run/bin can outlive the system that it was filled on.
    lacks_templates = (BIN_DIR / "alertmanager").exists() and not ALERTMANAGER_TEMPLATES.is_dir()
    if program("alertmanager") and program("amtool") and not lacks_templates:
        return "is installed"
    with tempfile.TemporaryDirectory() as directory:
        unpacked = Path(directory)
        _unpack_package("prometheus-alertmanager", unpacked, or_else="apk add alertmanager")
        templates = map(str, (unpacked / ALERTMANAGER_TEMPLATES.relative_to("/")).glob("*.tmpl"))
        install = ["install", "-D", "-m", "644", "-t", str(ALERTMANAGER_TEMPLATES), *templates]
        as_root = _as_root("apt-get install prometheus-alertmanager")
        _run([*as_root, *install], dict(os.environ), INSTALL_TIMEOUT_S)
        BIN_DIR.mkdir(parents=True, exist_ok=True)
        for source, name in (("prometheus-alertmanager", "alertmanager"), ("amtool", "amtool")):
            shutil.copy(unpacked / "usr" / "bin" / source, BIN_DIR / f"{name}.new")
            os.replace(BIN_DIR / f"{name}.new", BIN_DIR / name)
    return f"unpacked into {BIN_DIR}"


def chromium() -> str:
    """Chromium, which Playwright drives. No browser is downloaded from elsewhere."""
    if shutil.which("chromium") or shutil.which("chromium-browser"):
        return "is installed"
    _install_package("chromium", "fonts-dejavu-core", or_else="dnf install chromium, or apk add chromium")
    return "installed"


def web_servers() -> str:
    """nginx and Tinyproxy in .run/bin, out of Debian's packages. Installing them would start services."""
    for package, path in (("nginx", "usr/sbin/nginx"), ("tinyproxy-bin", "usr/bin/tinyproxy")):
        name = Path(path).name
        if program(name) is None:
            with tempfile.TemporaryDirectory() as directory:
                _unpack_package(package, Path(directory), or_else=f"dnf install {name}, or brew install {name}")
                if not _succeeds([f"{directory}/{path}", "-v"]):
                    raise Skipped(f"{name} needs further packages: apt-get install {package}")
                BIN_DIR.mkdir(parents=True, exist_ok=True)
                shutil.copy(Path(directory, path), BIN_DIR / f"{name}.new")
                os.replace(BIN_DIR / f"{name}.new", BIN_DIR / name)
    return "are installed"


def ceph() -> str:
    """Ceph's servers, tools and Python binding. Without a configuration, none of them listens."""
    if all(map(program, ("ceph-mgr", "ceph-mon", "ceph-osd", "radosgw", "rbd", "rbd-mirror"))):
        return "is installed"
    packages = ("ceph-mgr", "ceph-mon", "ceph-osd", "ceph-common", "rbd-mirror")
    _install_package(*packages, "radosgw", or_else=f"dnf install {' '.join(packages)} ceph-radosgw")
    return "installed"


def disk_tools() -> str:
    """The programs that make, convert and back up disk images."""
    packages = {"qemu-img": "qemu-utils", "mke2fs": "e2fsprogs", "restic": "restic"}
    if missing := [package for name, package in packages.items() if program(name) is None]:
        _install_package(*missing, or_else="dnf install qemu-img e2fsprogs restic")
    return "are installed"


def wrk() -> str:
    """The HTTP load generator wrk."""
    if shutil.which("wrk"):
        return "is installed"
    _install_package("wrk", or_else="apk add wrk, or brew install wrk")
    return "installed"


def tools() -> str:
    """Small programs that tests call: those of the guide's commands, and those that check and try the packages."""
    packages = {
        "curl": "curl", "debootstrap": "debootstrap", "git": "git", "groff": "groff-base", "ip": "iproute2",
        "jq": "jq", "mount": "mount", "openssl": "openssl", "pgrep": "procps", "systemd-analyze": "systemd",
        "systemd-nspawn": "systemd-container", "nft": "nftables", "strace": "strace",
    }  # fmt: skip
    if missing := [package for name, package in packages.items() if program(name) is None]:
        _install_package(*missing, or_else=" ".join(missing))
    return "are installed"


def rabbitmq_server() -> str | None:
    """The script that runs RabbitMQ in the foreground, as the calling user."""
    found = (path for root in (RABBITMQ_DIR, Path("/")) for path in root.glob(RABBITMQ_SCRIPT))
    return next(map(str, found), None)


def rabbitmq() -> str:
    """RabbitMQ in .run, out of Debian's package. Installing that would start a broker on all addresses."""
    if rabbitmq_server() and program("erl"):
        return "is installed"
    _install_package(*(f"erlang-{part}" for part in ERLANG_PARTS), or_else="dnf install rabbitmq-server")
    RABBITMQ_DIR.mkdir(parents=True, exist_ok=True)
    _unpack_package("rabbitmq-server", RABBITMQ_DIR, or_else="dnf install rabbitmq-server")
    return f"unpacked into {RABBITMQ_DIR}"


def missing_cloud_packages() -> list[str]:
    """Those of CLOUD_PACKAGES that are not installed."""
    return [package for package, file in CLOUD_PACKAGES.items() if not any(Path("/").glob(file))]


def hypervisor_and_database() -> str:
    """What a running Nova needs. These packages have programs only: those with the services are left out."""
    if missing := missing_cloud_packages():
        _install_package(*missing, or_else="nothing else will do, as make cloud needs Debian")
    return "are installed"


def linux_guest() -> str:
    """A boot loader, and in .run a kernel, BusyBox and qemu's agent. Installing those would change this machine."""
    if GUEST_AGENT.exists() and program("syslinux") and program("mcopy"):
        return "is installed"
    or_else, newest = "nothing else will do, as its test needs Debian", "linux-image-cloud-amd64"
    _install_package("syslinux", "mtools", or_else=or_else)
    shutil.rmtree(GUEST_DIR, ignore_errors=True)
    GUEST_DIR.mkdir(parents=True)
    _unpack_package(newest, GUEST_DIR, or_else=or_else)
    needs = subprocess.check_output(["dpkg-deb", "--field", *GUEST_DIR.glob("*.deb"), "Depends"], text=True)
    for package in (*re.findall(r"linux-image-\S+", needs), "busybox-static", "qemu-guest-agent"):
        _unpack_package(package, GUEST_DIR, or_else=or_else)
    return f"unpacked into {GUEST_DIR}"


def ovn() -> str:
    """Install OVN's tools and database server, whose packages have no services, and unpack `ovn-northd` into .run.

    Installing the package of `ovn-northd` would start it as a service.
    """
    if OVN_NORTHD.exists() and program("ovsdb-server") and program("ovn-trace"):
        return "is installed"
    or_else = "nothing else will do, as its test needs Debian"
    _install_package("openvswitch-common", "ovn-common", or_else=or_else)
    shutil.rmtree(OVN_DIR, ignore_errors=True)
    OVN_DIR.mkdir(parents=True, exist_ok=True)
    _unpack_package("ovn-central", OVN_DIR, or_else=or_else)
    return f"unpacked into {OVN_DIR}"


def openstack() -> str:
    """The Python environment with OpenStack's services."""
    try:
        setup.prepare(setup.OPENSTACK)
    except setup.SetupError as error:
        raise Skipped(str(error)) from None
    return f"are in {setup.OPENSTACK.path}"


def conda_programs() -> str:
    """What Debian lacks, from conda-forge in .run/conda."""
    if all(map(program, CONDA_PACKAGES)):
        return "are installed"
    if (micromamba := shutil.which("micromamba")) is None:
        raise Skipped(f"there is no micromamba in PATH; install it, or all of {', '.join(CONDA_PACKAGES)}")
    shutil.rmtree(CONDA_DIR, ignore_errors=True)
    command = [micromamba, "create", "--yes", "--prefix", str(CONDA_DIR), "--override-channels", "-c", "conda-forge"]
    _run([*command, *CONDA_PACKAGES.values()], environment.for_pip(os.environ), INSTALL_TIMEOUT_S)
    return f"installed into {CONDA_DIR}"


DEPENDENCIES = (
    Dependency("venv modules", "every target needs them", environments, needed=True),
    Dependency("C compiler", "tests that record what reached the disk, or shift the clock", c_compiler),
    Dependency("faketime", "tests with the clock 400 days ahead", faketime),
    Dependency("HAProxy", "tests of several gateways behind ops/deploy/haproxy.cfg", haproxy),
    Dependency("Prometheus", "tests of alerts and dashboards", prometheus),
    Dependency("Alertmanager", "tests of notifications", alertmanager),
    Dependency("nginx and Tinyproxy", "tests of imports from the web, and of HTTP proxies", web_servers),
    Dependency(f"SeaweedFS, Kubernetes, Python {NEWEST_PYTHON}", "tests of S3, Helm and that Python", conda_programs),
    Dependency("Ceph", "tests of the RBD store, of clones, and of S3", ceph),
    Dependency("qemu-img, e2fsprogs and restic", "tests of conversions, and the benchmark of backups", disk_tools),
    Dependency("curl, jq and other tools", "tests of the guide and of the packages", tools),
    Dependency("wrk", "the benchmark of reads", wrk),
    Dependency("RabbitMQ", "tests of notifications, and make cloud", rabbitmq),
    Dependency("libvirt, qemu and MariaDB", "make cloud and its tests", hypervisor_and_database),
    Dependency("a Linux guest", "the test of restored volumes with ext4", linux_guest),
    Dependency("OVN", "the test of restored firewalls", ovn),
    Dependency("Chromium", "tests of the console in a browser", chromium),
    Dependency("Toxiproxy", "tests of links with Toxiproxy beside the built-in proxy", toxiproxy),
    Dependency("Keystone, Nova, Neutron and Cinder", "make cloud and its tests", openstack),
)
# These take long, and no test of every change needs them. `make deps ARGS=NAME` installs one.
ON_REQUEST = {"etcd": Dependency("etcd", "benchmarks and their tests", etcd, needed=True)}
