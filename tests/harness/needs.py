"""A plugin of pytest: a test has Python, make and the base system. Whatever else it uses, it declares:

    @pytest.mark.needs("qemu-img", "ceph")

Such a test counts as slow, so `make test` passes on a bare machine. It is skipped where something that it needs is
missing. What a test has not declared is hidden from it and from its children, also where it is installed: PATH is one
directory of links, which changes with the test.
"""

import errno
import os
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
    "cc": ("cc", "as", "ld"),
    "ceph": ("ceph", "ceph-mon", "ceph-osd", "rados", "radosgw", "radosgw-admin", "rbd"),
    "chromium": ("chromium|chromium-browser",),
    "prometheus": ("prometheus", "promtool"),
    "rabbitmq": ("epmd", "erl"),
    "small disks": ("mkfs.ext4", "mount", "umount"),
    "toxiproxy": ("toxiproxy-server",),
    "root": (),
    "openstack": (),
    "glance": (),
    "schemathesis": (),
}
# Files whose folders have programs that are started by their paths.
FILES = {
    "openstack": setup.OPENSTACK.stamp,
    "glance": setup.GLANCE.stamp,
    "schemathesis": setup.CONTRACT.stamp,
    "rabbitmq": Path(deps.rabbitmq_server() or deps.RABBITMQ_DIR / "rabbitmq-server"),
}
# An empty file of such a name hides the library from a child.
LIBRARIES = {"ceph": LIBRBD}
AS_ROOT = {"root", "small disks"}
NO_ROOT = "root on Linux is needed"

_ADVICE = "this test has not declared it, or it is not installed: see `needs` in docs/testing.md"
_hidden_path = os.environ.get(programs.HIDDEN_PATH) or programs.search_path()
_links = None
_declared = frozenset()


def of(item):
    return frozenset(name for mark in item.iter_markers("needs") for name in mark.args)


@pytest.hookimpl(tryfirst=True)
def pytest_collectstart(collector):
    """Only processes that run tests collect them."""
    global _links
    if _links is not None:
        return
    _links = Path(tempfile.mkdtemp(prefix="raftreg-path-"))
    _links.chmod(0o755)
    collector.config.add_cleanup(lambda: shutil.rmtree(_links))
    os.environ[programs.HIDDEN_PATH] = _hidden_path
    os.environ["PATH"] = str(_links)
    os.environ["LD_LIBRARY_PATH"] = os.pathsep.join(filter(None, [str(_links), os.environ.get("LD_LIBRARY_PATH")]))
    _link(BASE)
    (_links / "python3").symlink_to(os.path.realpath(sys.executable))
    for library in LIBRARIES.values():
        (_links / library).touch()
    sys.addaudithook(_audit)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    for item in items:
        if of(item) or item.get_closest_marker("release"):
            item.add_marker("slow")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    global _declared
    before, _declared = _declared, of(item)
    for need in before - _declared:
        for name in _names(_programs(need)):
            (_links / name).unlink(missing_ok=True)
        if need in LIBRARIES:
            (_links / LIBRARIES[need]).touch()
    for need in _declared - before:
        _link(_programs(need))
        if need in LIBRARIES:
            (_links / LIBRARIES[need]).unlink()
    if _declared & AS_ROOT and (sys.platform != "linux" or os.geteuid() != 0):
        pytest.skip(NO_ROOT)
    for need in sorted(_declared):
        if missing := [names for names in _programs(need) if not any(map(shutil.which, names.split("|")))]:
            pytest.skip(f"there is no {missing[0]}: make deps installs it")
        if need in FILES and not FILES[need].exists():
            pytest.skip(f"there is no {FILES[need].parent}: make deps test-all installs it")


def _programs(need):
    return PROGRAMS.get(need, (need,))


def _names(wanted):
    return [name for names in wanted for name in names.split("|")]


def _link(wanted):
    for name in _names(wanted):
        if found := shutil.which(name, path=_hidden_path):
            (_links / name).symlink_to(os.path.abspath(found))


def _is_hidden(program):
    if program.is_relative_to(sys.prefix) or program.is_relative_to(setup.CLIENTS.path):
        return False
    if str(program.parent) in _hidden_path.split(os.pathsep):
        return not (program.name.startswith("python3") or (_links / program.name).exists())
    return any(program.is_relative_to(file.parent) for need, file in FILES.items() if need not in _declared)


def _audit(event, arguments):
    """Paths lead past PATH, and this process has read LD_LIBRARY_PATH before it was set."""
    if event == "subprocess.Popen":
        program, path = os.fsdecode(arguments[0]), os.pathsep.join(os.get_exec_path(arguments[3]))
        found = program if os.sep in program else shutil.which(program, path=path)
        if found is None or _is_hidden(Path(found)):
            raise FileNotFoundError(errno.ENOENT, _ADVICE, program)
    elif event == "ctypes.dlopen" and arguments[0] not in (None, *(LIBRARIES.get(need) for need in _declared)):
        raise FileNotFoundError(errno.ENOENT, _ADVICE, arguments[0])
