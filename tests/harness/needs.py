"""A pytest plugin that limits a test to Python, make and the base system. A test declares whatever else it uses:

    @pytest.mark.needs("qemu-img", "ceph")

Such a test counts as slow, so `make test` passes on a bare machine. It is skipped where something that it needs is
missing. What a test has not declared is hidden from it and from its children, also where it is installed: PATH is one
directory of links, which changes with the test.
"""

import errno
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from chaos.cluster import programs
from ops.dev import deps, setup
from zonegw.stores.rbd.library import FILE as LIBRBD

# Beside make, Debian has these in its essential packages.
BASE = """
awk basename bash cat chmod cmp cp cut date dd df dirname echo env expr false find findmnt getconf grep gzip head
hostname id install ln ls make md5sum mkdir mktemp mv printf readlink rm sed sh sleep sort stat sync tail tar tee
test touch tr true uname wc
""".split()  # noqa: SIM905
BASE += [] if sys.platform == "linux" else ["ps"]
# A need is the name of a program, or is in these tables. Any one of the names between `|` will do.
PROGRAMS = {
    "alertmanager": ("alertmanager", "amtool"),
    "cc": ("cc", "as", "ld"),
    "ceph": ("ceph", "ceph-mgr", "ceph-mon", "ceph-osd", "rados", "radosgw", "radosgw-admin", "rbd"),
    "chromium": ("chromium|chromium-browser",),
    "linux guest": ("ldd", "mattrib", "mcopy", "mformat", "mke2fs", "mmove", "syslinux"),
    "nova": ("as", "libvirtd", "mariadb", "mariadbd", "objcopy", "qemu-img", "qemu-system-x86_64", "unshare", "uptime"),
    "ovn": ("ovn-nbctl", "ovn-sbctl", "ovn-trace", "ovsdb-client", "ovsdb-server", "ovsdb-tool"),
    "prometheus": ("prometheus", "promtool"),
    "rabbitmq": ("epmd", "erl"),
    "small disks": ("mkfs.ext4", "mount", "umount"),
    "toxiproxy": ("toxiproxy-server",),
    "wan": ("ip", "nsenter"),
    "root": (),
    "etcd": (),
    "openstack": (),
    "glance": (),
    "horizon": (),
    "schemathesis": (),
    "ansible": (),
    "image-manager": (),
    "docs": (),
}
# Files whose folders have programs that are started by their paths.
FILES = {
    "openstack": setup.OPENSTACK.stamp,
    "glance": setup.GLANCE.stamp,
    "horizon": setup.HORIZON.stamp,
    "schemathesis": setup.CONTRACT.stamp,
    "ansible": setup.ANSIBLE.stamp,
    "image-manager": setup.IMAGE_MANAGER.stamp,
    "docs": setup.DOCS.stamp,
    "etcd": deps.ETCD,
    "linux guest": deps.GUEST_AGENT,
    "ovn": deps.OVN_NORTHD,
    "rabbitmq": Path(deps.rabbitmq_server() or deps.RABBITMQ_DIR / "rabbitmq-server"),
}
# A link of such a name to an empty file hides the library from a child.
LIBRARIES = {"ceph": LIBRBD}
AS_ROOT = {"nova", "root", "small disks", "wan"}
NO_ROOT = "root on Linux is needed"

_NAME = re.compile(r"\w[\w .+-]*")
_ADVICE = "this test has not declared it by its name, or it is not installed: see `needs` in docs/testing.md"
_hidden_path = os.environ.get(programs.HIDDEN_PATH) or programs.search_path()
_links = None
_declared = frozenset()


def of(item):
    """Return the needs that a test declares."""
    return [name for mark in item.iter_markers("needs") for name in mark.args]


def is_declared(need):
    """Return whether the running test has declared this need."""
    return need in _declared


@pytest.hookimpl(tryfirst=True)
def pytest_collectstart(collector):
    """Replace PATH with the directory of links, once. This hook runs only in the processes that run tests."""
    global _links
    if _links is not None:
        return
    _links = Path(tempfile.mkdtemp(prefix="raftreg-path-"))
    _links.chmod(0o755)
    collector.config.add_cleanup(lambda: shutil.rmtree(_links))
    os.environ[programs.HIDDEN_PATH] = _hidden_path
    os.environ["PATH"] = str(_links)
    os.environ["LD_LIBRARY_PATH"] = os.pathsep.join(filter(None, [str(_links), os.environ.get("LD_LIBRARY_PATH")]))
    _expose(frozenset())
    sys.addaudithook(_audit)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    for item in items:
        if of(item) or item.get_closest_marker("release"):
            item.add_marker("slow")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    if wrong := [need for need in of(item) if not isinstance(need, str) or not _NAME.fullmatch(need)]:
        pytest.fail(f"needs({wrong[0]!r}): give each need as a name of its own, without a path", pytrace=False)
    if (declared := frozenset(of(item))) != _declared:
        _expose(declared)
    if reason := next(filter(None, map(_skip_reason, sorted(declared))), None):
        item.add_marker(pytest.mark.skip(reason))


def _skip_reason(need):
    """Return why this machine can't meet the need, or None if it can."""
    if need in AS_ROOT and (sys.platform != "linux" or os.geteuid() != 0):
        return NO_ROOT
    if need in FILES and not FILES[need].exists():
        remedy = f"make deps ARGS={need}" if need in deps.ON_REQUEST else "make deps test-all"
        return f"there is no {FILES[need].parent}: run {remedy}"
    if missing := [names for names in _programs(need) if not any(map(shutil.which, names.split("|")))]:
        return f"there is no program {missing[0]}: run make deps, or correct the name in `needs`"
    return None


def _programs(need):
    return PROGRAMS.get(need, (need,))


def _expose(declared):
    """Update the directory of links to match the declared needs. Links that are still wanted stay in place."""
    global _declared
    _declared = declared
    names = {*BASE, *(name for need in declared for names in _programs(need) for name in names.split("|"))}
    wanted = {name: os.path.abspath(found) for name in names if (found := shutil.which(name, path=_hidden_path))}
    wanted |= {library: os.devnull for need, library in LIBRARIES.items() if need not in declared}
    wanted["python3"] = os.path.realpath(sys.executable)
    present = set(os.listdir(_links))
    for name in present - wanted.keys():
        (_links / name).unlink()
    for name in wanted.keys() - present:
        (_links / name).symlink_to(wanted[name])


def _is_hidden(program):
    if program.is_relative_to(sys.prefix) or program.is_relative_to(setup.CLIENTS.path):
        return False
    if str(program.parent) in _hidden_path.split(os.pathsep):
        return not (program.name.startswith("python3") or (_links / program.name).exists())
    return any(program.is_relative_to(file.parent) for need, file in FILES.items() if need not in _declared)


def _audit(event, arguments):
    """Refuse undeclared programs and libraries that the directory of links can't hide.

    A program that is given by its path bypasses PATH, and this process read LD_LIBRARY_PATH before the plugin set it.
    """
    if event == "subprocess.Popen":
        program = os.fsdecode(arguments[0])
        path = os.pathsep.join(os.get_exec_path(arguments[3]))
        found = program if os.sep in program else shutil.which(program, path=path)
        if found is None or _is_hidden(Path(found)):
            raise FileNotFoundError(errno.ENOENT, _ADVICE, program)
    elif event == "ctypes.dlopen" and arguments[0] not in (None, "libc.so.6", *map(LIBRARIES.get, _declared)):
        raise FileNotFoundError(errno.ENOENT, _ADVICE, arguments[0])
